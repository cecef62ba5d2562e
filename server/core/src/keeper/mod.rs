//! The keeper: decides when to flush changes to the database, evict values, take snapshots, sweep compacted revisions,
//! merge generations and slow down writes, and does that work in small slices.
//!
//! One owner does all of this because the order matters: nothing is swept during a flush, no generation is merged while
//! a snapshot reads it, and a value is evicted only after its flush. The server calls [`Keeper::step`] on a thread, and
//! the simulator as an event; both are its [`Host`].

mod host;
mod pacing;
mod policy;
mod free_space;
mod ballast;
mod disk_bound;
mod flushing;
mod snapshots;
mod repairs;
mod sweeping;
mod merging;
mod caching;

pub use free_space::{FreeSpace, bytes_to_grow, bytes_to_install};
pub use host::{Event, Host};
pub use pacing::Pause;
pub use policy::{MemoryBudget, Policy};

use crate::disk::Disk;
use crate::outcome::Fatal;
use crate::snapshot::manifest::Manifest;
use crate::types::Index;
use ballast::Ballast;
use caching::Caching;
use disk_bound::DiskBound;
use flushing::Flushing;
use free_space::{Pressure, Shortage};
use repairs::Repairs;
use snapshots::Snapshotting;
use std::time::Duration;
use sweeping::Sweeping;

/// Where a member's files are.
#[derive(Clone, Debug)]
pub struct Files<D> {
    /// The data directory's disk.
    pub disk: D,
    /// The snapshots' folder on it.
    pub snapshots: String,
    /// The database's folder, for reports of damage.
    pub store: String,
    /// The member, as the author of its snapshots.
    pub member: u64,
}

/// What callers wait for. The keeper does not pause meanwhile.
#[derive(Clone, Copy, Debug, Default)]
pub struct Awaited {
    /// Whether any caller waits.
    pub is_any: bool,
    /// The index that a snapshot must reach for them.
    pub snapshot: Index,
}

/// The outcome of a step.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The next step should follow at once.
    pub has_more: bool,
    /// Otherwise, the time after which paused work continues.
    pub pause: Option<Duration>,
    /// Whether the keeper should yield the CPU to other threads while it works.
    pub yields: bool,
    /// All compacted revisions are removed, except those that open views need.
    pub is_swept: bool,
    /// A snapshot is due to replace damaged files.
    pub is_repairing: bool,
    /// A flush or a snapshot is due, and has failed or lacks disk space.
    pub is_stuck: bool,
    /// The applied index, if no work will be due for seconds unless a further entry is applied.
    pub rests_at: Option<Index>,
}

/// The keeper's state between two steps.
pub struct Keeper<D> {
    files: Files<D>,
    policy: Policy,
    /// The verified snapshots, oldest first.
    snapshots: Vec<Manifest>,
    /// The applied index at the last step, and since when it has not changed.
    applied: (Index, Duration),
    flushing: Flushing,
    snapshotting: Snapshotting<D>,
    sweeping: Sweeping,
    merge_pause: Pause,
    /// The last merge that was due has found no room on the disk.
    merge_lacks_room: bool,
    caching: Caching,
    repairs: Repairs,
    bound: DiskBound,
    shortage: Shortage,
    ballast: Ballast,
}

/// The measurements at the beginning of a step.
#[derive(Default)]
struct Usage {
    applied: Index,
    /// Bytes of records in memory, of live data, and of compacted revisions that no sweep has reached.
    resident: u64,
    live: u64,
    unreclaimed: u64,
    /// Whether there is a revision to flush, and the bytes of all such.
    is_dirty: bool,
    unflushed: u64,
    /// Bytes of WAL since the newest snapshot.
    log_since: u64,
    /// The entry that a snapshot must cover before a downgrade.
    downgraded_at: Index,
    /// Nothing was applied for [`Policy::idle_after`].
    is_idle: bool,
    /// The files are near their [bound](disk_bound).
    is_near_bound: bool,
    /// The disk's free space, and what follows from it.
    space: FreeSpace,
    pressure: Pressure,
    /// The first flush after the start waits for the sweep.
    sweeps_first: bool,
    /// A caller, a peer or the flush waits, or memory or disk space runs short: the keeper must not pause.
    is_urgent: bool,
    /// The snapshot is late: it and the merges that it waits for neither pause nor yield the CPU.
    is_overdue: bool,
}

impl<D: Disk> Keeper<D> {
    /// A keeper of these `files`, among which are the verified `snapshots`, oldest first.
    pub fn new(files: Files<D>, policy: Policy, snapshots: Vec<Manifest>) -> Self {
        Self {
            applied: (Index::MAX, Duration::ZERO),
            flushing: Flushing::default(),
            snapshotting: Snapshotting::default(),
            sweeping: Sweeping::new(&policy),
            merge_pause: Pause::default(),
            merge_lacks_room: false,
            caching: Caching::new(&policy),
            repairs: Repairs::default(),
            bound: DiskBound::new(&snapshots),
            shortage: Shortage::default(),
            ballast: Ballast::default(),
            files,
            policy,
            snapshots,
        }
    }

