//! Keeps a member from filling its own disk, and lets it free space on a disk that another program has filled.
//!
//! Work that frees space needs temporary space first: a flush before the WAL is trimmed, and a merge before generations
//! are removed. So *growth*, meaning writes that add data, must leave four *reserves* free. They are for the next
//! flush, the [ballast](super::ballast), *upkeep* (room in the WAL for deletes), and a second database. That last one
//! holds a peer's snapshot while it arrives, or the generations of a pinned checkpoint.
//!
//! When no room is left, writes wait for the keeper. If that does not help soon, the member is *short* of room: it
//! refuses growth, but lets all other entries, such as deletes, proceed again.

use super::usage::Usage;
use super::{Event, Host, Keeper, Policy};
use crate::disk::Disk;
use crate::input::Room;
use crate::limits::{DISK_COPIES, DISK_OVERHEAD_SEGMENTS};
use crate::store::generation::Generation;
use std::time::Duration;

/// The WAL takes space in whole segments, so deletes wait this many segments before they would take a checkpoint's
/// room.
const CHECKPOINT_MARGIN_SEGMENTS: u64 = 2;

/// Deletes also leave this much for a few elections. A member writes its votes however little room it has.
const ELECTION_MARGIN_BYTES: u64 = 16 << 10;

/// The free space of a member's disks, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct FreeSpace {
    /// On the data directory's disk; `None` if it reports no size. Such a disk sets no limit.
    pub data: Option<u64>,
    /// On the WAL's disk; `None` if the WAL has no disk of its own, or if that disk reports no size.
    pub wal: Option<u64>,
    /// The size of the ballast, which is not free.
    pub ballast: u64,
}

/// The free space that a member needs to accept growth, if it has `live` bytes of data and no ballast or WAL yet.
pub fn bytes_to_grow(policy: &Policy, live: u64) -> u64 {
    let wal = policy.segment_bytes * DISK_OVERHEAD_SEGMENTS;
    policy.ballast_for(live) + wal + policy.upkeep_bytes + 2 * policy.margin_bytes() + live
}

/// The most that `bytes` of records take in the database.
pub(super) fn database_bytes(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

/// Decides over several steps whether the member is short of room.
#[derive(Default)]
pub(super) struct Shortage {
    /// Whether growth is refused.
    is_short: bool,
    /// When the room for growth ran out; `None` while there is room.
    exhausted_since: Option<Duration>,
    /// Whether room has ever been left since the start. A member that starts on a full disk is short at once.
    has_had_room: bool,
    /// Whether the disk was exhausted at the beginning of the last step.
    was_exhausted: bool,
}

impl Shortage {
    /// Updates the decision, given the number of bytes that growth may still use.
    fn update(&mut self, policy: &Policy, growth_bytes: u64, is_reclaiming: bool, now: Duration) {
        let margin = policy.margin_bytes();
        if growth_bytes >= margin {
            self.exhausted_since = None;
            self.has_had_room = true;
            // Accept growth again only at a higher threshold, so that `is_short` does not flip with every write.
            if growth_bytes >= 2 * margin {
                self.is_short = false;
            }
            return;
        }

        // Wait briefly even if the keeper has nothing left to free, since the host trims the WAL a moment after a
        // checkpoint.
        let patience = if is_reclaiming { policy.patience } else { policy.observation_time() };
        let since = *self.exhausted_since.get_or_insert(now);
        if now >= since + patience || !self.has_had_room {
            self.is_short = true;
        }
    }
}

/// How full the disk is. At each level, the keeper also takes the actions of all lower levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    /// The disk has enough room.
    #[default]
    None,
    /// The keeper frees space earlier than usual, and without pauses.
    Tight,
    /// Hardly any room for growth is left, so the keeper also merges generations that are mostly live.
    Pressed,
    /// There is no room for growth.
    Exhausted,
}

/// One measurement of the disk against the member's needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Headroom {
    pub(super) pressure: Pressure,
    /// The disk space that growth may still take.
    growth_bytes: u64,
    /// The space that would be free after the next flush, if the whole ballast were released.
    usable_bytes: u64,
    /// The space that would be free without that flush.
    installable_bytes: u64,
    /// The size of a database with only the live records.
    snapshot_bytes: u64,
}

impl<D: Disk> Keeper<D> {
    /// Whether the member refuses growth for lack of disk space.
    pub fn is_short(&self) -> bool {
        self.shortage.is_short
    }

