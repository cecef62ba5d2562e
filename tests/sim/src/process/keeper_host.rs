//! The simulated process as the core's keeper sees it.

use super::wal::WalRequest;
use crate::hardware::disk_space::DiskSpace;
use crate::tested_core::apply::state::State;
use crate::tested_core::disk::sim::SimDisk;
use crate::tested_core::input::Room;
use crate::tested_core::keeper::{Budget, Event, FreeSpace, Host};
use crate::tested_core::mvcc::Mvcc;
use crate::tested_core::store::Store;
use crate::tested_core::store::catalog::Catalog;
use crate::tested_core::store::in_memory::MemStore;
use crate::tested_core::types::Index;
use crate::tested_core::wal::Wal;
use std::cell::{Cell, Ref, RefCell, RefMut};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

/// The parts of a process that the keeper borrows for one call. Cells stand in for the server's locks.
pub(super) struct KeeperHost<'a> {
    pub(super) state: RefCell<&'a mut State>,
    pub(super) catalog: RefCell<&'a mut Catalog>,
    pub(super) store: &'a MemStore,
    pub(super) disk: &'a SimDisk,
    pub(super) space: &'a DiskSpace,
    pub(super) budget: Budget,
    pub(super) wal: &'a Wal<SimDisk>,
    pub(super) wal_queue: RefCell<&'a mut Vec<WalRequest>>,
    /// The index of the snapshot that the WAL has recorded last.
    pub(super) recorded_snapshot: Index,
    /// Members that lag need the entries after this one.
    pub(super) log_needed_after: Index,
    /// The revision up to which the watch hub has sent its events.
    pub(super) dispatched: i64,
    /// Whether to report the disk as full, as if another program had filled it for a moment.
    pub(super) is_full: bool,
    /// Whether the WAL is waiting for disk space.
    pub(super) is_wal_waiting: bool,
    pub(super) time: Cell<Duration>,
    /// The time that passes between two readings of the clock.
    pub(super) clock_step: Duration,
    /// The keeper's last report of its room and of its stored bytes. The process passes it on after the call.
    pub(super) room: Cell<Option<(Room, u64)>>,
}

impl Host for KeeperHost<'_> {
    fn now(&self) -> Duration {
        // Each reading advances the clock, as if the keeper had worked in between.
        self.time.replace(self.time.get() + self.clock_step)
    }

    fn state(&self) -> impl Deref<Target = State> {
        Ref::map(self.state.borrow(), |state| &**state)
    }

    fn with_mvcc<T>(&self, change: impl FnOnce(&mut Mvcc) -> T) -> T {
        change(&mut self.state.borrow_mut().mvcc)
    }

    fn catalog(&self) -> impl Deref<Target = Catalog> {
        Ref::map(self.catalog.borrow(), |catalog| &**catalog)
    }

    fn catalog_mut(&self) -> impl DerefMut<Target = Catalog> {
        RefMut::map(self.catalog.borrow_mut(), |catalog| &mut **catalog)
    }

    fn store(&self) -> &impl Store {
        self.store
    }

    fn oldest_view(&self, _: i64) -> i64 {
        // A simulated read finishes within one step, so no view is ever open.
        i64::MAX
    }

    fn dispatched(&self) -> i64 {
        self.dispatched
    }

    fn wal_bytes(&self) -> u64 {
        self.wal.bytes()
    }

    fn wal_bytes_since(&self, index: Index) -> u64 {
        // Count nothing until the WAL has recorded the snapshot at `index`.
        if self.recorded_snapshot < index { 0 } else { self.wal.bytes_since(index) }
    }

    fn log_needed_after(&self) -> Index {
        self.log_needed_after
    }

    fn free_space(&self) -> FreeSpace {
        self.space.recount(self.disk, Some(self.store));
        let data = if self.is_full || self.is_wal_waiting { Some(0) } else { self.space.free_bytes(self.disk) };
        FreeSpace { data, wal: None, ballast: self.space.ballast_bytes() }
    }

    fn budget(&self) -> Budget {
        self.budget
    }

    fn resize_ballast(&self, bytes: u64) {
        self.space.resize_ballast(self.disk, bytes);
    }

    fn delete_evidence(&self) {}

    fn report(&self, event: Event<'_>) {
        match event {
            Event::Checkpointed { index, term, .. } => {
                self.wal_queue.borrow_mut().push(WalRequest::RecordSnapshot { index, term });
            }
            Event::Trim(index) => self.wal_queue.borrow_mut().push(WalRequest::Trim(index)),
            Event::Room { room, stored_bytes } => self.room.set(Some((room, stored_bytes))),
            _ => {}
        }
    }
}
