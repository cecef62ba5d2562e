//! Enforces the two bounds on disk usage from docs/operate/sizing.md: one for all of a member's files, and one for the
//! WAL alone. Each bound is a fixed amount plus a multiple of the peak size of the live data.
//!
//! The keeper reports how many bytes of entries still fit, below the bounds and into the disk's [free
//! space](super::free_space). The member's throttle slows writes down as this room shrinks. Near a bound the keeper
//! frees all that it can, without pauses.

use super::usage::Usage;
use super::{Event, Host, Keeper};
use crate::disk::Disk;
use crate::input::Room;
use crate::limits::{BALLAST_BYTES_USUAL, DISK_COPIES, DISK_LIVE_MULTIPLE, WAL_LIVE_MULTIPLE};
use crate::store::catalog::Catalog;
use std::time::Duration;

/// The files are near a bound if less than 1/n of the bound is left.
const NEAR_FRACTION: u64 = 10;

/// If nothing can be freed, 1/n of a WAL segment stays writable, so that writes never stop for good.
const STUCK_FRACTION: u64 = 8;

/// The shortest time between two reports, unless the room has shrunk by a quarter.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// The time between two reports of an idle member whose room does not change.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The fixed part of the bounds is at least this multiple of `--snapshot-log-bytes`. That covers the WAL that members
/// that lag need, and the WAL that accumulates if a checkpoint is late.
const CHECKPOINT_LOG_MULTIPLE: u64 = 6;

/// The state of the bounds between two steps.
pub(super) struct DiskBound {
    /// The most live bytes so far.
    peak_bytes: u64,
    last_report: Option<Report>,
}

struct Report {
    room: Room,
    at: Duration,
}

/// The distance of the files from their two bounds.
pub(super) struct RoomBelowBounds {
    /// Bytes of entries that may still be appended.
    writable: u64,
    /// Whether one of the bounds is near.
    pub(super) is_near: bool,
}

impl DiskBound {
    /// Recovers the peak from before the restart, as far as the generations still have its records.
    pub(super) fn new(catalog: &Catalog) -> Self {
        let peak_bytes =
            catalog.generations().map(|generation| generation.live_bytes() + generation.dead_bytes()).sum();
        Self { peak_bytes, last_report: None }
    }

    fn is_report_due(&self, room: Room, is_idle: bool, now: Duration) -> bool {
        let Some(last) = &self.last_report else { return true };
        let has_shrunk = room.writable < last.room.writable - last.room.writable / 4;
        if has_shrunk || room.is_short != last.room.is_short {
            return true;
        }

        let is_steady = is_idle && room.writable == last.room.writable;
        let interval = if is_steady { IDLE_REPORT_INTERVAL } else { REPORT_INTERVAL };
        now >= last.at + interval
    }
}

impl<D: Disk> Keeper<D> {
    /// Tells the member how much it may write. `is_reclaiming` says that work is under way which will free space.
    pub(super) fn report_room(&mut self, host: &impl Host, is_idle: bool, is_reclaiming: bool) {
        // Measure again, since the work of this step has changed the sizes.
        let usage = self.measure_sizes(host);
        let writable_min = if is_reclaiming { 0 } else { self.policy.segment_bytes / STUCK_FRACTION };
        let below_bounds = self.room_below_bounds(host, &usage).writable.max(writable_min);

        let now = host.now();
        let on_disk = self.free_room(host, &usage, is_reclaiming, now);
        let room = Room { writable: on_disk.writable.min(below_bounds), ..on_disk };

        if self.bound.is_report_due(room, is_idle, now) {
            self.bound.last_report = Some(Report { room, at: now });
            host.report(Event::Room(room));
        }
    }

    /// Updates the peak, and compares the files with the bounds. The next flush and merge are treated as if
    /// they were already on disk.
    pub(super) fn room_below_bounds(&mut self, host: &impl Host, usage: &Usage) -> RoomBelowBounds {
        // Compacted revisions count as live while an open view still needs them: a slow reader must not stop writes.
        self.bound.peak_bytes = self.bound.peak_bytes.max(self.unsweepable_bytes(usage));
        let total_max = self.bound_bytes(DISK_LIVE_MULTIPLE);
        let wal_max = self.bound_bytes(WAL_LIVE_MULTIPLE);

        // The database's files are about an eighth larger than its blocks.
        let blocks = host.catalog().disk_bytes_max() + usage.unflushed_bytes;
        let database = blocks + blocks / 8;

        // `disk_spare_bytes` already covers a ballast of the usual size, so only the excess is added below.
        let wal = host.wal_bytes() + self.policy.disk_spare_bytes;
        let extra_ballast = self.policy.ballast_for(self.bound.peak_bytes).saturating_sub(BALLAST_BYTES_USUAL);

        let total_left = total_max.saturating_sub(database + wal + extra_ballast);
        let wal_left = wal_max.saturating_sub(wal);
        RoomBelowBounds {
            writable: (total_left / DISK_COPIES).min(wal_left),
            is_near: total_left < total_max / NEAR_FRACTION || wal_left < wal_max / NEAR_FRACTION,
        }
    }

    /// Computes a bound: a fixed amount, plus `multiple` times the peak size of the live data.
    fn bound_bytes(&self, multiple: u64) -> u64 {
        let log_bytes = self.policy.checkpoint_log_bytes.saturating_mul(CHECKPOINT_LOG_MULTIPLE);
        let fixed_bytes = self.policy.disk_fixed_bytes.max(log_bytes);
        fixed_bytes.saturating_add(self.bound.peak_bytes.saturating_mul(multiple))
    }
}
