//! Enforces the bounds on a member's files that docs/operate/sizing.md states: a fixed part plus a multiple of the peak
//! of the live data, for all files and for the WAL alone.
//!
//! The keeper reports how many bytes of entries still fit, and the member's throttle spends them ever more slowly. Near
//! the bound the keeper frees all that it can, without pauses.

use super::{Event, Host, Keeper, Usage};
use crate::disk::Disk;
use crate::limits::{DISK_LIVE_MULTIPLE, WAL_LIVE_MULTIPLE};
use crate::snapshot::manifest::Manifest;
use std::time::Duration;

/// A byte of an entry may take this many on disk: in the WAL, in the database, and in the next snapshot.
const COPIES: u64 = 3;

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
    reported: Option<(u64, Duration)>,
}

impl DiskBound {
    /// The snapshots of an earlier process show how much data it had.
    pub(super) fn new(snapshots: &[Manifest]) -> Self {
        Self { peak: snapshots.iter().map(|manifest| manifest.tally.bytes).max().unwrap_or(0), reported: None }
    }
}

/// What is left of the bounds.
pub(super) struct Room {
    /// Bytes of entries that may still be appended.
    writable: u64,
    /// Whether one of the two bounds is near.
    pub(super) is_near: bool,
    /// Whether it would be near with a third snapshot.
    pub(super) lacks_third_snapshot: bool,
}

impl<D: Disk> Keeper<D> {
    pub(super) fn room(&mut self, host: &impl Host, usage: &Usage) -> Room {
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
        let all_left = all_max.saturating_sub(wal + kept + next - removable + database + database / 8);
        let wal_left = wal_max.saturating_sub(wal);
        Room {
            writable: (all_left / COPIES).min(wal_left),
            is_near: all_left < all_max / NEAR_FRACTION || wal_left < wal_max / NEAR_FRACTION,
            lacks_third_snapshot: all_left.saturating_sub(removable) < all_max / NEAR_FRACTION,
        }
    }

    /// Tells the member how much it may write. `is_reclaiming` says that work is under way which will free space.
    pub(super) fn report_writable(&mut self, host: &impl Host, is_idle: bool, is_reclaiming: bool) {
        let least = if is_reclaiming { 0 } else { self.policy.segment_bytes / STUCK_FRACTION };
        let (writable, now) = (self.room(host, &self.sizes(host)).writable.max(least), host.now());
        let interval = |last| if is_idle && writable == last { IDLE_REPORT_INTERVAL } else { REPORT_INTERVAL };
        if self.bound.reported.is_none_or(|(last, at)| now >= at + interval(last) || writable < last - last / 4) {
            self.bound.reported = Some((writable, now));
            host.report(Event::Writable(writable));
        }
    }
}
