//! Makes snapshots from checkpoints of the database, and removes old ones.

use super::KeeperConfig;
use super::work::{Look, Work};
use crate::failpoint::failpoint;
use crate::storage::recovery::identity;
use mechi_core::limits::WAL_SEGMENT_BYTES;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::build::Builder;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::{self, Damage, Error};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::Index;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

/// After a full disk or a failed check of a new file, no snapshot is tried for this time.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// A member that has applied nothing for this time may make a snapshot to shorten the log.
const QUIET: Duration = Duration::from_secs(5);

/// On a disk that is almost full, a snapshot is made for this many bytes of log.
const TIGHT_LOG_BYTES_MIN: u64 = 4 << 20;

/// The pause after a slice of a snapshot, as a multiple of the slice's time, so that members on the same machine or with few
/// cores can serve. There is none if the snapshot is overdue.
const REST: u32 = 1;

/// The same on a quiet member: its WAL does not grow, and its reads should have the disk and sled's cache.
const QUIET_REST: u32 = 9;

impl Work {
    /// Whether writes go on although the WAL is at 1.25 times the size that triggers a snapshot, and at 1.5 times the
    /// configured minimum. The snapshot, and the merges that it waits for, then neither pause nor yield the CPU.
    pub(super) fn is_snapshot_overdue(&self, look: &Look) -> bool {
        let minimum = self.config.snapshot_log_bytes;
        snapshot::is_due(look.log_since, look.live + look.live / 4, minimum.saturating_add(minimum / 2))
            && self.quiet_since.elapsed() < QUIET
    }

    fn is_snapshot_resting(&self, look: &Look) -> bool {
        self.snapshot_rest.is_on() && !self.is_urgent(look) && !self.is_snapshot_overdue(look)
    }

    /// Whether a new snapshot would free much space on a disk that is almost full: by the log that is trimmed after it, or
    /// because much was deleted since the last one.
    pub(super) fn frees_space(&self, log_since: u64, live: u64) -> bool {
        if !self.hooks.space.is_tight() {
            return false;
        }
        let held = self.snapshots.last().map_or(0, |manifest| manifest.tally.bytes);
        log_since >= TIGHT_LOG_BYTES_MIN.max(live / 8) || held > live.saturating_add(live / 8)
    }

    /// Whether a new snapshot would bring the log back to its bound on an idle member. The log is kept from the older
    /// of two snapshots on, and without further writes no new snapshot would replace that one.
    pub(super) fn frees_log(&mut self, look: &Look) -> bool {
        if self.quiet_at != look.applied {
            (self.quiet_at, self.quiet_since) = (look.applied, Instant::now());
        }
        let bound = snapshot::log_between(look.live, self.config.snapshot_log_bytes) + WAL_SEGMENT_BYTES;
        self.snapshots.len() > 1 && self.kept_log(look) > bound && self.quiet_since.elapsed() >= QUIET
    }

    /// Bytes of log since the oldest snapshot.
    fn kept_log(&self, look: &Look) -> u64 {
        self.log_between.map_or_else(|| self.hooks.wal.bytes(), |between| between + look.log_since)
    }

    pub(super) fn begin_snapshot(&mut self, checkpoint: Checkpoint, look: &Look) -> Result<(), Fatal> {
        (self.wants_snapshot, self.retry_after) = (false, None);
        self.restore_folder(&self.config.snapshots);
        self.make_room(look)?;
        self.repairs.snapshot_begins(checkpoint.meta.applied_index);
        failpoint!("snap_before_write");
        let KeeperConfig { disk, snapshots, member, .. } = &self.config;
        self.building_since = Instant::now();
        self.builder =
            Some(Builder::of_checkpoint(disk.clone(), snapshots, *member, checkpoint, self.snapshots.last()));
        Ok(())
    }

    pub(super) fn step_snapshot(&mut self, look: &Look) -> Result<bool, Fatal> {
        if self.builder.is_some() && self.is_snapshot_resting(look) {
            return Ok(false);
        }
        let Some(builder) = &mut self.builder else { return Ok(false) };
        let begun = Instant::now();
        let stepped = builder.step(&self.database.store);
        builder.take_damaged().into_iter().for_each(|damage| self.replaced_by_builder(damage));
        let result = match stepped {
            Ok(true) => {
                let can_wait = self.quiet_since.elapsed() >= QUIET && !self.repairs.is_building();
                self.snapshot_rest.begin(begun.elapsed() * if can_wait { QUIET_REST } else { REST });
                return Ok(true);
            }
            Ok(false) => {
                let _timer = self.hooks.metrics.disk.snap_fsync_duration_seconds.start_timer();
                self.builder.take().expect("it was there above").finish()
            }
            Err(error) => {
                if let Some(builder) = self.builder.take() {
                    builder.abandon();
                }
                Err(error)
            }
        };
        self.snapshot_rest.end();
        match result {
            Ok(manifest) => {
                let took = self.building_since.elapsed().as_secs_f64();
                self.hooks.metrics.disk.backend_snapshot_duration_seconds.observe(took);
                self.snapshot_made(manifest)?;
            }
            Err(Error::Fatal(error)) => self.snapshot_failed(error)?,
            Err(Error::Full(error)) => {
                tracing::warn!(%error, "no snapshot: the disk is full");
                self.retry_after = Some(Instant::now() + RETRY_PAUSE);
                self.collect_garbage()?;
            }
        }
        Ok(true)
    }

