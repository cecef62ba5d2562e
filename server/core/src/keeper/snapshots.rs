//! Takes snapshots from checkpoints of the database, and removes old ones.

use super::free_space::stored;
use super::{Event, Files, Host, Keeper, Pause, Pressure, Usage};
use crate::disk::{self, Disk};
use crate::limits::{SNAPSHOT_CHUNK_BYTES, STORE_SLICE_BYTES};
use crate::outcome::Fatal;
use crate::snapshot::build::Builder;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::{self, Damage, Error};
use crate::store::checkpoint::Checkpoint;
use crate::store::generation::Generation;
use crate::types::Index;
use std::io::ErrorKind;
use std::time::Duration;

/// A snapshot waits for merges until the WAL has this multiple of the size that triggers it.
const MERGE_DELAY: u64 = 3;

/// On a tight disk, a snapshot is taken once this part of the live data (1/n) was deleted since the last one.
const TIGHT_DELETED_FRACTION: u64 = 8;

/// The pause after a slice of a snapshot, as a multiple of the slice's time, so that members on the same machine or
/// with few cores can serve. There is none if the snapshot is overdue.
const PAUSE_MULTIPLE: u32 = 1;

/// The same on an idle member: its WAL does not grow, and its reads should have the disk and sled's cache.
const IDLE_PAUSE_MULTIPLE: u32 = 9;

/// Once a full disk has room again, only this part of the pause after a failure (1/n) is kept.
const FULL_RETRY_FRACTION: u32 = 10;

pub(super) struct Snapshotting<D> {
    /// The applied index at which the keeper decided on a snapshot that has not begun.
    pub(super) wanted_at: Option<Index>,
    /// The snapshot in progress, and when it began.
    builder: Option<(Builder<D>, Duration)>,
    /// The bytes that it was expected to write.
    expected_bytes: u64,
    /// When the last attempt failed, and whether a full disk was the cause.
    failed: Option<(Duration, bool)>,
    /// A peer needs a snapshot that reaches this index.
    pub(super) needed_by_peer: Index,
    /// Bytes of WAL between the two snapshots that are kept; `None` if an earlier process took them.
    log_between: Option<u64>,
    pub(super) pause: Pause,
}

impl<D> Default for Snapshotting<D> {
    fn default() -> Self {
        let pause = Pause::default();
        Self {
            wanted_at: None,
            builder: None,
            expected_bytes: 0,
            failed: None,
            needed_by_peer: 0,
            log_between: None,
            pause,
        }
    }
}

impl<D: Disk> Snapshotting<D> {
    pub(super) fn is_building(&self) -> bool {
        self.builder.is_some()
    }

    /// Bytes that the snapshot in progress has written.
    pub(super) fn written_bytes(&self) -> u64 {
        self.builder.as_ref().map_or(0, |(builder, _)| builder.written_bytes())
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    pub(super) fn abandon(&mut self) {
        self.builder.take().into_iter().for_each(|(builder, _)| builder.abandon());
    }
}

impl<D: Disk> Keeper<D> {
    /// Plans a snapshot of all that is applied, for a peer. The keeper retries until it has one: if writes wait for
    /// that peer, no other snapshot becomes due.
    pub fn want_snapshot(&mut self, host: &impl Host) {
        self.snapshotting.needed_by_peer = host.state().applied_index;
        self.check_newest_manifest(host);
    }

    pub(super) fn is_peer_waiting(&self) -> bool {
        self.snapshotting.needed_by_peer > self.snapshot_index()
    }

    /// Whether the files are near their bound, or writes go on although the WAL is at 1.25 times the size that triggers
    /// a snapshot, and at 1.5 times the configured minimum.
    pub(super) fn is_snapshot_overdue(&self, usage: &Usage) -> bool {
        let (trigger, minimum) = (self.policy.log_between(usage.live), self.policy.snapshot_log_bytes);
        let late = trigger.saturating_add(trigger / 4).max(minimum.saturating_add(minimum / 2));
        usage.is_near_bound || usage.pressure == Pressure::Exhausted || usage.log_since >= late && !usage.is_idle
    }

