//! Compares a member's files with its [budget](super::budget) and with the free space, and reports its [`Room`].
//!
//! There are two consequences:
//!
//! - **Appends wait** while the window or the database's share is used up, until the keeper has freed some of it. If
//!   the keeper has nothing to free, a step stays writable, since then only a delete can help.
//! - **The member is short** while it has reached one of the limits in [`Lack`], which no work of the keeper removes.
//!   It then refuses *growth*: the commands that add data.

use super::ballast::ballast_bytes;
use super::usage::Usage;
use super::{Budget, Event, Host, Keeper, Policy};
use crate::disk::Disk;
use crate::input::{Fill, Room};
use crate::store::catalog::large_generation_bytes;
use std::time::Duration;

/// The shortest time between two reports, unless the room has changed by a quarter.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// The time between two reports of an idle member whose room does not change.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// An entry's data takes free space in the WAL and in the database.
const ENTRY_COPIES: u64 = 2;

/// The WAL that is kept for members that lag is at most this multiple of the data, plus [`KEPT_LOG_STEPS`]. Beyond
/// that, a new snapshot is cheaper.
const KEPT_LOG_MULTIPLE: u64 = 2;
const KEPT_LOG_STEPS: u64 = 12;

/// The database is near the end of its share once less than 1/n of that is left.
const NEAR_FRACTION: u64 = 10;

/// Why a member refuses growth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// What it lacks.
    pub lack: Lack,
    /// How many more bytes of disk would end the shortage.
    pub bytes: u64,
}

/// The limits on growth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// Free space on the data directory's disk.
    Space,
    /// Free space on the WAL's own disk.
    WalSpace,
    /// A disk whose [capacity](Budget::capacity) holds the data.
    Capacity,
    /// Room in the budget for the compacted revisions that readers still need.
    RoomForReaders,
}

/// The distance from one of those limits, in bytes of entries. It is negative beyond the limit.
#[derive(Clone, Copy)]
struct Distance {
    lack: Lack,
    bytes: i128,
    /// A follower takes growth from its leader until it is this far beyond the limit.
    tolerance: u64,
}

/// What the keeper has last reported.
#[derive(Default)]
pub(super) struct Reports {
    shortage: Option<Shortage>,
    room: Option<(Room, Duration)>,
    /// Whether the disk lacked free space at the beginning of the last step.
    lacked_space: bool,
}

/// The free space that a member needs to accept growth, if it has `live_bytes` of data, and no ballast or WAL yet.
pub fn bytes_to_grow(budget: &Budget, live_bytes: u64) -> u64 {
    let policy = Policy::default();
    let ballast = ballast_bytes(
        &policy,
        budget,
        live_bytes,
        large_generation_bytes(live_bytes).max(budget.sizes().generation_bytes),
    );
    let wal = 2 * budget.free_bytes_min();
    ballast + wal + budget.free_bytes_min() + policy.store_spare_bytes
}

impl<D: Disk> Keeper<D> {
    /// Whether the member refuses growth for lack of room.
    pub fn is_short(&self) -> bool {
        self.reports.shortage.is_some()
    }

    /// The free space below which the member is short.
    pub(super) fn free_bytes_min(&self, budget: &Budget) -> u64 {
        budget.free_bytes_min() + self.policy.store_spare_bytes
    }

    /// Whether a disk has less than twice the free space that growth must leave.
    pub(super) fn is_space_scarce(&self, usage: &Usage) -> bool {
        let free_bytes = usage.free_beyond_ballast.min(usage.space.wal.unwrap_or(u64::MAX));
        free_bytes < self.free_bytes_min(&usage.budget) + usage.budget.free_bytes_min()
    }

    /// Makes merges frugal while room is scarce, and deletes the files that only operators need once space has run out.
    pub(super) fn adapt_to_room(&mut self, host: &impl Host, usage: &Usage) {
        let mut catalog = host.catalog_mut();
        catalog.set_frugal(usage.is_room_scarce);
        catalog.set_generation_bytes_max(usage.budget.generation_bytes());
        drop(catalog);

        let lacks_space = usage.free_beyond_ballast < self.free_bytes_min(&usage.budget);
        if lacks_space && !self.reports.lacked_space {
            host.delete_evidence();
        }
        self.reports.lacked_space = lacks_space;
    }

