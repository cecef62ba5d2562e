//! The thread that directs the backups while its member leads.
//!
//! It works in rounds. Each round has three steps:
//!
//! 1. If there is no current backup, or if that has ended or grown too large, it continues the newest backup on the
//!    target or begins a new one (`begin`). Another thread, the *shipper*, then appends new entries to the backup for
//!    as long as the backup is *open*.
//! 2. It proves what is new in the current backup.
//! 3. It looks after the target: it combines small objects and rereads older backups (`maintain`), and removes those
//!    that have expired (`cleanup`).
//!
//! The thread records damage and forks of the cluster's history in *marks*, which are empty objects in a backup's
//! folder. The rest of its state lives in a `Leadership`, and is dropped when the term ends. The next leader starts
//! from the content of the target.
//!
//! Invariant: the last proven backup keeps getting changes until a newer one is proven. So a new backup that turns out
//! to be damaged leaves no gap.

mod begin;
mod cleanup;
mod maintain;

use super::chain::{Backup, DamageLocation};
use super::combine::Combiner;
use super::damage_verdict::{Retrials, Suspicions};
use super::layout::{Cluster, Object, Point, base_name};
use super::limits::{CHANGES_OBJECTS_MAX, CHANGES_TOTAL_BYTES_MIN, DAMAGE_PAUSE_MAX, RETRY_PAUSE_MAX};
use super::listing::Survey;
use super::proof::Proof;
use super::recheck::Recheck;
use super::replay::Budget;
use super::target::Target;
use super::{Damage, POLL_INTERVAL, Shared, catch_panic, coverage, now_ms};
use anyhow::{Result, ensure};
use mechi_core::types::Index;
use std::time::{Duration, Instant};

/// The rereading of the current backup's proven objects is spread over this many rounds.
const RECHECK_ROUNDS: u64 = 60;

/// Runs until the member stops.
pub(super) fn run(shared: &Shared) {
    let config = &shared.source.setup.config;
    let target = shared.source.setup.target.paced(config.bytes_per_second);

    // Test the target now, so that the operator sees a misconfiguration before this member becomes the leader.
    if let Err(error) = catch_panic(|| target.list("")) {
        shared.report(&error, "the target of backups cannot be read");
    }

    while shared.sleep(POLL_INTERVAL) {
        let Some(term) = shared.leader_term() else { continue };
        let Some(cluster) = own_cluster(shared) else { continue };
        Leadership::new(shared, target.clone(), term, cluster).run();

        // Reset the gauges that only the leader keeps up to date.
        shared.source.metrics.mechi.backup_gap_revisions.set(0);
        shared.source.metrics.mechi.backup_forked.set(0);
    }
}

/// Identifies the cluster's folder on the target. Returns `None` until some member has published its client URLs,
/// because the cluster's identity is incomplete before then.
fn own_cluster(shared: &Shared) -> Option<Cluster> {
    let state = shared.source.state.upgrade()?;
    let state = state.read();

    let is_founded = state.members.values().any(|member| !member.client_ur_ls.is_empty());
    if !is_founded {
        return None;
    }
    Some(Cluster { id: state.cluster_id, founding: state.founding, key: shared.source.setup.target.key_id() })
}

/// The work of one term.
struct Leadership<'a> {
    shared: &'a Shared,
    target: Target,
    term: u64,
    cluster: Cluster,
    /// The latest listing of the backups, and the marks that are not yet written.
    survey: Survey,

    /// Whether this leader has tried to continue the newest backup, which it does only at the start of its term.
    has_tried_resume: bool,
    current: Option<Current>,
    /// The folder of the last backup that this leader has proven.
    last_proven: Option<String>,
    /// The number of backups in a row that were damaged.
    damaged_in_a_row: u32,
    /// Unconfirmed damage in the current backup.
    suspicions: Suspicions,

    /// How far the rereading of all backups other than the current one has come.
    older_recheck: Recheck,
    /// Unconfirmed damage in those other backups.
    older_suspicions: Suspicions,
    /// Tracks new attempts to prove the backups that are marked as damaged.
    retrials: Retrials,
}

/// The newest backup.
#[derive(Default)]
struct Current {
    folder: String,
    /// `None` makes the next round read the whole backup.
    proof: Option<Proof>,
    /// The number of rounds in which it was proven.
    proven_rounds: u64,
    /// Whether the cleanup has run for this backup. Reset when an older backup's marks change, so that it runs again.
    is_cleaned_up: bool,
    /// Whether a new backup is due. Proofs of this backup continue until the new full copy is complete.
    is_outgrown: bool,
    recheck: Recheck,
    combiner: Combiner,
}

