//! Enforces the bounds on a member's files that docs/operate/sizing.md states: a fixed part plus a multiple of the peak
//! of the live data, for all files and for the WAL alone.
//!
//! The keeper reports how many bytes of entries still fit, below the bounds and into the disk's
//! [free space](super::free_space). The member's throttle spends them ever more slowly. Near a bound the keeper frees
//! all that it can, without pauses.

use super::{Event, Host, Keeper, Usage};
use crate::disk::Disk;
use crate::input::Room;
use crate::limits::{BALLAST_BYTES_USUAL, DISK_COPIES, DISK_LIVE_MULTIPLE, WAL_LIVE_MULTIPLE};
use crate::snapshot::manifest::Manifest;
use std::time::Duration;

/// The files are near their bound if less than this part of it (1/n) is left.
const NEAR_FRACTION: u64 = 10;

/// If nothing can be freed, this part of a segment (1/n) stays writable: writes must not stop for good.
const STUCK_FRACTION: u64 = 8;

/// The shortest time between two reports, unless the room has shrunk by a quarter.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// The same on an idle member while the room stays the same.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct DiskBound {
    /// The most live bytes so far.
    peak: u64,
    /// The last report, and its time.
    reported: Option<(Room, Duration)>,
}

impl DiskBound {
    /// The snapshots of an earlier process show how much data it had.
    pub(super) fn new(snapshots: &[Manifest]) -> Self {
        Self { peak: snapshots.iter().map(|manifest| manifest.tally.bytes).max().unwrap_or(0), reported: None }
    }
}

/// What is left of the bounds.
pub(super) struct Left {
    /// Bytes of entries that may still be appended.
    writable: u64,
    /// Whether one of the two bounds is near.
    pub(super) is_near: bool,
    /// Whether it would be near with a third snapshot.
    pub(super) lacks_third_snapshot: bool,
}

impl<D: Disk> Keeper<D> {
    pub(super) fn left_of_bounds(&mut self, host: &impl Host, usage: &Usage) -> Left {
        // Revisions that an open view keeps from the sweep count as live: a slow reader must not stop writes.
        let held = if self.sweeping.is_held_back { usage.unreclaimed } else { 0 };
        self.bound.peak = self.bound.peak.max(usage.live + held);
        // A larger `--snapshot-log-bytes` asks for more WAL: that before the newest snapshot, and a late one after it.
        let fixed = self.policy.disk_fixed_bytes.max(self.policy.snapshot_log_bytes.saturating_mul(6));
        let bound = |multiple: u64| fixed.saturating_add(self.bound.peak.saturating_mul(multiple));
        let (all_max, wal_max) = (bound(DISK_LIVE_MULTIPLE), bound(WAL_LIVE_MULTIPLE));

        let next = usage.live + usage.unreclaimed;
        let kept: u64 = self.snapshots.iter().map(Manifest::bytes).sum();
        // The older snapshot can be removed before the next one begins.
        let removable = match &self.snapshots[..] {
            [older, _] if !self.snapshotting.is_building() => older.bytes().min(next),
            _ => 0,
        };
        let database = host.catalog().disk_bytes_max() + usage.unflushed;
        let wal = host.wal_bytes() + self.policy.disk_spare_bytes;
        let ballast = self.policy.ballast_for(self.bound.peak).saturating_sub(BALLAST_BYTES_USUAL);
        let all_left = all_max.saturating_sub(wal + ballast + kept + next - removable + database + database / 8);
        let wal_left = wal_max.saturating_sub(wal);
        Left {
            writable: (all_left / DISK_COPIES).min(wal_left),
            is_near: all_left < all_max / NEAR_FRACTION || wal_left < wal_max / NEAR_FRACTION,
            lacks_third_snapshot: all_left.saturating_sub(removable) < all_max / NEAR_FRACTION,
        }
    }

    /// Tells the member how much it may write. `is_reclaiming` says that work is under way which will free space.
    pub(super) fn report_room(&mut self, host: &impl Host, is_idle: bool, is_reclaiming: bool) {
        let usage = self.sizes(host);
        let least = if is_reclaiming { 0 } else { self.policy.segment_bytes / STUCK_FRACTION };
        let below_bounds = self.left_of_bounds(host, &usage).writable.max(least);
        let now = host.now();
        let free = self.free_room(host, &usage, is_reclaiming, now);
        let room = Room { writable: free.writable.min(below_bounds), ..free };

        let is_due = |(last, at): (Room, Duration)| {
            let is_same = is_idle && room.writable == last.writable;
            now >= at + if is_same { IDLE_REPORT_INTERVAL } else { REPORT_INTERVAL }
                || room.writable < last.writable - last.writable / 4
                || room.is_short != last.is_short
        };
        if self.bound.reported.is_none_or(is_due) {
            self.bound.reported = Some((room, now));
            host.report(Event::Room(room));
        }
    }
}
