//! Removes expired and unfinished backups, and writes the pending marks (empty objects that record the leader's
//! findings about a backup).
//!
//! The removals come first, because on a full target they make room for the marks. The marks are written even if a
//! removal fails, because a target may forbid removals altogether.

use super::Leadership;
use crate::backup::chain::Backup;
use crate::backup::retention::{self, Retention};
use crate::backup::{catch_panic, now_ms};
use anyhow::{Result, ensure};

impl Leadership<'_> {
    /// The cleanup after a proof.
    pub(super) fn clean_up(&mut self) -> Result<()> {
        let removed = self.remove_expired();
        let marked = self.survey.write_marks(&self.target).map(drop);
        removed.and(marked)
    }

    /// The cleanup after a round that has failed, perhaps because the target is full.
    pub(super) fn clean_up_after_failure(&mut self) {
        let cleaned_up = catch_panic(|| {
            let removed = self.remove_expired().and_then(|()| self.remove_unfinished());
            let marked = self.survey.write_marks(&self.target).map(drop);
            removed.and(marked)
        });

        // The round's failure has been reported, and this one most likely has the same cause.
        if let Err(error) = cleaned_up {
            tracing::debug!(error = format!("{error:#}"), "old backups cannot be removed or marked now");
        }
    }

    /// Removes the backups that no restore within the retention period needs.
    fn remove_expired(&mut self) -> Result<()> {
        self.refresh(None)?;

        let config = &self.shared.source.setup.config;
        let retention = Retention {
            period: config.retention,
            full_interval: config.full_interval,
            round: self.shared.round_duration(),
            now_ms: now_ms(),
            known_for: &|backup| self.survey.known_for(backup),
        };
        let expired = retention.expired(&self.survey.backups, self.last_proven.as_deref());
        if expired.is_empty() {
            return Ok(());
        }

        self.remove(&expired)?;
        self.refresh(None)
    }

    /// Removes the remains of abandoned full copies. This includes the newest backup, since such remains alone may have
    /// filled the target.
    fn remove_unfinished(&self) -> Result<()> {
        let is_abandoned = |backup: &&Backup| !self.shared.shipper.is_open(&backup.folder);
        let abandoned = Vec::from_iter(retention::unfinished(&self.survey.backups).filter(is_abandoned));
        if abandoned.is_empty() {
            return Ok(());
        }

        // An unfinished backup could be the work in progress of a newer leader. Catching up through a majority reveals
        // such a leader, and `remove` then refuses.
        self.shared.catch_up()?;
        self.remove(&abandoned)
    }

    fn remove(&self, backups: &[&Backup]) -> Result<()> {
        for Backup { folder, .. } in backups {
            ensure!(self.leads(), "this member no longer leads");
            Backup::remove(&self.target, folder)?;
            tracing::info!(backup = folder, "an old backup is removed");
        }
        Ok(())
    }
}