    /// Does one slice of all work that is due.
    ///
    /// - Errors: the member's state or disk can no longer be trusted.
    pub fn step(&mut self, host: &impl Host, awaited: Awaited) -> Result<Step, Fatal> {
        let usage = self.measure(host, awaited);
        self.economize(host, &usage);
        self.probe_disk(host, &usage);
        self.plan_snapshot(host, &usage, awaited.snapshot);
        let mut has_more = self.step_flush(host, &usage)?;
        self.finish_repairs(host, &usage)?;
        self.free_older(host, &usage)?;
        has_more |= self.step_snapshot(host, &usage)?;
        let swept = self.step_sweep(host, &usage)?;
        self.flushing.has_flushed_or_swept |= swept.is_complete;
        has_more |= !swept.is_finished || usage.sweeps_first;
        has_more |= self.step_merge(host, &usage, swept.is_complete)?;
        let is_reclaiming = has_more || !swept.is_complete || self.snapshotting.is_building();
        has_more |= self.step_cache(host, &usage)?;
        self.tend_ballast(host, &usage, is_reclaiming);
        self.report_room(host, usage.is_idle, is_reclaiming);
        let now = host.now();
        let pauses = [&self.snapshotting.pause, &self.sweeping.pause, &self.caching.pause, &self.merge_pause];
        let is_done = usage.is_idle && !usage.is_dirty && !is_reclaiming && self.caching.is_at_rest(host);
        let is_troubled = usage.is_urgent
            || self.sweeping.is_held_back
            || self.snapshotting.has_failed()
            || self.unrepaired_files() > 0;
        Ok(Step {
            rests_at: (is_done && !has_more && !is_troubled).then_some(usage.applied),
            has_more,
            pause: pauses.into_iter().filter_map(|pause| pause.left(now)).min(),
            yields: !usage.is_overdue,
            is_swept: swept.is_complete,
            is_repairing: self.repairs.is_due(usage.applied),
            is_stuck: self.snapshotting.has_failed() | std::mem::take(&mut self.flushing.lacks_room),
        })
    }

    /// Ends all work with a checkpoint of the applied changes. Returns its index; `None` if the disk has no room for
    /// it, or if a backlog takes longer than [`Policy::close_time`]. The WAL has the changes in any case.
    pub fn close(&mut self, host: &impl Host) -> Result<Option<Index>, Fatal> {
        self.snapshotting.abandon();
        self.last_checkpoint(host)
    }

    /// The snapshots that are kept, oldest first.
    pub fn snapshots(&self) -> &[Manifest] {
        &self.snapshots
    }

    /// The last entry of the newest snapshot; 0 without one.
    pub fn snapshot_index(&self) -> Index {
        self.snapshots.last().map_or(0, Manifest::index)
    }

    /// Changes the memory budget. The next step evicts what exceeds it.
    pub fn set_budget(&mut self, budget: MemoryBudget) {
        self.policy.budget = budget;
    }

    /// The memory budget in force, which allows for an index that cannot be evicted.
    pub fn budget(&self) -> MemoryBudget {
        self.policy.budget.above(self.caching.floor)
    }

    fn measure(&mut self, host: &impl Host, awaited: Awaited) -> Usage {
        let mut usage = self.sizes(host);
        let now = host.now();
        if self.applied.0 != usage.applied {
            self.applied = (usage.applied, now);
        }
        usage.is_idle = now >= self.applied.1 + self.policy.idle_after;
        usage.is_near_bound = self.left_of_bounds(host, &usage).is_near;
        usage.space = host.free_space();
        usage.pressure = self.headroom(host, &usage, usage.space).pressure;
        usage.is_overdue = self.is_snapshot_overdue(&usage);
        usage.sweeps_first = self.sweeps_first(host, &usage);
        usage.is_urgent = awaited.is_any
            || usage.sweeps_first
            || self.is_peer_waiting()
            || usage.is_near_bound
            || usage.pressure >= Pressure::Tight
            || usage.resident > self.budget().limit;
        usage
    }

    /// The numbers of a [`Usage`], without conclusions.
    fn sizes(&self, host: &impl Host) -> Usage {
        let log_since = host.wal_bytes_since(self.snapshot_index());
        let state = host.state();
        let mvcc = &state.mvcc;
        Usage {
            applied: state.applied_index,
            resident: mvcc.resident_bytes(),
            live: mvcc.live_bytes(),
            unreclaimed: mvcc.unreclaimed_bytes(),
            is_dirty: mvcc.revision() > mvcc.flushed(),
            unflushed: mvcc.unflushed_bytes(),
            log_since,
            downgraded_at: state.downgraded_at,
            ..Usage::default()
        }
    }
}
