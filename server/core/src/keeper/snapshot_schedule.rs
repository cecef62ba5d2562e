//! Decides when a snapshot is due.
//!
//! A snapshot may write all the data, so the keeper takes one only for one of these reasons:
//!
//! - A caller, a lagging peer or a downgrade needs it.
//! - The WAL has grown in proportion to the data. This is the usual reason.
//! - It frees space: the WAL of an idle member, or the WAL and deleted records on a nearly full disk.
//! - It [replaces damaged files](super::repairs).
//!
//! The decision only asks for a checkpoint. The snapshot begins when a flush has committed that checkpoint.

use super::free_space::{Pressure, database_bytes};
use super::usage::Usage;
use super::{Host, Keeper};
use crate::disk::Disk;
use crate::store::catalog::Catalog;
use crate::store::generation::Generation;
use crate::types::Index;

/// Pending merges may postpone a snapshot until the WAL has grown by this many times the snapshot threshold.
const MERGE_DELAY_MULTIPLE: u64 = 3;

/// On a tight disk, a snapshot is due once 1/n of the live data was deleted since the last snapshot.
const TIGHT_DELETED_FRACTION: u64 = 8;

/// A snapshot that failed on a full disk is retried after 1/n of the usual pause, if the disk has room again.
const FULL_RETRY_FRACTION: u32 = 10;

impl<D: Disk> Keeper<D> {
    /// Plans a snapshot of all applied entries, for a peer.
    ///
    /// The keeper retries until it succeeds. It cannot rely on the next regular snapshot: if the quorum needs this
    /// peer, writes stall, the WAL stops growing, and no regular snapshot becomes due.
    pub fn want_snapshot(&mut self, host: &impl Host) {
        self.snapshotting.needed_by_peer = host.state().applied_index;
        self.check_newest_manifest(host);
    }

    /// Whether a peer needs a newer snapshot than the member has.
    pub(super) fn is_peer_waiting(&self) -> bool {
        self.snapshotting.needed_by_peer > self.snapshot_index()
    }

    /// Decides whether the next checkpoint becomes a snapshot. A requested snapshot must reach the index `awaited`.
    pub(super) fn plan_snapshot(&mut self, host: &impl Host, usage: &Usage, awaited: Index) {
        if !self.is_snapshot_due(host, usage, awaited) {
            // No snapshot is due, so no retry will clear an earlier failure. Let the failure expire, or the keeper
            // would look stuck for ever.
            self.snapshotting.failure.take_if(|failure| usage.measured_at >= failure.at + self.policy.retry_pause);
            return;
        }

        // A snapshot in progress may be enough. If it is not, the step after its end plans another.
        if self.snapshotting.is_building() || !self.may_retry_snapshot(host) {
            return;
        }

        if self.could_snapshot_fit(host, usage) {
            self.snapshotting.wanted_at.get_or_insert(usage.applied);
        } else {
            self.lacks_room = true;
        }
    }

    /// Whether a snapshot is overdue: either space is running out, or the WAL is well past the snapshot threshold and
    /// still growing.
    pub(super) fn is_snapshot_overdue(&self, usage: &Usage) -> bool {
        let trigger = self.snapshot_trigger_bytes(usage.live_bytes);
        let minimum = self.policy.snapshot_log_bytes;
        let late_bytes = trigger.saturating_add(trigger / 4).max(minimum.saturating_add(minimum / 2));

        let is_late = usage.new_log_bytes >= late_bytes && !usage.is_idle;
        is_late || usage.is_near_bound || usage.pressure == Pressure::Exhausted
    }

    /// Bytes of WAL after which the next snapshot is due. It assumes that the `live_bytes` compress as well as the
    /// newest snapshot did.
    pub(super) fn snapshot_trigger_bytes(&self, live_bytes: u64) -> u64 {
        let compressed_bytes = match self.snapshots.last() {
            Some(newest) if newest.tally.bytes > 0 => {
                let scaled = u128::from(live_bytes) * u128::from(newest.bytes()) / u128::from(newest.tally.bytes);
                u64::try_from(scaled).unwrap_or(u64::MAX)
            }
            _ => live_bytes,
        };
        self.policy.snapshot_trigger_bytes(live_bytes, compressed_bytes)
    }

    fn is_snapshot_due(&self, host: &impl Host, usage: &Usage, awaited: Index) -> bool {
        if usage.applied > 0 && self.repairs.is_due(usage.applied) {
            return true;
        }
        let newest = self.snapshot_index();
        if usage.applied <= newest {
            return usage.applied == newest && self.should_shrink_newest(host, usage);
        }

        let is_needed = awaited.max(usage.downgraded_at) > newest || self.is_peer_waiting();
        is_needed || self.is_log_long(host, usage) || self.frees_idle_log(host, usage) || self.frees_space(host, usage)
    }

