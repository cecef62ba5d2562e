//! How a leader gets its current backup: it continues the newest one, or begins a new one with a full copy.

use super::Leadership;
use crate::backup::chain::Backup;
use crate::backup::layout::{Cluster, Object, Point};
use crate::backup::{POLL_INTERVAL, coverage, now_ms};
use anyhow::{Context, Result, ensure};
use mechi_core::outcome::Fatal;
use mechi_core::types::Index;
use std::time::Instant;

impl Leadership<'_> {
    /// Opens a backup that has a complete full copy, and returns its folder.
    pub(super) fn resume_or_begin(&mut self) -> Result<String> {
        if !self.has_tried_resume {
            self.refuse_plaintext()?;
            let resumed = self.resume()?;
            self.has_tried_resume = true;
            if let Some(folder) = resumed {
                return Ok(folder);
            }
        }
        self.begin()
    }

    /// Fails if the cluster's newest backup is encrypted, but this member has no encryption key.
    fn refuse_plaintext(&self) -> Result<()> {
        if self.cluster.key.is_some() {
            return Ok(());
        }

        // A cluster has one set of backups for each encryption key.
        for set in Cluster::all(&self.target)? {
            if !set.is_same(&self.cluster) || set.key.is_none() {
                continue;
            }

            let encrypted_index = self.newest_index(&set)?;
            let plain_index = self.newest_index(&self.cluster)?.unwrap_or(0);
            ensure!(
                encrypted_index.is_none_or(|index| index < plain_index),
                "the backups in {set} are encrypted, and this member has no --backup-key-file: restart it with the \
                 key. Backups without a key need a --backup-to of their own"
            );
        }
        Ok(())
    }

    /// The highest raft index in the backups of `cluster`; `None` if there is no backup.
    fn newest_index(&self, cluster: &Cluster) -> Result<Option<Index>> {
        let backups = coverage::list(&self.target, cluster, |_| true)?;
        Ok(backups.iter().map(|backup| backup.newest.index).max())
    }

    /// Continues the newest complete backup. This requires that it has no flaw, that it belongs to this member's
    /// history, and that all entries after its end are still in the tap, the buffer of recently applied entries.
    fn resume(&self) -> Result<Option<String>> {
        let Some(backup) = self.newest_complete()? else { return Ok(None) };

        // Apply all committed entries first. Otherwise a backup that is merely ahead of this member would look forked.
        self.shared.catch_up()?;
        let tap = &self.shared.source.tap;
        if backup.flaw.is_some() || tap.contradicts(backup.end) || !tap.has_all_after(backup.end.index) {
            return Ok(None);
        }

        tracing::info!(backup = backup.folder, revision = backup.end.revision, "this member continues the backup");
        self.shared.shipper.open(&backup.folder, backup.end);
        if let Some(point) = backup.proven {
            self.publish_proven(point);
        }
        Ok(Some(backup.folder))
    }

    fn newest_complete(&self) -> Result<Option<Backup>> {
        for folder in self.cluster.folders(&self.target)?.iter().rev() {
            let backup = Backup::list(&self.target, folder)?;
            if backup.start.is_some() {
                return Ok(Some(backup));
            }
        }
        Ok(None)
    }

    /// Begins a new backup, and writes its full copy.
    fn begin(&mut self) -> Result<String> {
        self.close_unproven();
        let folder = self.cluster.next_folder(&self.target, self.shared.source.member)?;

        // Write the new backup even if the existing ones cannot be listed. Only its proof has to wait until listing
        // works again.
        let is_listed = self.refresh(None).is_ok();
        let time_ms = now_ms();
        self.shared.catch_up()?;
        if is_listed {
            self.mark_forks(&folder)?;
        }

        // Start shipping changes before taking the snapshot. The full copy may take so long that the tap would drop
        // entries that the backup needs.
        let before_snapshot = Point { time_ms, ..self.shared.source.tap.newest() };
        self.shared.shipper.open(&folder, before_snapshot);

        if let Err(error) = self.write_full_copy(&folder, before_snapshot.index) {
            self.close_unproven();
            // If this fails too, the cleanup removes what is left.
            let _ = Backup::remove(&self.target, &folder);
            return Err(error);
        }
        Ok(folder)
    }

    /// Makes a checkpoint that has the entry `index`, and copies it. The manifest goes last, and completes the copy.
    fn write_full_copy(&self, folder: &str, index: Index) -> Result<()> {
        let source = &self.shared.source;
        let began = Instant::now();
        tracing::info!(backup = folder, "a new backup begins with a full copy");

        source.keeper.checkpoint();
        let time_ms = now_ms();
        let checkpoint = source.database.pin_checkpoint().filter(|checkpoint| checkpoint.index() >= index);
        let checkpoint = checkpoint.context("this member cannot make a checkpoint: see its log")?;

        let (mut chunk_count, mut records) = (0, 0);
        let copied = source.database.stream(&checkpoint).all(source.member, |chunk, content| {
            self.put(folder, Object::Chunk(chunk_count), content)?;
            chunk_count += 1;
            source.metrics.mechi.backup_copied_ratio.set(records as f64 / checkpoint.tally.records as f64);
            records += chunk.tally.records;
            anyhow::Ok(())
        });
        drop(checkpoint);
        let manifest = copied.inspect_err(|error| {
            if let Some(lost @ Fatal::EngineLost(_)) = error.downcast_ref() {
                (source.on_read_error)(lost);
            }
        })?;

        // Bring the previous backup up to the start of the new one now, to leave no gap between them. Once the new
        // manifest exists, no later leader will continue the previous backup.
        self.flush_changes(folder)?;

        let revision = manifest.meta.revision;
        let start = Point { index: manifest.index(), time_ms, revision, digest: manifest.meta.chain_digest };
        self.put(folder, Object::Full(start, chunk_count), &manifest.encode())?;
        source.metrics.mechi.backup_copied_ratio.set(1.0);

        let took = format!("{:.1?}", began.elapsed());
        tracing::info!(backup = folder, revision, bytes = manifest.bytes(), took, "the full copy is written");
        Ok(())
    }

    /// Writes an object of the full copy in `folder`.
    fn put(&self, folder: &str, object: Object, content: &[u8]) -> Result<()> {
        self.ensure_still_open(folder)?;
        let written_bytes = self.target.put(&object.path(folder), content)?;
        self.shared.source.metrics.mechi.backup_written_bytes_total.inc_by(written_bytes);
        Ok(())
    }

    /// Waits until the shipper has tried to bring all open backups up to now. Fails if `folder` is closed meanwhile.
    fn flush_changes(&self, folder: &str) -> Result<()> {
        self.shared.shipper.request_flush();
        while self.shared.shipper.is_flush_pending() {
            self.ensure_still_open(folder)?;
            self.shared.sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