    /// Decides whether the next checkpoint becomes a snapshot. Callers wait for one that reaches `awaited`.
    pub(super) fn plan_snapshot(&mut self, host: &impl Host, usage: &Usage, awaited: Index) {
        let newest = self.snapshot_index();
        let is_needed = awaited.max(usage.downgraded_at) > newest || self.is_peer_waiting();
        let is_due = || self.is_log_long(host, usage) || self.frees_log(host, usage) || self.frees_space(host, usage);
        let is_wanted = usage.applied > newest && (is_needed || is_due())
            || usage.applied > 0 && self.repairs.is_due(usage.applied);
        // A snapshot in progress may be enough: whether another is needed is decided when it has ended.
        if !is_wanted || self.snapshotting.is_building() || !self.may_retry(host) {
            return;
        }

        // The removal of the older snapshot comes first, and may make the room.
        let has_room = usage.pressure == Pressure::None
            || self.snapshots.len() > 1
            || self.could_fit(host, self.unshared_bytes(host, usage) + stored(usage.unflushed));
        if has_room {
            self.snapshotting.wanted_at.get_or_insert(usage.applied);
        } else {
            self.flushing.lacks_room = true;
        }
    }

    fn may_retry(&self, host: &impl Host) -> bool {
        self.snapshotting.failed.is_none_or(|(at, was_full)| {
            let (since, pause) = (host.now() - at, self.policy.retry_pause);
            since >= pause
                || was_full
                    && since >= pause / FULL_RETRY_FRACTION
                    && self.could_fit(host, self.snapshotting.expected_bytes)
        })
    }

    /// Whether the WAL calls for a snapshot. No merge runs during one, so due merges go first: for a while, and near
    /// the bound as long as they free more.
    fn is_log_long(&self, host: &impl Host, usage: &Usage) -> bool {
        let (catalog, trigger) = (host.catalog(), self.policy.log_between(usage.live));
        let (least, most) = match usage.is_near_bound {
            true => (self.policy.segment_bytes.min(trigger), catalog.generations().map(Generation::dead_bytes).sum()),
            false => (trigger, trigger.saturating_mul(MERGE_DELAY)),
        };
        usage.log_since >= least && (usage.log_since >= most || !catalog.wants_merge(true, &self.repairs.generations))
    }

    /// Whether a new snapshot would bring the WAL of an idle member back to its usual size. The WAL is kept from the
    /// older of two snapshots on, and without further writes no new snapshot would replace that one.
    fn frees_log(&self, host: &impl Host, usage: &Usage) -> bool {
        let usual = self.policy.log_between(usage.live).saturating_add(self.policy.segment_bytes);
        usage.is_idle && self.snapshots.len() > 1 && self.kept_log(host, usage) > usual
    }

    /// Whether a new snapshot would free much space on a disk that is almost full: by the WAL that is trimmed after it,
    /// or because much was deleted since the last one.
    fn frees_space(&self, host: &impl Host, usage: &Usage) -> bool {
        let log_min = match usage.pressure {
            Pressure::None => return false,
            Pressure::Tight | Pressure::Pressed => self.tight_log_bytes(usage),
            Pressure::Exhausted => self.policy.segment_bytes,
        };
        let held = self.snapshots.last().map_or(0, |manifest| manifest.tally.bytes);
        let deleted = held.saturating_sub(usage.live);
        if usage.log_since < log_min && deleted <= usage.live / TIGHT_DELETED_FRACTION {
            return false;
        }

        // The snapshot would copy what is not swept yet, and no merge runs during it.
        let awaits_sweep = usage.unreclaimed > usage.live / TIGHT_DELETED_FRACTION && !self.sweeping.is_held_back;
        let catalog = host.catalog();
        let dead: u64 = catalog.generations().map(Generation::dead_bytes).sum();
        let can_merge = !self.merge_lacks_room && catalog.wants_merge(true, &self.repairs.generations);
        let awaits_merge = can_merge && dead > usage.log_since;
        !awaits_sweep && !awaits_merge
    }

    /// Bytes of WAL since the oldest snapshot.
    fn kept_log(&self, host: &impl Host, usage: &Usage) -> u64 {
        self.snapshotting.log_between.map_or_else(|| host.wal_bytes(), |between| between + usage.log_since)
    }

