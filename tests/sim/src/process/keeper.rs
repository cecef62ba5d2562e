//! The core's keeper in a simulated process, and the rules that its steps must keep.

use super::*;
use crate::tested_core::input::Room;
use crate::tested_core::keeper::{Awaited, Event, FreeSpace, Host, Step};
use crate::tested_core::mvcc::Mvcc;
use crate::tested_core::store::Store;
use std::cell::{Cell, Ref, RefCell, RefMut};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

/// The process as its keeper sees it during one call.
struct Around<'a> {
    state: RefCell<&'a mut State>,
    catalog: RefCell<&'a mut Catalog>,
    store: &'a MemStore,
    disk: &'a SimDisk,
    volume: &'a Volume,
    wal: &'a Wal<SimDisk>,
    wal_queue: RefCell<&'a mut Vec<WalAsk>>,
    /// The snapshot that the WAL has recorded last.
    recorded: Index,
    dispatched: i64,
    is_fetching: bool,
    /// Another program has filled the disk for a moment.
    is_full: bool,
    is_wal_waiting: bool,
    /// The time, and what passes between two readings of it.
    clock: (Cell<Duration>, Duration),
    room: Cell<Option<Room>>,
    failure: RefCell<Option<String>>,
}

impl Host for Around<'_> {
    fn now(&self) -> Duration {
        self.clock.0.replace(self.clock.0.get() + self.clock.1)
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

    fn oldest_view(&self) -> i64 {
        i64::MAX
    }

    fn dispatched(&self) -> i64 {
        self.dispatched
    }

    fn wal_bytes(&self) -> u64 {
        self.wal.bytes()
    }

    fn wal_bytes_since(&self, index: Index) -> u64 {
        if self.recorded < index { 0 } else { self.wal.bytes_since(index) }
    }

    fn free_space(&self) -> FreeSpace {
        self.volume.update(self.disk, Some(self.store));
        let data = if self.is_full || self.is_wal_waiting { Some(0) } else { self.volume.free(self.disk) };
        FreeSpace { data, wal: None, ballast: self.volume.ballast() }
    }

    fn resize_ballast(&self, bytes: u64) -> bool {
        self.volume.resize_ballast(self.disk, bytes)
    }

    fn delete_evidence(&self) {}

    fn may_have_deleted_snapshots(&self) -> bool {
        false
    }

    fn is_pinned(&self, _: &str) -> bool {
        self.is_fetching
    }

    fn is_evidence(&self, _: &Fatal) -> bool {
        true
    }

    fn report(&self, event: Event<'_>) {
        match event {
            Event::SnapshotMade { manifest, trim } => {
                let (index, term) = (manifest.index(), manifest.term());
                self.wal_queue.borrow_mut().extend([WalAsk::Snapshot { index, term }, WalAsk::Trim(trim)]);
            }
            Event::Trim(index) => self.wal_queue.borrow_mut().push(WalAsk::Trim(index)),
            Event::Room(room) => self.room.set(Some(room)),
            // The server would go on, but here only the end of a process clears a failed fsync.
            Event::RepairFailed(error) => *self.failure.borrow_mut() = Some(format!("{DISK}repair: {error}")),
            _ => {}
        }
    }
}

/// What the rules remember of the keeper's earlier steps.
#[derive(Default)]
pub(super) struct Observed {
    /// The keeper's clock.
    time: Duration,
    /// A peer needs a snapshot that reaches this index.
    needed_by_peer: Index,
    /// The time until which the keeper finds its disk full.
    full_until: u64,
    /// The applied index at the last step.
    applied: Index,
    /// The revisions in the index when it was last swept completely, or has had fewest since.
    revisions_min: u64,
}

/// Revisions that may be written while flushes and pauses hold a sweep up.
const SWEEP_SLACK: u64 = 200;