    /// Whether to write the newest snapshot again at its index, without the revisions that were swept since.
    ///
    /// These revisions may keep the snapshot from fitting on this disk or a peer's. A member without room refuses
    /// puts, so no further entry may ever come that would allow a snapshot at a higher index.
    fn should_shrink_newest(&self, host: &impl Host, usage: &Usage) -> bool {
        let Some(newest) = self.snapshots.last() else { return false };
        let is_for_peer = self.snapshotting.needed_by_peer == newest.index();
        let does_size_matter = is_for_peer || usage.pressure != Pressure::None;
        if !does_size_matter || usage.unreclaimed_bytes > 0 {
            return false;
        }

        let swept_bytes = newest.tally.bytes.saturating_sub(host.state().mvcc.tally().bytes);
        swept_bytes > usage.live_bytes / TIGHT_DELETED_FRACTION
    }

    /// Whether the WAL has grown enough for a snapshot.
    ///
    /// Merges cannot run during a snapshot, so a pending merge postpones the snapshot for a while. Near the disk bound,
    /// it does so only if merging frees more space than the snapshot would.
    fn is_log_long(&self, host: &impl Host, usage: &Usage) -> bool {
        let catalog = host.catalog();
        let trigger = self.snapshot_trigger_bytes(usage.live_bytes);
        let due_bytes = if usage.is_near_bound { self.policy.segment_bytes.min(trigger) } else { trigger };
        if usage.new_log_bytes < due_bytes {
            return false;
        }

        let log_bytes_to_overtake_merges =
            if usage.is_near_bound { dead_bytes(&catalog) } else { trigger.saturating_mul(MERGE_DELAY_MULTIPLE) };
        usage.new_log_bytes >= log_bytes_to_overtake_merges || !self.is_merge_pending(&catalog)
    }

    /// Whether a snapshot would bring the WAL of an idle member back to its usual size.
    ///
    /// The WAL reaches back to the older of two snapshots. Without further writes, that snapshot would stay for ever.
    fn frees_idle_log(&self, host: &impl Host, usage: &Usage) -> bool {
        let usual_bytes = self.snapshot_trigger_bytes(usage.live_bytes).saturating_add(self.policy.segment_bytes);
        usage.is_idle && self.has_older_snapshot() && self.kept_log_bytes(host, usage) > usual_bytes
    }

    /// Whether a snapshot would free much space on a nearly full disk: the WAL, or deleted records that the last
    /// snapshot still contains.
    fn frees_space(&self, host: &impl Host, usage: &Usage) -> bool {
        let log_bytes_min = match usage.pressure {
            Pressure::None => return false,
            Pressure::Tight | Pressure::Pressed => self.tight_log_bytes(usage),
            Pressure::Exhausted => self.policy.segment_bytes,
        };
        let tolerated_bytes = usage.live_bytes / TIGHT_DELETED_FRACTION;
        let snapshot_bytes = self.snapshots.last().map_or(0, |manifest| manifest.tally.bytes);
        let deleted_bytes = snapshot_bytes.saturating_sub(self.unsweepable_bytes(usage));
        if usage.new_log_bytes < log_bytes_min && deleted_bytes <= tolerated_bytes {
            return false;
        }

        // Wait for the sweep, or the snapshot would copy compacted revisions. Do not wait if those are small beside the
        // WAL that the snapshot frees: with frequent compactions, the sweep may never end.
        let negligible_bytes = tolerated_bytes.max(usage.new_log_bytes / TIGHT_DELETED_FRACTION);
        let awaits_sweep = usage.unreclaimed_bytes > negligible_bytes && !self.sweeping.is_held_back;

        // Also wait for a merge that frees more than the snapshot would, since no merge can run during a snapshot.
        let catalog = host.catalog();
        let can_merge = !self.merging.lacks_room && self.is_merge_pending(&catalog);
        let awaits_merge = can_merge && dead_bytes(&catalog) > usage.new_log_bytes;
        !awaits_sweep && !awaits_merge
    }

    /// Whether a merge is in progress or due.
    fn is_merge_pending(&self, catalog: &Catalog) -> bool {
        let may_begin = true;
        catalog.wants_merge(may_begin, &self.repairs.generations)
    }

    /// Whether the pause after a failed snapshot is over.
    fn may_retry_snapshot(&self, host: &impl Host) -> bool {
        let Some(failure) = self.snapshotting.failure else { return true };
        let waited = host.now() - failure.at;
        if waited >= self.policy.retry_pause {
            return true;
        }

        let may_retry_early = failure.was_disk_full && waited >= self.policy.retry_pause / FULL_RETRY_FRACTION;
        may_retry_early && self.fits_with_ballast(host, self.snapshotting.expected_bytes)
    }

    /// Whether the disk may have room for a snapshot, and for the flush before it.
    fn could_snapshot_fit(&self, host: &impl Host, usage: &Usage) -> bool {
        // An older snapshot is removed first, which may make the room.
        if usage.pressure == Pressure::None || self.has_older_snapshot() {
            return true;
        }
        self.fits_with_ballast(host, self.unshared_bytes(host, usage) + database_bytes(usage.unflushed_bytes))
    }
}

/// The most bytes that merges could free.
fn dead_bytes(catalog: &Catalog) -> u64 {
    catalog.generations().map(Generation::dead_bytes).sum()
}