    pub(super) fn begin_snapshot(
        &mut self,
        host: &impl Host,
        checkpoint: Checkpoint,
        usage: &Usage,
    ) -> Result<(), Fatal> {
        (self.snapshotting.wanted_at, self.snapshotting.failed) = (None, None);
        self.restore_folder(&self.files.snapshots);
        self.make_room(host, usage)?;
        self.snapshotting.expected_bytes = self.unshared_bytes(host, &self.sizes(host));
        self.repairs.snapshot_begins(checkpoint.meta.applied_index);
        host.report(Event::SnapshotBegins);
        let Files { disk, snapshots, member, .. } = &self.files;
        let builder = Builder::of_checkpoint(disk.clone(), snapshots, *member, checkpoint, self.snapshots.last());
        self.snapshotting.builder = Some((builder, host.now()));
        Ok(())
    }

    /// Writes one slice of the snapshot in progress; returns whether it has.
    pub(super) fn step_snapshot(&mut self, host: &impl Host, usage: &Usage) -> Result<bool, Fatal> {
        let began = host.now();
        if self.snapshotting.pause.is_on(began) && !usage.is_urgent && !usage.is_overdue {
            return Ok(false);
        }
        let Some((mut builder, since)) = self.snapshotting.builder.take() else { return Ok(false) };
        // The database must never find the disk full, so the snapshot ends before its next chunk would fill it.
        let remaining = self.snapshotting.expected_bytes.saturating_sub(builder.written_bytes());
        let next = remaining.min((SNAPSHOT_CHUNK_BYTES + STORE_SLICE_BYTES) as u64);
        let flush = if self.is_flushing() { stored(usage.unflushed) } else { 0 };
        let stepped = match self.make_way(host, next + flush) {
            true => builder.step(host.store()),
            false => Err(Error::Full(ErrorKind::StorageFull.into())),
        };
        builder.take_damaged().into_iter().for_each(|damage| self.replaced_by_builder(host, damage));
        let now = host.now();
        self.snapshotting.pause.end();
        let finished = match stepped {
            Ok(true) => {
                let can_wait = usage.is_idle && !self.repairs.is_building();
                let multiple = if can_wait { IDLE_PAUSE_MULTIPLE } else { PAUSE_MULTIPLE };
                self.snapshotting.pause.begin(now, (now - began) * multiple);
                self.snapshotting.builder = Some((builder, since));
                return Ok(true);
            }
            Ok(false) => builder.finish(),
            Err(error) => {
                builder.abandon();
                Err(error)
            }
        };
        match finished {
            Ok(manifest) => {
                let ended = host.now();
                host.report(Event::SnapshotDurable { manifest: &manifest, took: ended - since, commit: ended - now });
                self.snapshot_made(host, manifest, usage.pressure)?;
            }
            Err(Error::Fatal(error)) => self.snapshot_failed(host, error)?,
            Err(Error::Full(error)) => {
                host.report(Event::DiskFull(&error));
                self.snapshotting.failed = Some((host.now(), true));
                self.collect_garbage(host)?;
            }
        }
        Ok(true)
    }

    /// Plans another attempt if a new file was damaged or deleted at once, or if a repair has failed: memory and store
    /// are intact, and a member that ended now might not start again. Returns any other error.
    fn snapshot_failed(&mut self, host: &impl Host, error: Fatal) -> Result<(), Fatal> {
        let folder = self.files.snapshots.clone();
        match &error {
            Fatal::Corrupt { file, .. } if file.starts_with(&folder) => {
                self.replace_by_snapshot(host, Damage { path: file.clone(), error }, 0);
            }
            Fatal::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
                self.replace_by_snapshot(host, Damage { path: folder, error }, 0);
            }
            Fatal::Io { .. } if self.repairs.is_building() => host.report(Event::RepairFailed(&error)),
            _ => return Err(error),
        }
        self.snapshotting.failed = Some((host.now(), false));
        // The next snapshot removes what is left.
        if let Err(error) = self.collect_garbage(host) {
            host.report(Event::RepairFailed(&error));
        }
        Ok(())
    }