impl<'a> Leadership<'a> {
    fn new(shared: &'a Shared, target: Target, term: u64, cluster: Cluster) -> Self {
        Self {
            shared,
            target,
            term,
            cluster,
            survey: Survey::default(),
            has_tried_resume: false,
            current: None,
            last_proven: None,
            damaged_in_a_row: 0,
            suspicions: Suspicions::default(),
            older_recheck: Recheck::default(),
            older_suspicions: Suspicions::default(),
            retrials: Retrials::default(),
        }
    }

    /// Runs rounds until the term ends.
    fn run(mut self) {
        let mut failures_in_a_row = 0;

        while self.leads() {
            let downgraded_at = self.downgraded_at();
            let pause = match catch_panic(|| self.round()) {
                Ok(()) => {
                    failures_in_a_row = 0;
                    if self.needs_new_backup() { Duration::ZERO } else { self.shared.round_duration() }
                }
                Err(_) if !self.leads() => return,
                Err(error) => self.handle_error(&error, &mut failures_in_a_row),
            };
            self.wait(pause, downgraded_at);
        }
    }

    /// Reacts to the error of a round, and returns the pause before the next.
    fn handle_error(&mut self, error: &anyhow::Error, failures_in_a_row: &mut u32) -> Duration {
        let interval = self.shared.source.setup.config.interval;
        let round_duration = self.shared.round_duration();

        if error.is::<Damage>() {
            if !self.suspicions.confirms(error, round_duration) {
                self.shared.report(error, "the backup seems to be damaged, and will be read again");
                // The replayed state is unusable after an error. Drop it, so that the next round rereads the whole
                // backup.
                if let Some(current) = &mut self.current {
                    current.proof = None;
                }
                return round_duration;
            }

            if self.mark_damage(error) {
                self.abandon_current();
                self.shared.report(error, "the backup is damaged, so a new one begins");
                self.clean_up_after_failure();
                return backoff(interval, self.damaged_in_a_row).min(DAMAGE_PAUSE_MAX);
            }
        }

        self.shared.report(error, "a backup cannot be made or proven now");
        *failures_in_a_row += 1;
        // The target may be full. Clean up now, so that the next attempt has room.
        self.clean_up_after_failure();

        let pause = backoff(interval, *failures_in_a_row).min(RETRY_PAUSE_MAX);
        if self.current.is_some() { pause.min(round_duration) } else { pause }
    }

    /// Sleeps for `pause`. Wakes early if the term ends, if the shipper closes the current backup, or if a downgrade
    /// has raised [`Self::downgraded_at`] above the given value.
    fn wait(&self, pause: Duration, downgraded_at: Index) {
        let began = Instant::now();
        while began.elapsed() < pause {
            if !self.leads() || self.is_current_closed() || self.downgraded_at() > downgraded_at {
                return;
            }
            self.shared.sleep(POLL_INTERVAL.min(pause));
        }
    }

    /// Begins a backup if one is due, and proves the current one.
    fn round(&mut self) -> Result<()> {
        // If the target has no room for the next full copy, the proofs of the current backup must go on. So this error
        // is returned only at the end.
        let begin_result = self.replace_current_if_due();
        let Some(mut current) = self.current.take() else { return begin_result };

        self.survey.own_folders.insert(current.folder.clone());
        let proof_result = self.prove(&mut current);
        self.current = Some(current);
        proof_result.and(begin_result)
    }

    fn replace_current_if_due(&mut self) -> Result<()> {
        if !self.is_current_closed() && !self.needs_new_backup() {
            return Ok(());
        }

        match self.resume_or_begin() {
            Ok(folder) => {
                self.current = Some(Current { folder, ..Current::default() });
                Ok(())
            }
            Err(error) => {
                if self.is_current_closed() {
                    self.current = None;
                }
                Err(error)
            }
        }
    }

