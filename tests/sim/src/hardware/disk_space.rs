//! Tracks the space on a machine's disk. It is shared by the member's files, its database, its ballast and, during a
//! disk-full fault, another program.

use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::store::in_memory::MemStore;
use std::cell::Cell;

/// Accounts for the space on one disk.
///
/// The database and the ballast are not files of the [`SimDisk`], so their bytes are subtracted from its capacity.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    /// The size of the disk, or `None` if it is unlimited and only another program can fill it.
    size: Option<u64>,
    /// While another program fills the disk, the total bytes that the member can use.
    capacity_while_shared: Cell<Option<u64>>,
    ballast: Cell<u64>,
    /// Bytes of the database at the last [`DiskSpace::recount`].
    database: Cell<u64>,
    /// Bytes of a database that is received from a peer.
    received: Cell<u64>,
}

impl DiskSpace {
    /// An empty disk of this `size`.
    pub(crate) fn new(size: Option<u64>) -> Self {
        Self {
            size,
            capacity_while_shared: Cell::new(None),
            ballast: Cell::new(0),
            database: Cell::new(0),
            received: Cell::new(0),
        }
    }

    /// The size of the disk, unless it is unlimited.
    pub(crate) fn size(&self) -> Option<u64> {
        self.size
    }

    /// Bytes of all that the member keeps on the disk beside its database.
    pub(crate) fn bytes_beside_database(&self, disk: &SimDisk) -> u64 {
        disk.used() + self.received.get() + self.ballast_bytes()
    }

    /// Whether another program has files on the disk.
    pub(crate) fn is_shared(&self) -> bool {
        self.capacity_while_shared.get().is_some()
    }

    /// Lets another program take all but `room` of the free bytes.
    pub(crate) fn fill_with_foreign_files(&self, disk: &SimDisk, store: Option<&MemStore>, room: u64) {
        self.database.set(store.map_or(0, MemStore::bytes));
        self.capacity_while_shared.set(Some(self.used_bytes(disk) + room));
        self.apply_capacity(disk);
    }

    /// Removes the other program's files.
    pub(crate) fn remove_foreign_files(&self, disk: &SimDisk) {
        self.capacity_while_shared.set(None);
        self.apply_capacity(disk);
    }

    /// Updates the recorded size of the database, and with it the capacity that remains for files.
    ///
    /// A write of the simulated database never fails. If it has not fit beside another program's files, that program
    /// counts as having got less. Otherwise the member would owe space, and what it frees would seem to vanish.
    pub(crate) fn recount(&self, disk: &SimDisk, store: Option<&MemStore>) {
        if self.capacity().is_none() {
            return;
        }

        self.database.set(store.map_or(0, MemStore::bytes));
        if let Some(capacity) = self.capacity_while_shared.get() {
            self.capacity_while_shared.set(Some(capacity.max(self.used_bytes(disk))));
        }
        self.apply_capacity(disk);
    }

    /// The free bytes, if the disk has a capacity.
    pub(crate) fn free_bytes(&self, disk: &SimDisk) -> Option<u64> {
        self.capacity().map(|capacity| capacity.saturating_sub(self.used_bytes(disk)))
    }

    /// Bytes of the database.
    pub(crate) fn database_bytes(&self) -> u64 {
        self.database.get()
    }

    /// Records the size of the received database; returns whether there was room.
    pub(crate) fn resize_received(&self, disk: &SimDisk, bytes: u64) -> bool {
        let fits = self.free_bytes(disk).is_none_or(|free| bytes <= self.received.get() + free);
        if fits {
            self.received.set(bytes);
            self.apply_capacity(disk);
        }
        fits
    }

    /// Bytes of the ballast.
    pub(crate) fn ballast_bytes(&self) -> u64 {
        self.ballast.get()
    }

    /// Grows or shrinks the ballast; returns whether there was room.
    pub(crate) fn resize_ballast(&self, disk: &SimDisk, bytes: u64) -> bool {
        let fits = self.free_bytes(disk).is_none_or(|free| bytes <= self.ballast_bytes() + free);
        if fits {
            self.ballast.set(bytes);
            self.apply_capacity(disk);
        }
        fits
    }

    fn capacity(&self) -> Option<u64> {
        self.size.into_iter().chain(self.capacity_while_shared.get()).min()
    }

    fn used_bytes(&self, disk: &SimDisk) -> u64 {
        disk.used() + self.database_bytes() + self.received.get() + self.ballast_bytes()
    }

    fn apply_capacity(&self, disk: &SimDisk) {
        disk.set_capacity(self.capacity().map(|capacity| {
            capacity.saturating_sub(self.database_bytes() + self.received.get() + self.ballast_bytes())
        }));
    }
}
