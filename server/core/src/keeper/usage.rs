//! Measures the member at the beginning of a step, so that all decisions of the step rest on the same numbers.

use super::free_space::Pressure;
use super::{Awaited, FreeSpace, Host, Keeper};
use crate::disk::Disk;
use crate::types::Index;
use std::time::Duration;

/// The member's use of memory and disk, and how urgent the keeper's work is.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) applied: Index,
    /// The entry that a checkpoint must cover before a downgrade.
    pub(super) downgraded_at: Index,
    /// The memory that the records and the index take.
    pub(super) resident_bytes: u64,
    pub(super) live_bytes: u64,
    /// The compacted revisions that no sweep has removed yet.
    pub(super) unreclaimed_bytes: u64,
    pub(super) unflushed_bytes: u64,
    /// A revision waits for its flush.
    pub(super) is_dirty: bool,
    /// The size of the WAL since the checkpoint.
    pub(super) new_log_bytes: u64,

    // Only `Keeper::measure` sets the remaining fields.
    /// A caller waits for a checkpoint that covers this entry.
    pub(super) awaited_index: Index,
    pub(super) space: FreeSpace,
    pub(super) pressure: Pressure,
    /// No entry was applied for [`Policy::idle_after`](super::Policy::idle_after).
    pub(super) is_idle: bool,
    /// The files are near their [bound](super::disk_bound).
    pub(super) is_near_bound: bool,
    /// The first flush after the start waits for the sweep.
    pub(super) flush_awaits_sweep: bool,
    /// Sweeps must not pause: either a caller, a peer or the flush is waiting for them, or memory or disk
    /// space is scarce.
    pub(super) is_urgent: bool,
    /// The checkpoint is late or space is running out, so the keeper neither pauses a merge nor yields the CPU.
    pub(super) is_overdue: bool,
}

impl Usage {
    /// Whether the files are near their bound, or the disk is nearly full.
    pub(super) fn is_space_scarce(&self) -> bool {
        self.is_near_bound || self.pressure >= Pressure::Tight
    }
}

/// Measures how long the applied index has stood still.
#[derive(Default)]
pub(super) struct IdleTimer {
    applied: Option<Index>,
    since: Duration,
}

impl IdleTimer {
    /// Takes the current `applied` index, and returns the time since it was first seen.
    fn observe(&mut self, applied: Index, now: Duration) -> Duration {
        if self.applied != Some(applied) {
            *self = Self { applied: Some(applied), since: now };
        }
        now.saturating_sub(self.since)
    }
}

impl<D: Disk> Keeper<D> {
    /// Measures the sizes and the free space, and derives the urgency from them.
    pub(super) fn measure(&mut self, host: &impl Host, awaited: Awaited) -> Usage {
        let mut usage = self.measure_sizes(host);
        usage.awaited_index = awaited.checkpoint;
        usage.is_idle = self.idle_timer.observe(usage.applied, host.now()) >= self.policy.idle_after;

        usage.is_near_bound = self.room_below_bounds(host, &usage).is_near;
        usage.space = host.free_space();
        usage.pressure = self.headroom(host, &usage, usage.space).pressure;

        usage.is_overdue =
            self.is_checkpoint_late(&usage) || usage.is_near_bound || usage.pressure == Pressure::Exhausted;
        usage.flush_awaits_sweep = self.flush_awaits_sweep(host, &usage);
        let is_awaited = awaited.has_waiters || usage.flush_awaits_sweep || self.is_peer_waiting();
        usage.is_urgent = is_awaited || usage.is_space_scarce() || self.exceeds_budget(&usage);
        usage
    }

    /// Measures only the state and the WAL. The other fields keep their defaults.
    pub(super) fn measure_sizes(&self, host: &impl Host) -> Usage {
        let new_log_bytes = host.wal_bytes_since(self.checkpoint_index());
        let state = host.state();
        let mvcc = &state.mvcc;

        Usage {
            applied: state.applied_index,
            downgraded_at: state.downgraded_at,
            resident_bytes: mvcc.resident_bytes(),
            live_bytes: mvcc.live_bytes(),
            unreclaimed_bytes: mvcc.unreclaimed_bytes(),
            unflushed_bytes: mvcc.unflushed_bytes(),
            is_dirty: mvcc.revision() > mvcc.flushed(),
            new_log_bytes,
            ..Usage::default()
        }
    }
}
