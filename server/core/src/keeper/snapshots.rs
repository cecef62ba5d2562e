//! Writes a snapshot from a checkpoint of the database, slice by slice.
//!
//! The [schedule](super::snapshot_schedule) decides when a snapshot begins, and [retention](super::snapshot_retention)
//! decides which files are removed afterwards. A snapshot that meets a full disk or a damaged new file is given up, and
//! tried again later. That loses nothing, since the last snapshot and its WAL stay until the new one is durable.

use super::free_space::database_bytes;
use super::repairs::ANY_INDEX;
use super::usage::Usage;
use super::{Event, Files, Host, Keeper, Pause};
use crate::disk::Disk;
use crate::limits::{SNAPSHOT_CHUNK_BYTES, STORE_SLICE_BYTES};
use crate::outcome::Fatal;
use crate::snapshot::build::Builder;
use crate::snapshot::{Damage, Error};
use crate::store::checkpoint::Checkpoint;
use crate::types::Index;
use std::io::ErrorKind;
use std::time::Duration;

/// The pause after a slice, as a multiple of the slice's time. It leaves CPU time for requests on a small machine.
const PAUSE_MULTIPLE: u32 = 1;

/// Used instead of `PAUSE_MULTIPLE` on a member without writes. Its WAL does not grow, so the snapshot is not urgent,
/// and should not compete with reads for the disk and the database's cache.
const IDLE_PAUSE_MULTIPLE: u32 = 9;

/// The state of snapshots between two steps.
pub(super) struct Snapshotting<D> {
    /// The applied index at which the keeper decided on a snapshot that has not begun yet.
    pub(super) wanted_at: Option<Index>,
    /// A peer needs a snapshot that reaches this index.
    pub(super) needed_by_peer: Index,
    attempt: Option<Attempt<D>>,
    /// The estimate of the bytes that the current or the last attempt writes.
    pub(super) expected_bytes: u64,
    /// Set if the last attempt has failed.
    pub(super) failure: Option<Failure>,
    /// The size of the WAL between the two kept snapshots; `None` if they were taken before the last restart.
    pub(super) older_log_bytes: Option<u64>,
    /// A pin has ended, and the files that no snapshot uses were not removed since.
    pub(super) may_have_leftovers: bool,
    pub(super) pause: Pause,
}

/// A snapshot in progress.
struct Attempt<D> {
    builder: Builder<D>,
    began: Duration,
}

/// A failed attempt.
#[derive(Clone, Copy)]
pub(super) struct Failure {
    pub(super) at: Duration,
    pub(super) was_disk_full: bool,
}

impl<D: Disk> Snapshotting<D> {
    pub(super) fn new() -> Self {
        Self {
            wanted_at: None,
            needed_by_peer: 0,
            attempt: None,
            expected_bytes: 0,
            failure: None,
            older_log_bytes: None,
            may_have_leftovers: false,
            pause: Pause::default(),
        }
    }

    pub(super) fn is_building(&self) -> bool {
        self.attempt.is_some()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Bytes that the snapshot in progress has written.
    pub(super) fn written_bytes(&self) -> u64 {
        self.attempt.as_ref().map_or(0, |attempt| attempt.builder.written_bytes())
    }

    /// Gives up the snapshot in progress, and removes its chunks.
    pub(super) fn abandon(&mut self) {
        if let Some(attempt) = self.attempt.take() {
            attempt.builder.abandon();
        }
    }
}

impl<D: Disk> Keeper<D> {
    /// Begins a snapshot of a `checkpoint` that was just committed.
    pub(super) fn begin_snapshot(
        &mut self,
        host: &impl Host,
        checkpoint: Checkpoint,
        usage: &Usage,
    ) -> Result<(), Fatal> {
        assert!(!self.snapshotting.is_building(), "one snapshot is built at a time");
        self.snapshotting.wanted_at = None;
        self.snapshotting.failure = None;

        self.ensure_folder(&self.files.snapshots);
        self.make_room_for_snapshot(host, usage)?;
        // The flush has changed the sizes since the beginning of the step.
        self.snapshotting.expected_bytes = self.unshared_bytes(host, &self.measure_sizes(host));

        self.repairs.snapshot_begins(checkpoint.meta.applied_index);
        host.report(Event::SnapshotBegins);

        let Files { disk, snapshots: folder, member, .. } = &self.files;
        let builder = Builder::of_checkpoint(disk.clone(), folder, *member, checkpoint, self.snapshots.last());
        self.snapshotting.attempt = Some(Attempt { builder, began: host.now() });
        Ok(())
    }