    /// Before a snapshot is written, removes what an interrupted one has left, and the older snapshot with its WAL if
    /// there is no room for three.
    fn make_room(&mut self, host: &impl Host, usage: &Usage) -> Result<(), Fatal> {
        if let [older, newest] = &self.snapshots[..] {
            let used = older.bytes() + 2 * newest.bytes() + self.kept_log(host, usage);
            let may_keep = self.policy.keeps_older(used, 0, usage.live) && usage.pressure == Pressure::None;
            if !may_keep || self.left_of_bounds(host, usage).lacks_third_snapshot {
                self.remove_older(host)?;
            }
        }
        // The files of a damaged snapshot may have the only second copy of some records.
        if self.repairs.is_due(Index::MAX) { Ok(()) } else { self.collect_garbage(host) }
    }

    /// Removes the older snapshot and its WAL if space is short: while writes are refused or wait, there may never be
    /// another snapshot that does it.
    pub(super) fn free_older(&mut self, host: &impl Host, usage: &Usage) -> Result<(), Fatal> {
        let is_short = usage.is_near_bound || usage.pressure >= Pressure::Tight;
        // An earlier process may have ended before its trim, or have installed a peer's snapshot.
        let has_older =
            self.snapshots.len() > 1 || self.snapshots.len() == 1 && self.snapshotting.log_between.is_none();
        let may_remove = has_older && !self.snapshotting.is_building() && !self.repairs.is_due(Index::MAX);
        if is_short && may_remove { self.remove_older(host) } else { Ok(()) }
    }

    /// Removes the older snapshots and their WAL, if the newest one is intact.
    fn remove_older(&mut self, host: &impl Host) -> Result<(), Fatal> {
        if self.check_newest(host) {
            self.snapshots.drain(..self.snapshots.len() - 1);
            self.collect_garbage(host)?;
            host.report(Event::Trim(self.snapshot_index()));
            self.snapshotting.log_between = Some(0);
        }
        Ok(())
    }

    /// Keeps the new snapshot and, if the disk has room and nothing is damaged, the one before; removes all others.
    fn snapshot_made(&mut self, host: &impl Host, manifest: Manifest, pressure: Pressure) -> Result<(), Fatal> {
        let (live, log) = (host.state().mvcc.live_bytes(), host.wal_bytes_since(self.snapshot_index()));
        let used: u64 = self.snapshots.last().map_or(0, Manifest::bytes) + manifest.bytes() + log;
        self.snapshotting.log_between = Some(log);
        // After a downgrade, the older version could not read the former snapshot.
        self.snapshots.retain(|older| older.meta.feature_level <= manifest.meta.feature_level);
        // A repair may have written the newest manifest again.
        self.snapshots.retain(|older| older.index() < manifest.index());
        self.snapshots.push(manifest);
        let is_repair = self.repairs.is_building();
        let has_room = pressure == Pressure::None && self.policy.keeps_older(used, self.policy.log_between(live), live);
        let keep = if has_room && !is_repair { 2 } else { 1 };
        self.snapshots.drain(..self.snapshots.len().saturating_sub(keep));
        self.collect_garbage(host)?;
        if let (Some(oldest), Some(manifest)) = (self.snapshots.first(), self.snapshots.last()) {
            // A damaged segment may end with the snapshot's last entry.
            host.report(Event::SnapshotMade { manifest, trim: oldest.index() + Index::from(is_repair) });
        }
        if is_repair {
            self.snapshot_has_repaired(host);
        }
        Ok(())
    }

    pub(super) fn collect_garbage(&self, host: &impl Host) -> Result<(), Fatal> {
        let (Files { disk, snapshots, .. }, kept) = (&self.files, Vec::from_iter(&self.snapshots));
        snapshot::collect_garbage_but(disk, snapshots, &kept, &|name| host.is_pinned(name)).map(drop)
    }

    /// Creates a folder of the member again if it was deleted. If that fails, so does the repair that needs it.
    pub fn restore_folder(&self, path: &str) {
        if self.files.disk.list(path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            let _ = disk::ensure_dir(&self.files.disk, path);
        }
    }
}
