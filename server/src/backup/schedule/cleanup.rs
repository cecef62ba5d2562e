//! Removes the backups that are expired or unfinished, and writes the pending marks.
//!
//! A full target takes the marks only after the removals, so these come first. A target that forbids removals must get
//! the marks too, so they are written even if a removal has failed.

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

    /// Removes the parts of full copies that were given up, even the newest: they may be all that fills the target.
    fn remove_unfinished(&self) -> Result<()> {
        let is_abandoned = |backup: &&Backup| !self.shared.shipper.is_open(&backup.folder);
        let abandoned = Vec::from_iter(retention::unfinished(&self.survey.backups).filter(is_abandoned));
        if abandoned.is_empty() {
            return Ok(());
        }

        // A majority confirms that no successor had begun one of them when they were listed.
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
