//! Keeps a member from filling its own disk, and lets it free space on a disk that another program has filled.
//!
//! Everything that frees space first takes some: a snapshot before the WAL is trimmed, a merge and a checkpoint before
//! generations are removed. So growth may use only what is free beyond the next flush, the next snapshot, some WAL for
//! deletes, and the [ballast](super::ballast).
//!
//! A compaction can touch every chunk, so the next snapshot counts with its whole size. Data that is too large for
//! that may still grow while the WAL is short, since a snapshot would free little then. The next snapshot counts with
//! half its size in that case, or with the chunks that it is already known to write.
//!
//! When no room is left, writes wait for the keeper. If that does not help soon, the member is *short* of room: it
//! refuses growth, and takes all other entries again.

use super::{Event, Host, Keeper, Policy, Usage};
use crate::disk::Disk;
use crate::input::Room;
use crate::limits::{DISK_COPIES, WAL_STANDING_SEGMENTS};
use crate::store::generation::Generation;
use crate::types::Revision;
use std::time::Duration;

/// On a tight disk, a snapshot is due once the WAL has this part of the live data (1/n).
const TIGHT_LOG_FRACTION: u64 = 8;

/// Less room than this part of the upkeep (1/n) counts as none, since paced writes never use up all of it.
const MARGIN_FRACTION: u64 = 8;

/// A snapshot of a peer is decoded into a database that is larger by this part (1/n).
const DATABASE_OVERHEAD_FRACTION: u64 = 8;

/// The free space of a member's disks, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct FreeSpace {
    /// On the data directory's disk; `None` if it does not say. Such a disk sets no limit.
    pub data: Option<u64>,
    /// On the WAL's disk, if that is another one and says so.
    pub wal: Option<u64>,
    /// The size of the ballast, which is not free.
    pub ballast: u64,
}

/// The free bytes that a member needs to install a peer's snapshot of `snapshot` bytes: for its `missing` chunks, and
/// for the database that replaces one of `database` bytes.
pub fn bytes_to_install(snapshot: u64, missing: u64, database: u64) -> u64 {
    let rebuilt = snapshot.saturating_add(snapshot / DATABASE_OVERHEAD_FRACTION);
    missing.saturating_add(rebuilt.saturating_sub(database))
}

/// The free bytes with which a member that has `live` bytes of data, and no ballast or WAL yet, accepts growth.
pub fn bytes_to_grow(policy: &Policy, live: u64) -> u64 {
    let margin = policy.upkeep_bytes / MARGIN_FRACTION;
    let wal = policy.segment_bytes * WAL_STANDING_SEGMENTS;
    policy.ballast_for(live) + wal + policy.upkeep_bytes + 2 * margin + live
}

/// The most that `bytes` of records take in the database.
pub(super) fn stored(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}

/// What the keeper remembers about the disk's free space.
#[derive(Default)]
pub(super) struct Shortage {
    /// Whether growth is refused.
    is_short: bool,
    /// Since when no room is left.
    exhausted_since: Option<Duration>,
    /// Whether room has ever been left since the start.
    has_had_room: bool,
}

/// How much room the disk has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    /// Enough.
    #[default]
    None,
    /// The keeper frees space earlier than usual, and without pauses.
    Tight,
    /// A whole snapshot hardly fits any more, so the keeper also merges generations that are mostly live.
    Pressed,
    /// There is no room for growth, so every snapshot that frees something is worth its cost.
    Exhausted,
}

/// One measurement of the disk against the member's needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Headroom {
    pub(super) pressure: Pressure,
    /// Bytes of disk that growth may still take.
    left: u64,
    /// Bytes that are free or in the ballast, beside those that the next flush needs.
    usable: u64,
    /// Bytes of a whole snapshot.
    snapshot: u64,
}

impl<D: Disk> Keeper<D> {
    /// Whether the member refuses growth for lack of disk space.
    pub fn is_short(&self) -> bool {
        self.shortage.is_short
    }

