//! The work after each proof: combining small objects, rereading older backups, and retrying the proofs of backups that
//! are marked as damaged. A proof and this work make up one *round*.
//!
//! The current backup can be restored without this work. So a failure here is reported, but leaves the proof valid.

use super::{Current, Leadership, RECHECK_ROUNDS};
use crate::backup::Damage;
use crate::backup::chain::Backup;
use crate::backup::layout::fork_mark;
use crate::backup::recheck::find_other_history;
use anyhow::Result;

/// The maximum number of rounds between two cleanups.
const CLEANUP_ROUNDS: u64 = 60;

/// The rereading of one older backup is spread over this many rounds.
const OLDER_RECHECK_ROUNDS: u64 = 3 * RECHECK_ROUNDS;

impl Leadership<'_> {
    /// Does one round's share of the work. `backup` is the listing of `current` that has just been proven.
    pub(super) fn maintain(&mut self, current: &mut Current, backup: &Backup) {
        let suspects_reread = self.older_suspicions.reread(&self.target, &self.survey.backups);
        let combined = current.combiner.run(&self.target, backup, &|| self.ensure_still_open(&backup.folder));
        let rechecked = self.recheck_older(current);

        match combined {
            Ok(bytes) => self.shared.source.metrics.mechi.backup_written_bytes_total.inc_by(bytes),
            // Discard the proof's progress, so that the next proof rereads the whole backup and finds the damage.
            Err(error) if error.is::<Damage>() => current.proof = None,
            Err(error) => self.report_if_leading(&error, "small objects of the backup cannot be combined now"),
        }
        if let Err(error) = rechecked {
            self.handle_older_error(current, &error);
        }
        if let Err(error) = suspects_reread {
            self.handle_older_error(current, &error);
        }

        if let Err(error) = self.retry_marked(current) {
            self.report_if_leading(&error, "a backup that is marked as damaged keeps its marks");
        }

        if !current.is_cleaned_up || current.proven_rounds.is_multiple_of(CLEANUP_ROUNDS) {
            if let Err(error) = self.clean_up() {
                self.report_if_leading(&error, "old backups cannot be removed or marked now");
            }
            current.is_cleaned_up = true;
        }
    }

    /// Rereads the next objects of the older backups. On moving to another backup, also checks whether two copies of
    /// the cluster have written to it.
    fn recheck_older(&mut self, current: &mut Current) -> Result<()> {
        let is_older = |backup: &&Backup| backup.is_restorable && backup.folder != current.folder;
        let older: Vec<&Backup> = self.survey.backups.iter().filter(is_older).collect();

        // The callback borrows `self`, so move `older_recheck` out of `self` during the call.
        let mut recheck = std::mem::take(&mut self.older_recheck);
        let read = recheck.run(&self.target, &older, OLDER_RECHECK_ROUNDS, &|| self.ensure_still_open(&current.folder));
        let started = recheck.take_started_folder().and_then(|folder| self.survey.get(&folder).cloned());
        self.older_recheck = recheck;
        read?;

        let Some(backup) = started else { return Ok(()) };
        if let Some(object) = find_other_history(&self.target, &backup)? {
            tracing::warn!(backup = backup.folder, "two copies of the cluster have written to an older backup");
            self.survey.mark(&backup.folder, fork_mark(backup.name()));
            self.survey.mark(&backup.folder, object.bad_mark());
            current.is_cleaned_up = false;
        }
        Ok(())
    }

    /// Reports a failed read of an older backup, and marks damage that is confirmed.
    fn handle_older_error(&mut self, current: &mut Current, error: &anyhow::Error) {
        if !error.is::<Damage>() {
            self.report_if_leading(error, "an older backup cannot be read now");
            return;
        }
        if !self.older_suspicions.confirms(error, self.shared.round_duration()) {
            self.report_if_leading(error, "an older backup seems to be damaged, and will be read again");
            return;
        }

        if self.mark_damage(error) {
            self.shared.source.metrics.mechi.backup_damaged_total.inc();
            self.report_if_leading(error, "an older backup is damaged");
        }
        current.is_cleaned_up = false;
    }

    /// Proves a marked backup whose objects seem to be intact after all, and removes its marks.
    fn retry_marked(&mut self, current: &mut Current) -> Result<()> {
        let Some(retrial) = self.retrials.next(&self.target, &self.survey.backups)? else { return Ok(()) };

        // The member has memory for only one replay, so drop the replay of the current backup.
        current.proof = None;
        let budget = self.proof_budget(&retrial.marked);
        retrial.prove_and_unmark(&self.target, &budget, &|| self.ensure_still_open(&current.folder))?;

        let folder = &retrial.marked.folder;
        tracing::info!(backup = folder, "a backup that was marked as damaged is proven, and loses its marks");
        self.survey.drop_damage_marks(folder);
        current.is_cleaned_up = false;
        Ok(())
    }

    /// Reports a failure, unless the end of the leadership may have caused it.
    fn report_if_leading(&self, error: &anyhow::Error, what: &str) {
        if self.leads() {
            self.shared.report(error, what);
        }
    }
}