    /// Decides whether growth is refused, and returns the room that the disk's free space allows.
    pub(super) fn free_room(&mut self, host: &impl Host, usage: &Usage, is_reclaiming: bool, now: Duration) -> Room {
        let space = host.free_space();
        let headroom = self.headroom(host, usage, space);

        let was_short = self.is_short();
        self.shortage.update(&self.policy, headroom.growth_bytes, is_reclaiming, now);
        let is_short = self.is_short();
        if is_short != was_short {
            host.report(Event::Short { is_short, space });
        }

        let snapshot = headroom.snapshot_bytes;
        let applied = usage.applied;
        if space.data.is_none() && space.wal.is_none() {
            return Room { snapshot, applied, ..Room::default() };
        }

        let usable = headroom.usable_bytes;
        let growth = if is_short { 0 } else { headroom.growth_bytes / DISK_COPIES };
        let writable = if is_short { self.writable_while_short(usable, is_reclaiming) } else { growth };
        Room { writable, growth, is_short, usable, installable: headroom.installable_bytes, snapshot, applied }
    }

    /// The bytes of deletes and other entries without growth that a short member may append.
    fn writable_while_short(&self, usable_bytes: u64, is_reclaiming: bool) -> u64 {
        // Only a checkpoint frees the WAL. If the keeper is on its way to one, deletes must not take its room.
        if is_reclaiming && !self.sweeping.is_held_back && usable_bytes > 0 {
            let margin_bytes = CHECKPOINT_MARGIN_SEGMENTS * self.policy.segment_bytes + ELECTION_MARGIN_BYTES;
            return usable_bytes.saturating_sub(margin_bytes) / DISK_COPIES;
        }

        // Otherwise nothing but a delete can help. It must pass however full the disk is: the WAL has allocated
        // segments for it.
        (usable_bytes / DISK_COPIES).max(self.policy.segment_bytes)
    }

    /// Subtracts the reserves from the free `space`.
    pub(super) fn headroom(&self, host: &impl Host, usage: &Usage, space: FreeSpace) -> Headroom {
        let free_bytes = space.data.unwrap_or(u64::MAX);
        let available_bytes = free_bytes.saturating_add(space.ballast);
        let flush_bytes = database_bytes(usage.unflushed_bytes);
        let other_reserves = self.policy.ballast_for(usage.live_bytes) + flush_bytes + self.policy.upkeep_bytes;

        let snapshot_bytes = snapshot_bytes(host, usage);
        let room_bytes =
            available_bytes.saturating_sub(other_reserves + snapshot_bytes).min(self.wal_disk_growth_bytes(space));
        let growth_bytes = if self.ballast.is_denied() { 0 } else { room_bytes };

        Headroom {
            pressure: self.pressure(growth_bytes, snapshot_bytes),
            growth_bytes,
            usable_bytes: available_bytes.saturating_sub(flush_bytes + self.policy.store_spare_bytes),
            installable_bytes: available_bytes.saturating_sub(self.policy.store_spare_bytes),
            snapshot_bytes,
        }
    }

    /// From `Pressed` on, tells the catalog to be frugal, i.e. to merge even mostly live generations. At `Exhausted`,
    /// deletes the files that only operators need.
    pub(super) fn adapt_to_pressure(&mut self, host: &impl Host, usage: &Usage) {
        let is_pressed = usage.pressure >= Pressure::Pressed;
        if host.catalog().is_frugal() != is_pressed {
            host.catalog_mut().set_frugal(is_pressed);
        }

        // The files are deleted once for each shortage.
        let is_exhausted = usage.pressure == Pressure::Exhausted;
        if is_exhausted && !self.shortage.was_exhausted {
            host.delete_evidence();
        }
        self.shortage.was_exhausted = is_exhausted;
    }

    /// The growth that the WAL's own disk allows, if it has one. Growth is measured over all on-disk copies of an
    /// entry, but this disk stores only one copy, so its free space is scaled up.
    fn wal_disk_growth_bytes(&self, space: FreeSpace) -> u64 {
        let Some(free_bytes) = space.wal else { return u64::MAX };
        free_bytes.saturating_sub(self.policy.upkeep_bytes).saturating_mul(DISK_COPIES)
    }

    /// Derives the pressure from the room for growth.
    fn pressure(&self, growth_bytes: u64, snapshot_bytes: u64) -> Pressure {
        let margin = self.policy.margin_bytes();
        if growth_bytes < margin || self.is_short() {
            Pressure::Exhausted
        } else if growth_bytes < 2 * margin {
            Pressure::Pressed
        } else if growth_bytes < self.policy.upkeep_bytes.max(snapshot_bytes / 2) {
            Pressure::Tight
        } else {
            Pressure::None
        }
    }
}

/// Estimates the size of a database with only the live records, as a snapshot makes it.
fn snapshot_bytes(host: &impl Host, usage: &Usage) -> u64 {
    host.catalog().generations().map(Generation::stored_live_bytes).sum::<u64>() + usage.unflushed_bytes
}
