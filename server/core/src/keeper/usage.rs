//! Measures the member at the beginning of a step, so that all decisions of the step rest on the same numbers.

use super::ballast::ballast_bytes;
use super::{Awaited, Budget, FreeSpace, Host, Keeper};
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

    pub(super) budget: Budget,
    pub(super) space: FreeSpace,
    /// What the live data takes in the database's files, after the next flush.
    pub(super) stored_bytes: u64,
    /// The files of compacted revisions that views and pinned checkpoints still need.
    pub(super) held_bytes: u64,
    /// All other files of the database, after the next flush.
    pub(super) database_bytes: u64,
    /// The size that the ballast should have.
    pub(super) ballast_bytes: u64,
    /// The free space that the next flush and a whole ballast leave, and how much they lack if they do not fit.
    pub(super) free_beyond_ballast: u64,
    pub(super) missing_for_ballast: u64,

    // Only `Keeper::measure` sets the remaining fields.
    /// A caller waits for a checkpoint that covers this entry.
    pub(super) awaited_index: Index,
    /// No entry was applied for [`Policy::idle_after`](super::Policy::idle_after).
    pub(super) is_idle: bool,
    /// A disk has little free space left.
    pub(super) is_space_scarce: bool,
    /// That is so, or the database has little left of its share.
    pub(super) is_room_scarce: bool,
    /// The first flush after the start waits for the sweep.
    pub(super) flush_awaits_sweep: bool,
    /// Sweeps must not pause: either a caller, a peer or the flush is waiting for them, or memory or disk
    /// space is scarce.
    pub(super) is_urgent: bool,
    /// The checkpoint is late or space is running out, so the keeper neither pauses a merge nor yields the CPU.
    pub(super) is_overdue: bool,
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

        usage.is_space_scarce = self.is_space_scarce(&usage);
        usage.is_room_scarce = usage.is_space_scarce || usage.is_database_near_bound();

        usage.is_overdue = self.is_checkpoint_late(&usage) || usage.is_room_scarce;
        usage.flush_awaits_sweep = self.flush_awaits_sweep(host, &usage);
        let is_awaited = awaited.has_waiters || usage.flush_awaits_sweep || self.is_peer_waiting();
        usage.is_urgent = is_awaited || usage.is_room_scarce || self.exceeds_budget(&usage);
        usage
    }

    /// Measures only the sizes. The other fields keep their defaults.
    pub(super) fn measure_sizes(&self, host: &impl Host) -> Usage {
        let new_log_bytes = host.wal_bytes_since(self.checkpoint_index());
        let state = host.state();
        let mvcc = &state.mvcc;

        let mut usage = Usage {
            applied: state.applied_index,
            downgraded_at: state.downgraded_at,
            resident_bytes: mvcc.resident_bytes(),
            live_bytes: mvcc.live_bytes(),
            unreclaimed_bytes: mvcc.unreclaimed_bytes(),
            unflushed_bytes: mvcc.unflushed_bytes(),
            is_dirty: mvcc.revision() > mvcc.flushed(),
            new_log_bytes,
            ..Usage::default()
        };
        drop(state);

        self.measure_files(host, &mut usage);
        usage
    }

    fn measure_files(&self, host: &impl Host, usage: &mut Usage) {
        usage.space = host.free_space();
        usage.budget = host.budget();

        let catalog = host.catalog();
        let file_bytes = |blocks| self.policy.file_bytes(blocks);
        let (blocks, generation_bytes) = (catalog.blocks(), catalog.full_bytes());
        let flush_bytes = self.policy.flush_file_bytes(usage.unflushed_bytes);

        // The catalog learns only from the sweep which records are compacted. Until then, assume that they are stored
        // as compactly as the others.
        let unswept_bytes = file_bytes(blocks.live) + usage.unflushed_bytes;
        let all_records = (usage.live_bytes + usage.unreclaimed_bytes).max(1);
        usage.stored_bytes =
            (u128::from(unswept_bytes) * u128::from(usage.live_bytes) / u128::from(all_records)) as u64;
        let in_views = if self.sweeping.is_held_back { unswept_bytes - usage.stored_bytes } else { 0 };
        usage.held_bytes = in_views + file_bytes(blocks.pinned);
        usage.database_bytes = file_bytes(blocks.all) + flush_bytes - in_views + self.checkpoints.file_bytes();
        usage.stored_bytes += self.checkpoints.file_bytes();

        usage.ballast_bytes = ballast_bytes(&self.policy, &usage.budget, usage.live_bytes, generation_bytes);
        let available_bytes = usage.space.data.map_or(u64::MAX, |free_bytes| free_bytes + usage.space.ballast);
        usage.free_beyond_ballast = available_bytes.saturating_sub(usage.ballast_bytes + flush_bytes);
        usage.missing_for_ballast = (usage.ballast_bytes + flush_bytes).saturating_sub(available_bytes);
    }
}