    /// Tells the member how much it may write. `is_reclaiming` says that work is under way which will free space.
    pub(super) fn report_room(&mut self, host: &impl Host, usage: &Usage, is_reclaiming: bool) {
        let step = usage.budget.step;
        let distances = self.distances(usage);
        let nearest = *distances.iter().min_by_key(|distance| distance.bytes).expect("there are limits");
        self.update_shortage(host, usage, nearest);

        let in_budget = usage.window_left().min(usage.database_left());
        let mut writable = if is_reclaiming { in_budget } else { in_budget.max(step) };
        writable = writable.min(step.saturating_add(u64::try_from(nearest.bytes.max(0)).unwrap_or(u64::MAX)));

        let fill = match distances.iter().find(|distance| -distance.bytes > i128::from(distance.tolerance)) {
            Some(Distance { lack: Lack::Capacity, .. }) => Fill::Outgrown,
            Some(_) => Fill::Full,
            None if self.is_short() => Fill::Short,
            None => Fill::Roomy,
        };

        let (room, now) = (Room { writable, step, fill, applied: usage.applied }, host.now());
        if self.reports.is_due(room, usage.is_idle, now) {
            self.reports.room = Some((room, now));
            host.report(Event::Room { room, stored_bytes: usage.stored_bytes });
        }
    }

    /// The distances from all limits on growth.
    fn distances(&self, usage: &Usage) -> [Distance; 4] {
        let budget = &usage.budget;
        let distance = |lack, limit: u64, used: u64, tolerance| Distance {
            lack,
            bytes: i128::from(limit) - i128::from(used),
            tolerance,
        };
        let on_disk = |lack, free_bytes, copies| {
            let tolerance = (budget.free_bytes_min() - budget.step) / copies;
            distance(lack, free_bytes / copies, self.free_bytes_min(budget) / copies, tolerance)
        };

        [
            distance(Lack::Capacity, budget.capacity, usage.stored_bytes, budget.outgrown_bytes() - budget.capacity),
            on_disk(Lack::Space, usage.free_beyond_ballast, ENTRY_COPIES),
            on_disk(Lack::WalSpace, usage.space.wal.unwrap_or(u64::MAX), 1),
            distance(Lack::RoomForReaders, budget.database_bytes(), usage.held_bytes, budget.step),
        ]
    }

    /// A shortage begins at the `nearest` limit, and ends a quarter of a step below it, so that it does not come and go
    /// with every write.
    fn update_shortage(&mut self, host: &impl Host, usage: &Usage, nearest: Distance) {
        let missing = i128::from(usage.budget.step / 4) - nearest.bytes;
        let is_short = if self.is_short() { missing > 0 } else { nearest.bytes < 0 };

        let missing = u64::try_from(missing).unwrap_or(0);
        let bytes = match nearest.lack {
            Lack::Space => missing * ENTRY_COPIES + usage.missing_for_ballast,
            Lack::Capacity if is_short => usage.budget.lacking_disk_bytes(usage.stored_bytes),
            Lack::WalSpace | Lack::Capacity | Lack::RoomForReaders => missing,
        };

        let shortage = is_short.then_some(Shortage { lack: nearest.lack, bytes });
        if shortage != self.reports.shortage {
            self.reports.shortage = shortage;
            host.report(Event::Short(shortage));
        }
    }
}

impl Usage {
    /// The bytes of WAL that still fit into the window.
    fn window_left(&self) -> u64 {
        self.budget.share_bytes().saturating_sub(self.new_log_bytes)
    }

    /// The bytes that still fit into the database's share, beside the copy of a merge.
    fn database_left(&self) -> u64 {
        self.budget.database_bytes().saturating_sub(self.database_bytes + self.budget.generation_bytes())
    }

    /// Whether the database is near the end of its share.
    pub(super) fn is_database_near_bound(&self) -> bool {
        self.database_left() < self.budget.database_bytes() / NEAR_FRACTION
    }

    /// Whether the budget allows a WAL of `wal_bytes`, which includes entries for members that lag.
    pub(super) fn allows_wal(&self, wal_bytes: u64) -> bool {
        let useful_bytes = self.live_bytes * KEPT_LOG_MULTIPLE + KEPT_LOG_STEPS * self.budget.step;
        let kept_bytes = self.budget.database_bytes().saturating_sub(self.held_bytes).min(useful_bytes);
        wal_bytes + self.window_left() <= 2 * self.budget.share_bytes() + kept_bytes
    }
}

impl Reports {
    fn is_due(&self, room: Room, is_idle: bool, now: Duration) -> bool {
        let Some((last, at)) = self.room else { return true };
        if room.fill != last.fill || room.writable.abs_diff(last.writable) > last.writable / 4 {
            return true;
        }

        let is_steady = is_idle && room.writable == last.writable;
        now >= at + if is_steady { IDLE_REPORT_INTERVAL } else { REPORT_INTERVAL }
    }
}