    /// Plans another attempt if a new file was damaged or deleted at once, or if a repair has failed: memory and store are intact,
    /// and a member that ended now might not start again. Returns any other error.
    fn snapshot_failed(&mut self, error: Fatal) -> Result<(), Fatal> {
        let folder = self.config.snapshots.clone();
        match &error {
            Fatal::Corrupt { file, .. } if file.starts_with(&folder) => {
                self.replace_by_snapshot(Damage { path: file.clone(), error }, 0);
            }
            Fatal::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
                self.replace_by_snapshot(Damage { path: folder, error }, 0);
            }
            Fatal::Io { .. } if self.repairs.is_building() => {
                tracing::error!(%error, "damaged files cannot be repaired yet")
            }
            _ => return Err(error),
        }
        self.retry_after = Some(Instant::now() + RETRY_PAUSE);
        // The next snapshot removes what is left.
        let _ = self.collect_garbage();
        Ok(())
    }

    /// Removes the older snapshot and its log before a new snapshot is written, if there is no room for all of them.
    fn make_room(&mut self, look: &Look) -> Result<(), Fatal> {
        let [older, newest] = &self.snapshots[..] else { return Ok(()) };
        let used = older.bytes() + 2 * newest.bytes() + self.kept_log(look);
        if snapshot::keeps_older(used, 0, look.live) || !self.check_newest() {
            return Ok(());
        }
        self.snapshots.remove(0);
        self.collect_garbage()?;
        if let Some(newest) = self.snapshots.last() {
            self.hooks.wal.trim(newest.index());
        }
        Ok(())
    }

    /// Removes the older snapshot and its log on a disk that is almost full: while writes are refused, there may never be
    /// another snapshot that does it.
    pub(super) fn free_older(&mut self) -> Result<(), Fatal> {
        let newest = match &self.snapshots[..] {
            [_, newest] if self.builder.is_none() && self.hooks.space.is_tight() => newest.index(),
            _ => return Ok(()),
        };
        if self.repairs.is_due(Index::MAX) || !self.check_newest() {
            return Ok(());
        }
        self.snapshots.remove(0);
        self.collect_garbage()?;
        self.hooks.wal.trim(newest);
        self.log_between = Some(0);
        Ok(())
    }

    /// Ends a repair on a member that has applied nothing, and so needs no snapshot.
    pub(super) fn repair_empty_state(&mut self, look: &Look) -> Result<(), Fatal> {
        if look.applied == 0 && self.builder.is_none() && self.repairs.is_due(0) {
            self.restore_folder(&self.config.snapshots);
            self.collect_garbage()?;
            self.hooks.wal.trim(1);
            self.snapshot_has_repaired();
        }
        Ok(())
    }

    /// Keeps the new snapshot and, if the disk has room and nothing is damaged, the one before; removes all others.
    fn snapshot_made(&mut self, manifest: Manifest) -> Result<(), Fatal> {
        let live = self.state.read().mvcc.live_bytes();
        let log = self.hooks.wal.bytes_since_snapshot(self.snapshots.last().map_or(0, Manifest::index));
        let used: u64 = self.snapshots.last().map_or(0, Manifest::bytes) + manifest.bytes() + log;
        self.log_between = Some(log);
        identity::mark_level(&self.config.disk, manifest.meta.feature_level);
        // After a downgrade, the older version could not read the former snapshot.
        self.snapshots.retain(|older| older.meta.feature_level <= manifest.meta.feature_level);
        // A repair may have written the newest manifest again.
        self.snapshots.retain(|older| older.index() < manifest.index());
        self.snapshots.push(manifest);
        let coming = snapshot::log_between(live, self.config.snapshot_log_bytes);
        let is_repair = self.repairs.is_building();
        let keep = if snapshot::keeps_older(used, coming, live) && !is_repair { 2 } else { 1 };
        let drop = self.snapshots.len().saturating_sub(keep);
        self.snapshots.drain(..drop);
        self.collect_garbage()?;
        if let (Some(oldest), Some(newest)) = (self.snapshots.first(), self.snapshots.last()) {
            // A damaged segment may end with the snapshot's last entry.
            self.hooks.snapshot_made(newest, oldest.index() + Index::from(is_repair));
        }
        if is_repair {
            self.snapshot_has_repaired();
        }
        Ok(())
    }

    fn collect_garbage(&self) -> Result<u64, Fatal> {
        let kept: Vec<&Manifest> = self.snapshots.iter().collect();
        let pinned = |name: &str| self.hooks.pins.is_pinned(name);
        snapshot::collect_garbage_but(&self.config.disk, &self.config.snapshots, &kept, &pinned)
    }
}