    /// Proves what is new in the current backup, maintains the target, and decides whether the next backup is due.
    fn prove(&mut self, current: &mut Current) -> Result<()> {
        let folder = &current.folder.clone();

        self.refresh(Some(folder))?;
        self.shared.catch_up()?;
        if self.mark_forks(folder)? {
            self.refresh(Some(folder))?;
        }
        if self.survey.has_two_writers(folder) {
            tracing::warn!(backup = folder, "a copy of the cluster writes to this backup, so a new one begins");
            self.close(folder);
            current.is_outgrown = true;
            return Ok(());
        }

        let backup = self.survey.get(folder).cloned().ok_or_else(|| Damage(format!("backup {folder} is gone")))?;
        backup.check()?;
        let point = self.advance_proof(current, &backup)?;

        // Now that this backup is proven, the one before it needs no more changes.
        self.shared.shipper.close_others(Some(folder));
        if current.proven_rounds == 0 {
            tracing::info!(backup = folder, revision = point.revision, "the backup is proven");
            self.last_proven = Some(folder.clone());
        } else {
            // Reset the backoff only from the second proof on: a target may damage every backup soon after that
            // backup's first proof.
            self.damaged_in_a_row = 0;
        }
        current.proven_rounds += 1;
        self.suspicions.clear();
        self.record_proof(&backup, point)?;

        self.maintain(current, &backup);
        // Let the member know which entries a restore no longer has to replay, because the full copy includes them.
        self.shared.source.tap.set_copied(backup.start.unwrap_or_default().index);
        current.is_outgrown = self.is_outgrown(&backup);
        Ok(())
    }

    /// Reads and replays the objects that the proof has not seen yet, and returns the point that it has reached.
    fn advance_proof(&self, current: &mut Current, backup: &Backup) -> Result<Point> {
        let after_read = || self.ensure_still_open(&backup.folder);

        if current.proof.as_ref().is_some_and(|proof| !proof.has_checked_full_copy(backup)) {
            current.proof = None;
        }
        let was_checking_only_sums = current.proof.as_ref().is_some_and(|proof| proof.replay.is_err());

        // A new proof reads every object. A continued proof reads only new objects, so reread some earlier ones too.
        if current.proof.is_none() {
            current.proof = Some(Proof::begin(&self.target, backup, &self.proof_budget(backup), &after_read)?);
        } else {
            current.recheck.run(&self.target, &[backup], RECHECK_ROUNDS, &after_read)?;
        }
        let proof = current.proof.as_mut().expect("a proof has begun");
        proof.advance(&self.target, backup, None, &after_read)?;

        if let Err(why) = &proof.replay
            && !was_checking_only_sums
        {
            tracing::warn!(backup = backup.folder, %why, "the proof checks only sums, and does not apply the changes");
        }
        self.publish_proven(proof.point);
        self.shared.source.metrics.mechi.backup_proof_replays.set(proof.replay.is_ok().into());
        Ok(proof.point)
    }

    /// What the proof of a backup may use.
    fn proof_budget(&self, backup: &Backup) -> Budget {
        Budget {
            folder: self.shared.scratch_folder(),
            // Leave room for the member's next snapshot, which is about as large as the full copy.
            spare_bytes: backup.full_bytes,
            memory_bytes: self.shared.source.setup.shares.backup_proof,
        }
    }

    /// Records a proof on the target, in place of the earlier ones.
    fn record_proof(&self, backup: &Backup, point: Point) -> Result<()> {
        if backup.proven >= Some(point) {
            return Ok(());
        }
        self.target.put(&Object::Proven(point).path(&backup.folder), &[])?;

        let earlier: Vec<_> = backup.proofs.iter().map(|proof| proof.path(&backup.folder)).collect();
        if let Err(error) = self.target.remove(&earlier) {
            // This is not a failure, since a target may forbid removals.
            tracing::debug!(error = format!("{error:#}"), "earlier proofs stay on the target");
        }
        Ok(())
    }

    /// Whether a new backup should follow this one.
    fn is_outgrown(&self, backup: &Backup) -> bool {
        let start = backup.start.unwrap_or_default();
        let age = Duration::from_millis((now_ms() - start.time_ms).unsigned_abs());

        let is_old = age.as_millis() >= self.shared.source.setup.config.full_interval.as_millis();
        // The older version of Mechi could not replay the entries from before a downgrade. It would continue this
        // backup, fail to prove it, and mark it as damaged.
        let predates_downgrade = start.index < self.downgraded_at();
        let has_many_objects = backup.changes.len() + backup.redundant.len() >= CHANGES_OBJECTS_MAX;
        let has_large_changes = backup.changes_bytes > backup.full_bytes.max(CHANGES_TOTAL_BYTES_MIN);

        is_old || predates_downgrade || has_many_objects || has_large_changes
    }