    /// Writes one slice of the snapshot in progress. Returns false if there is none, or if it pauses.
    pub(super) fn step_snapshot(&mut self, host: &impl Host, usage: &Usage) -> Result<bool, Fatal> {
        let began = host.now();
        let may_pause = !usage.is_urgent && !usage.is_overdue;
        if self.snapshotting.pause.is_active(began) && may_pause {
            return Ok(false);
        }
        let Some(mut attempt) = self.snapshotting.attempt.take() else { return Ok(false) };
        self.snapshotting.pause.end();

        let has_more = self.snapshot_slice(host, usage, &mut attempt.builder);
        for damage in attempt.builder.take_damaged() {
            self.note_chunk_rewritten(host, damage);
        }

        let now = host.now();
        match has_more {
            Ok(true) => {
                let can_wait = usage.is_idle && !self.repairs.is_building();
                let multiple = if can_wait { IDLE_PAUSE_MULTIPLE } else { PAUSE_MULTIPLE };
                self.snapshotting.pause.begin(now, (now - began) * multiple);
                self.snapshotting.attempt = Some(attempt);
            }
            Ok(false) => self.commit_snapshot(host, usage, attempt, now)?,
            Err(error) => {
                attempt.builder.abandon();
                self.snapshot_failed(host, error)?;
            }
        }
        Ok(true)
    }

    /// Writes one slice, and returns whether more follow.
    ///
    /// The database must never find the disk full, so this fails early if the next chunk would fill the disk.
    fn snapshot_slice(&self, host: &impl Host, usage: &Usage, builder: &mut Builder<D>) -> Result<bool, Error> {
        let remaining_bytes = self.snapshotting.expected_bytes.saturating_sub(builder.written_bytes());
        let chunk_bytes = remaining_bytes.min((SNAPSHOT_CHUNK_BYTES + STORE_SLICE_BYTES) as u64);
        let flush_bytes = if self.is_flushing() { database_bytes(usage.unflushed_bytes) } else { 0 };
        if !self.claim_space(host, chunk_bytes + flush_bytes) {
            return Err(Error::Full(ErrorKind::StorageFull.into()));
        }

        builder.step(host.store())
    }

    /// Writes the manifest after the last slice, and lets the new snapshot replace older ones.
    fn commit_snapshot(
        &mut self,
        host: &impl Host,
        usage: &Usage,
        attempt: Attempt<D>,
        commit_began: Duration,
    ) -> Result<(), Fatal> {
        let manifest = match attempt.builder.finish() {
            Ok(manifest) => manifest,
            Err(error) => return self.snapshot_failed(host, error),
        };

        let ended = host.now();
        let took = ended - attempt.began;
        host.report(Event::SnapshotDurable { manifest: &manifest, took, commit: ended - commit_began });
        self.snapshot_made(host, manifest, usage.pressure)
    }

    /// Cleans up for another attempt, or returns the error if the member must stop.
    fn snapshot_failed(&mut self, host: &impl Host, error: Error) -> Result<(), Fatal> {
        match error {
            Error::Full(error) => {
                host.report(Event::DiskFull(&error));
                self.snapshotting.failure = Some(Failure { at: host.now(), was_disk_full: true });
                self.collect_garbage(host)
            }
            Error::Fatal(error) => {
                self.tolerate_snapshot_error(host, error)?;
                self.snapshotting.failure = Some(Failure { at: host.now(), was_disk_full: false });

                // If files remain, the next snapshot removes them.
                if let Err(error) = self.collect_garbage(host) {
                    host.report(Event::RepairFailed(&error));
                }
                Ok(())
            }
        }
    }

    /// Reports and tolerates two kinds of errors: a file of the new snapshot is damaged or missing, or a repair has hit
    /// an I/O error. Returns any other error.
    ///
    /// In the tolerated cases, memory and database are intact, so the member can try again. If it stopped instead, it
    /// might not be able to start from its files.
    fn tolerate_snapshot_error(&mut self, host: &impl Host, error: Fatal) -> Result<(), Fatal> {
        let folder = self.files.snapshots.clone();
        match &error {
            Fatal::Corrupt { file, .. } if file.starts_with(&folder) => {
                self.plan_snapshot_repair(host, Damage { path: file.clone(), error }, ANY_INDEX);
            }
            Fatal::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
                self.plan_snapshot_repair(host, Damage { path: folder, error }, ANY_INDEX);
            }
            Fatal::Io { .. } if self.repairs.is_building() => host.report(Event::RepairFailed(&error)),
            _ => return Err(error),
        }
        Ok(())
    }
}