impl Process {
    /// Calls the keeper at the process's time `now`.
    fn with_keeper<T>(
        &mut self,
        now: MonoMillis,
        call: impl FnOnce(&mut Keeper<SimDisk>, &Around<'_>) -> Result<T, Fatal>,
    ) -> Result<T, String> {
        let around = Around {
            state: RefCell::new(&mut self.state),
            catalog: RefCell::new(&mut self.catalog),
            store: &self.store,
            disk: &self.disk,
            volume: &self.volume,
            wal: &self.wal,
            wal_queue: RefCell::new(&mut self.wal_queue),
            recorded: self.recorded,
            dispatched: self.hub.cursor(),
            is_fetching: self.fetching,
            is_full: now.0 < self.observed.full_until,
            is_wal_waiting: self.unwritten.is_some(),
            clock: (Cell::new(self.observed.time.max(Duration::from_millis(now.0))), self.options.clock_step()),
            room: Cell::default(),
            failure: RefCell::default(),
        };
        let database = self.volume.database();
        let result = call(&mut self.keeper, &around).map_err(say("keeper"))?;
        let Around { clock, room, failure, .. } = around;
        self.observed.time = clock.0.get();
        if let Some(room) = room.get() {
            self.core.feed(now, Input::Room(room));
        }

        self.volume.update(&self.disk, Some(&self.store));
        let is_full = self.volume.free(&self.disk) == Some(0) && !self.volume.is_shared();
        if is_full && self.volume.database() > database {
            return Err(format!("D7: the database of {} has filled its disk", self.id));
        }
        failure.into_inner().map_or(Ok(result), Err)
    }

    /// Asks for a snapshot that a peer needs.
    pub(super) fn want_snapshot(&mut self, now: MonoMillis) -> Result<(), String> {
        // A peer repeats its request.
        if self.options.is_full_for_peers && self.observed.needed_by_peer <= self.keeper.snapshot_index() {
            self.observed.full_until = now.0 + self.options.election_us() / 1_000;
        }
        self.observed.needed_by_peer = self.state.applied_index;
        self.with_keeper(now, |keeper, around| {
            keeper.want_snapshot(around);
            Ok(())
        })
    }

    /// Makes the last checkpoint; returns its index.
    pub(super) fn close_keeper(&mut self) -> Result<Option<Index>, String> {
        self.observed.full_until = 0;
        self.with_keeper(MonoMillis(0), |keeper, around| keeper.close(around))
    }

    /// Does one step of the keeper.
    pub(crate) fn keep(&mut self, now: MonoMillis) -> Result<Step, String> {
        let (id, applied, newest) = (self.id, self.state.applied_index, self.keeper.snapshot_index());
        let trigger = self.options.snapshot_log_bytes.max(self.state.mvcc.live_bytes() / 2);
        let is_late = self.recorded >= newest && self.wal.bytes_since(newest) >= 2 * trigger;
        // What was written while the keeper had no CPU at all says nothing about the pace of its sweep.
        if Duration::from_millis(now.0) > self.observed.time + Duration::from_micros(4 * self.options.election_us()) {
            self.observed.revisions_min = 0;
        }
        let step = self.with_keeper(now, |keeper, around| keeper.step(around, Awaited::default()))?;
        if is_late && std::mem::replace(&mut self.observed.applied, applied) != applied && step.yields {
            return Err(format!("V7: the keeper of {id} yields the CPU with twice the WAL that calls for a snapshot"));
        }
        self.observed.applied = applied;
        let rests = !step.has_more && step.pause.is_none() && !step.is_stuck;
        if rests && self.observed.needed_by_peer > self.keeper.snapshot_index() {
            return Err(format!("V5: the keeper of {id} rests while a peer waits for a snapshot"));
        }
        self.check_sweep(&step).map(|()| step)
    }

    /// V6: an unfinished sweep keeps the index from doubling.
    fn check_sweep(&mut self, step: &Step) -> Result<(), String> {
        let (mvcc, least) = (&self.state.mvcc, &mut self.observed.revisions_min);
        let records = mvcc.tally().records;
        *least = if step.is_swept || mvcc.unreclaimed_bytes() == 0 || *least == 0 { records } else { *least };
        if records > *least + SWEEP_SLACK {
            return Err(format!(
                "V6: the sweep of {} lags: the index grew from {least} to {records} revisions",
                self.id
            ));
        }
        Ok(())
    }

    /// Whether it refuses growth for lack of disk space.
    pub(crate) fn is_short(&self) -> bool {
        self.keeper.is_short()
    }

    /// Why the keeper has not done all its work.
    pub(crate) fn keeper_backlog(&self) -> Option<&'static str> {
        let mvcc = &self.state.mvcc;
        let backlogs = [
            (mvcc.flushed() < mvcc.revision(), "changes are not flushed"),
            (mvcc.unreclaimed_bytes() > 0, "revisions are not swept"),
            (self.catalog.wants_merge(true, &Default::default()), "generations are not merged"),
            (self.keeper.unrepaired_files() > 0, "files are not repaired"),
        ];
        backlogs.into_iter().find(|(is_left, _)| *is_left).map(|(_, what)| what)
    }

    /// Bytes of all its files, and the most live data that it has or that one of its snapshots shows.
    pub(crate) fn disk_use(&self) -> (u64, u64) {
        let held = self.keeper.snapshots().iter().map(|manifest| manifest.tally.bytes);
        (self.disk.used() + self.store.bytes(), held.fold(self.state.mvcc.live_bytes(), u64::max))
    }
}
