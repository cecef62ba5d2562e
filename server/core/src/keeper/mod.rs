//! The keeper does a member's background work on memory and disk.
//!
//! A write ends up in the WAL and in memory, and both would grow without bound. So the keeper flushes changes to the
//! database, evicts flushed values, sweeps compacted revisions, merges generations, and makes the checkpoints that let
//! the WAL be trimmed. If that does not keep up, or the disk fills, it tells the member to delay or refuse writes.
//!
//! Each [`Keeper::step`] measures the member, and then does one slice of every job that is due. All jobs thus keep pace
//! with the flush. Since writes stall when the flush falls behind, they cannot outrun any job. The server runs the
//! steps on a thread, and the simulator as events. Both implement [`Host`].
//!
//! # Invariants
//!
//! The jobs have one owner because they restrict each other:
//!
//! - No revision is swept during a flush, whose checkpoint describes the state at its beginning.
//! - No generation is removed while a pinned checkpoint lists it.
//! - A value is evicted only after its flush.
//! - The WAL is trimmed only up to a checkpoint that is durable, and whose generations were read back.

mod budget;
mod host;
mod pacing;
mod policy;
mod usage;
mod ballast;
mod room;
mod flushing;
mod checkpoints;
mod trimming;
mod repairs;
mod sweeping;
mod merging;
mod caching;

pub use budget::Budget;
pub use host::{Event, FreeSpace, Host};
pub use pacing::Pause;
pub use policy::{MemoryBudget, Policy};
pub use room::{Lack, Shortage, bytes_to_grow};

use crate::disk::Disk;
use crate::outcome::Fatal;
use crate::store::catalog::Catalog;
use crate::types::Index;
use caching::Caching;
use checkpoints::Checkpoints;
use flushing::Flushing;
use merging::Merging;
use repairs::Repairs;
use room::Reports;
use std::time::Duration;
use sweeping::{SweepStatus, Sweeping};
use trimming::Trimming;
use usage::{IdleTimer, Usage};

/// Where a member's files are.
#[derive(Clone, Debug)]
pub struct Files<D> {
    /// The data directory's disk.
    pub disk: D,
    /// The database's folder, for reports of damage.
    pub store: String,
}

/// The work that callers wait for. Sweeps do not pause meanwhile.
#[derive(Clone, Copy, Debug, Default)]
pub struct Awaited {
    /// Whether any caller waits.
    pub has_waiters: bool,
    /// The callers wait for a checkpoint that covers this index.
    pub checkpoint: Index,
}

/// The outcome of a step.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The next step should follow at once.
    pub has_more: bool,
    /// The time until paused work continues.
    pub pause: Option<Duration>,
    /// Whether the keeper should yield the CPU to other threads while it works.
    pub yields: bool,
    /// All compacted revisions are removed, except those that open views need.
    pub is_swept: bool,
    /// A flush is due, and lacks disk space.
    pub is_stuck: bool,
    /// The applied index, if the keeper has no work now or soon. The host may then sleep for seconds, or until the next
    /// entry.
    pub rests_at: Option<Index>,
}

/// The keeper's state between two steps.
pub struct Keeper<D> {
    files: Files<D>,
    policy: Policy,
    idle_timer: IdleTimer,

    flushing: Flushing,
    checkpoints: Checkpoints,
    trimming: Trimming,
    sweeping: Sweeping,
    merging: Merging,
    caching: Caching,
    repairs: Repairs,

    reports: Reports,
    /// In the current step, a flush could not begin for lack of disk space.
    lacks_room: bool,
}

impl<D: Disk> Keeper<D> {
    /// Makes the keeper of these `files`. `catalog` is that of their database.
    pub fn new(files: Files<D>, policy: Policy, catalog: &Catalog) -> Self {
        Self {
            idle_timer: IdleTimer::default(),
            flushing: Flushing::default(),
            checkpoints: Checkpoints::new(catalog),
            trimming: Trimming::default(),
            sweeping: Sweeping::new(&policy),
            merging: Merging::default(),
            caching: Caching::new(&policy),
            repairs: Repairs::default(),
            reports: Reports::default(),
            lacks_room: false,
            files,
            policy,
        }
    }

    /// Does one slice of every job that is due.
    ///
    /// # Errors
    ///
    /// If the member's state or disk can no longer be trusted.
    pub fn step(&mut self, host: &impl Host, awaited: Awaited) -> Result<Step, Fatal> {
        // Measure, and plan.
        self.lacks_room = false;
        let usage = self.measure(host, awaited);
        self.adapt_to_room(host, &usage);

        // Write changes to the database, and free what its checkpoint no longer needs.
        let mut has_more = self.step_flush(host, &usage)?;
        self.finish_repairs(host);
        self.step_trim(host, &usage);
        checkpoints::remove_unpinned(host)?;

        // Free the space of compacted revisions.
        let sweep = self.step_sweep(host, &usage)?;
        let is_swept = sweep == SweepStatus::Complete;
        self.flushing.has_flushed_or_swept |= is_swept;
        has_more |= sweep == SweepStatus::Running || usage.flush_awaits_sweep;
        has_more |= self.step_merge(host, &usage, is_swept)?;

        // The jobs above all help to free disk space. Eviction frees only memory, so it does not count as reclaiming.
        let is_reclaiming = has_more || !is_swept;
        has_more |= self.step_cache(host, &usage)?;

        // Measure again, since the work of this step has changed the sizes.
        let sizes = Usage { is_idle: usage.is_idle, ..self.measure_sizes(host) };
        self.report_room(host, &sizes, is_reclaiming);
        self.adjust_ballast(host, &sizes, is_reclaiming);

        let is_at_rest = !has_more && !is_reclaiming && self.may_rest(host, &usage);
        Ok(Step {
            has_more,
            pause: self.shortest_pause(host.now()),
            yields: !usage.is_overdue,
            is_swept,
            is_stuck: self.lacks_room,
            rests_at: is_at_rest.then_some(usage.applied),
        })
    }

    /// Ends all work with a checkpoint of the applied changes, and returns its index.
    ///
    /// Returns `None` if the disk has no room for the checkpoint, or if a backlog takes longer than
    /// [`Policy::close_time`]. The next start then replays the changes from the WAL.
    pub fn close(&mut self, host: &impl Host) -> Result<Option<Index>, Fatal> {
        self.write_final_checkpoint(host)
    }

    /// The last entry of the stored checkpoint; 0 without one.
    pub fn checkpoint_index(&self) -> Index {
        self.checkpoints.index
    }

    /// Whether no job will become due soon unless an entry is applied.
    fn may_rest(&self, host: &impl Host, usage: &Usage) -> bool {
        let must_retry = self.sweeping.is_held_back || self.unrepaired_files() > 0;
        let is_quiet = usage.is_idle && !usage.is_dirty && !usage.is_urgent;
        is_quiet && !must_retry && !self.is_short() && !host.catalog().has_pin() && self.caching.is_at_rest(host)
    }

    /// The time until the first paused job continues.
    fn shortest_pause(&self, now: Duration) -> Option<Duration> {
        let pauses = [&self.sweeping.pause, &self.caching.pause, &self.merging.pause];
        pauses.into_iter().filter_map(|pause| pause.left(now)).min()
    }
}

#[cfg(test)]
mod tests;