    pub(super) fn headroom(&self, host: &impl Host, usage: &Usage, space: FreeSpace) -> Headroom {
        let (upkeep, margin) = (self.policy.upkeep_bytes, self.margin());
        let (flush, whole) = (stored(usage.unflushed), self.whole_snapshot_bytes(host, usage));
        let written = self.snapshotting.written_bytes();

        let free = space.data.unwrap_or(u64::MAX);
        let ballast = self.policy.ballast_for(usage.live);
        let beside_snapshot = free.saturating_add(space.ballast).saturating_sub(ballast + flush + upkeep);
        let mut beside_whole = beside_snapshot.saturating_sub(whole.saturating_sub(written));
        let mut left = beside_whole;

        let short_log = (2 * self.tight_log_bytes(usage)).saturating_sub(usage.log_since) * DISK_COPIES;
        if left < short_log {
            let least = self.unshared_bytes(host, usage).max(whole / 2).saturating_sub(written);
            left = left.max(beside_snapshot.saturating_sub(least).min(short_log));
        }

        if let Some(free) = space.wal {
            // Only one of an entry's copies goes there.
            let for_wal = free.saturating_sub(upkeep).saturating_mul(DISK_COPIES);
            left = left.min(for_wal);
            beside_whole = beside_whole.min(for_wal);
        }
        if self.ballast.is_denied() {
            left = 0;
        }

        let pressure = match () {
            () if left < margin || self.shortage.is_short => Pressure::Exhausted,
            () if beside_whole < 2 * margin => Pressure::Pressed,
            () if beside_whole < upkeep.max(whole / 2) => Pressure::Tight,
            () => Pressure::None,
        };
        let usable = free.saturating_add(space.ballast).saturating_sub(flush + self.policy.store_spare_bytes);
        Headroom { pressure, left, usable, snapshot: whole }
    }

    /// Gives up what is only convenient while a whole snapshot hardly fits.
    pub(super) fn economize(&self, host: &impl Host, usage: &Usage) {
        let is_pressed = usage.pressure >= Pressure::Pressed;
        if host.catalog().is_frugal() != is_pressed {
            host.catalog_mut().set_frugal(is_pressed);
        }
        // Once for each shortage, before growth is refused.
        let is_exhausted = usage.pressure == Pressure::Exhausted;
        if is_exhausted && self.shortage.exhausted_since.is_none() && !self.shortage.is_short {
            host.delete_evidence();
        }
    }

    fn margin(&self) -> u64 {
        self.policy.upkeep_bytes / MARGIN_FRACTION
    }

    /// Bytes of WAL at which a snapshot is due on a tight disk.
    pub(super) fn tight_log_bytes(&self, usage: &Usage) -> u64 {
        (usage.live / TIGHT_LOG_FRACTION).max(self.policy.segment_bytes).max(self.margin())
    }

    /// The size of a snapshot that shares no chunk. The database shows how well the records compress.
    fn whole_snapshot_bytes(&self, host: &impl Host, usage: &Usage) -> u64 {
        host.catalog().generations().map(Generation::stored_live_bytes).sum::<u64>() + usage.unflushed
    }

    /// The bytes that a snapshot would write now: the records after the newest one, and the chunks that have lost some.
    pub(super) fn unshared_bytes(&self, host: &impl Host, usage: &Usage) -> u64 {
        let whole = self.whole_snapshot_bytes(host, usage);
        let Some(newest) = self.snapshots.last() else { return whole };
        let catalog = host.catalog();
        let mut bytes = usage.unflushed;

        for chunk in &newest.chunks {
            let revisions = chunk.first..Revision::new(chunk.last.main, chunk.last.sub + 1);
            let live: u64 = catalog.generations().map(|generation| generation.count_live(revisions.clone())).sum();
            if live < chunk.tally.records {
                bytes += u64::from(chunk.file_bytes) * live / chunk.tally.records;
            }
        }

        let later = Revision::new(newest.meta.revision + 1, 0)..Revision::new(i64::MAX, 0);
        for generation in catalog.generations().filter(|generation| generation.live_records() > 0) {
            let live = generation.count_live(later.clone());
            bytes += generation.stored_live_bytes() * live / u64::from(generation.live_records());
        }
        bytes.min(whole)
    }

    /// Decides whether growth is refused, and returns the room by the disk's free space alone.
    pub(super) fn free_room(&mut self, host: &impl Host, usage: &Usage, is_working: bool, now: Duration) -> Room {
        let space = host.free_space();
        let Headroom { left, usable, snapshot, .. } = self.headroom(host, usage, space);
        let (margin, shortage) = (self.margin(), &mut self.shortage);

        let was_short = shortage.is_short;
        if left >= margin {
            shortage.exhausted_since = None;
            shortage.has_had_room = true;
            // With one threshold, every write would begin and end the refusal.
            shortage.is_short &= left < 2 * margin;
        } else {
            // The WAL's trim comes a moment after the keeper's work has ended.
            let patience = if is_working { self.policy.patience } else { self.policy.moment() };
            let since = *shortage.exhausted_since.get_or_insert(now);
            shortage.is_short |= now >= since + patience || !shortage.has_had_room;
        }
        let is_short = shortage.is_short;
        if is_short != was_short {
            host.report(Event::Short { is_short, space });
        }

        if space.data.is_none() && space.wal.is_none() {
            return Room { snapshot, ..Room::default() };
        }
        let growth = if is_short { 0 } else { left / DISK_COPIES };
        // Deletes must pass however full the disk is: the WAL has allocated segments for them.
        let writable = if is_short { (usable / DISK_COPIES).max(self.policy.segment_bytes) } else { growth };
        Room { writable, growth, is_short, usable, snapshot }
    }
}
