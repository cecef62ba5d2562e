//! The space on a machine's disk, which the member's files, its database, its ballast and another program share.

use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::store::in_memory::MemStore;
use std::cell::Cell;

/// The database is in memory and the ballast is a number, so this takes their bytes from the [`SimDisk`]'s capacity.
#[derive(Debug)]
pub(super) struct Volume {
    /// `None` for a disk that reports no size, and never fills by itself.
    size: Option<u64>,
    /// The bytes that another program leaves to the member, while it has files there.
    left_by_other: Cell<Option<u64>>,
    ballast: Cell<u64>,
    /// Bytes of the database at the last [`Volume::update`].
    database: Cell<u64>,
}

impl Volume {
    /// An empty disk of this `size`.
    pub(super) fn new(size: Option<u64>) -> Self {
        Self { size, left_by_other: Cell::new(None), ballast: Cell::new(0), database: Cell::new(0) }
    }

    /// Whether another program has files on it.
    pub(super) fn is_shared(&self) -> bool {
        self.left_by_other.get().is_some()
    }

    /// Lets another program take all but `room` of the free bytes.
    pub(super) fn fill(&self, disk: &SimDisk, store: Option<&MemStore>, room: u64) {
        self.database.set(store.map_or(0, MemStore::bytes));
        self.left_by_other.set(Some(self.used(disk) + room));
        self.limit(disk);
    }

    /// Removes the other program's files.
    pub(super) fn clear(&self, disk: &SimDisk) {
        self.left_by_other.set(None);
        self.limit(disk);
    }

    /// Counts the database anew.
    pub(super) fn update(&self, disk: &SimDisk, store: Option<&MemStore>) {
        if self.capacity().is_some() {
            self.database.set(store.map_or(0, MemStore::bytes));
            self.limit(disk);
        }
    }

    /// The free bytes, if the disk says.
    pub(super) fn free(&self, disk: &SimDisk) -> Option<u64> {
        self.capacity().map(|capacity| capacity.saturating_sub(self.used(disk)))
    }

    /// Bytes of the database.
    pub(super) fn database(&self) -> u64 {
        self.database.get()
    }

    /// Bytes of the ballast.
    pub(super) fn ballast(&self) -> u64 {
        self.ballast.get()
    }

    /// Grows or shrinks the ballast; returns whether there was room.
    pub(super) fn resize_ballast(&self, disk: &SimDisk, bytes: u64) -> bool {
        let fits = self.free(disk).is_none_or(|free| bytes <= self.ballast() + free);
        if fits {
            self.ballast.set(bytes);
            self.limit(disk);
        }
        fits
    }

    /// Takes from the ballast what is missing for `bytes`, if that suffices; returns whether they are free now.
    pub(super) fn make_way(&self, disk: &SimDisk, bytes: u64) -> bool {
        let missing = self.free(disk).map_or(0, |free| bytes.saturating_sub(free));
        self.ballast().checked_sub(missing).is_some_and(|rest| self.resize_ballast(disk, rest))
    }

    fn capacity(&self) -> Option<u64> {
        self.size.into_iter().chain(self.left_by_other.get()).min()
    }

    fn used(&self, disk: &SimDisk) -> u64 {
        disk.used() + self.database() + self.ballast()
    }

    fn limit(&self, disk: &SimDisk) {
        disk.set_capacity(self.capacity().map(|capacity| capacity.saturating_sub(self.database() + self.ballast())));
    }
}