    /// Marks the object that a [`Damage`] names. Returns `false` if the damage should be disregarded.
    ///
    /// Damage is disregarded if the backup cannot be listed, or if a restore no longer needs the object, for example
    /// because a deposed leader has combined it with others.
    fn mark_damage(&mut self, error: &anyhow::Error) -> bool {
        let Some(DamageLocation { folder, object }) = error.downcast_ref() else { return true };
        let Ok(backup) = Backup::list(&self.target, folder) else { return false };
        if backup.flaw.is_none() && !backup.needs(*object) {
            return false;
        }

        self.survey.mark(folder, object.bad_mark());
        self.survey.mark(folder, Object::Damaged.name());
        true
    }

    /// Ends the current backup after a failed proof, and marks it for listings and for retention.
    fn abandon_current(&mut self) {
        let Some(Current { folder, .. }) = self.current.take() else { return };

        self.damaged_in_a_row += 1;
        self.shared.source.metrics.mechi.backup_damaged_total.inc();
        self.publish_proven(Point::default());

        self.close(&folder);
        self.survey.mark(&folder, Object::Damaged.name());
    }

    /// Stops appending changes to `folder`, and to every other backup except the last proven one.
    fn close(&mut self, folder: &str) {
        // `close_unproven` spares the last proven backup, so `folder` must lose that status first.
        if self.last_proven.as_deref() == Some(folder) {
            self.last_proven = None;
        }
        self.close_unproven();
    }

    /// Closes all backups but the last proven one.
    fn close_unproven(&self) {
        self.shared.shipper.close_others(self.last_proven.as_deref());
    }

    /// Lists the backups as [`Survey::refresh`] does, and reports what they cannot restore.
    fn refresh(&mut self, current: Option<&str>) -> Result<()> {
        let metrics = &self.shared.source.metrics.mechi;

        for backup in self.survey.refresh(&self.target, &self.cluster, current)? {
            // The flaws of the current backup, marked damage and forks are reported where they are found.
            let is_current = Some(backup.folder.as_str()) == current;
            if is_current || backup.is_marked || self.survey.has_two_writers(&backup.folder) {
                continue;
            }
            metrics.backup_damaged_total.inc();
            tracing::warn!(backup = backup.folder, flaw = backup.flaw, "an older backup is damaged");
        }

        let gaps = coverage::gaps(&self.survey.backups);
        let is_forked = !coverage::forked(&self.survey.backups).is_empty();
        metrics.backup_gap_revisions.set(gaps.iter().map(|gap| gap.last - gap.first + 1).sum());
        metrics.backup_forked.set(is_forked.into());
        Ok(())
    }

    /// Writes a mark into `folder` for each backup that belongs to a different history. Returns whether it found any
    /// new such backup.
    fn mark_forks(&mut self, folder: &str) -> Result<bool> {
        let others = self.survey.mark_forks(&self.shared.source.tap, folder);
        if others.is_empty() {
            return Ok(false);
        }

        for other in &others {
            tracing::warn!(
                backup = base_name(folder),
                other,
                "a backup has a history that this cluster never had: a copy of the cluster writes to the target, or \
                 old data directories were put back. A restore now needs --backup"
            );
        }
        self.survey.write_marks(&self.target)
    }

    /// Sets the metrics of the last proven state.
    fn publish_proven(&self, point: Point) {
        let metrics = &self.shared.source.metrics.mechi;
        metrics.backup_proven_timestamp_seconds.set(point.time_ms / 1000);
        metrics.backup_proven_revision.set(point.revision);
    }

    /// Whether this member still leads in this term.
    fn leads(&self) -> bool {
        self.shared.leader_term() == Some(self.term)
    }

    /// During a downgrade, the last entry that the older version cannot replay; else 0.
    fn downgraded_at(&self) -> Index {
        self.shared.source.state.upgrade().map_or(0, |state| state.read().downgraded_at)
    }

    /// Whether there is a current backup, and it gets no more changes.
    fn is_current_closed(&self) -> bool {
        self.current.as_ref().is_some_and(|current| !self.shared.shipper.is_open(&current.folder))
    }

    fn needs_new_backup(&self) -> bool {
        self.current.as_ref().is_none_or(|current| current.is_outgrown)
    }

    /// Fails if the term has ended or the shipper has closed the backup, so that long work on it stops early.
    fn ensure_still_open(&self, folder: &str) -> Result<()> {
        ensure!(self.leads() && self.shared.shipper.is_open(folder), "backup {folder} gets no more changes");
        Ok(())
    }
}

/// The pause after this many consecutive failures. It starts at `interval`, and doubles with each further failure.
fn backoff(interval: Duration, failures: u32) -> Duration {
    interval.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1)))
}
