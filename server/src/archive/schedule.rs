//! The thread that decides, while its member leads: it continues or begins a backup, proves it, and removes old ones.

use super::backup::{Backup, Damaged};
use super::combine::Combiner;
use super::layout::{BAD, Cluster, FORK, Object, Point, base_name};
use super::limits::{CHANGES_OBJECTS_MAX, CHANGES_TOTAL_BYTES_MIN, DAMAGE_PAUSE_MAX, RETRY_PAUSE_MAX};
use super::proof::Proof;
use super::recheck::{Recheck, other_history};
use super::replay::Room;
use super::retention::{self, Retention};
use super::survey::Survey;
use super::target::Target;
use super::verdict::{self, Retrials, Suspicions};
use super::{Damage, LOOK, PROOF_SHARE, Shared, coverage, guarded, now_ms};
use crate::storage::recovery::SNAP_DIR;
use anyhow::{Context, Result, ensure};
use mechi_core::disk;
use mechi_core::snapshot::{self, chunk};
use mechi_core::types::Index;
use std::time::{Duration, Instant};

/// Old backups are looked at after so many proofs.
const RETENTION_PROOFS: u64 = 60;

/// The current backup is read again in so many proofs, and one older backup in three times as many.
const RECHECK_PROOFS: u64 = 60;

/// Runs until the member stops.
pub(super) fn run(shared: &Shared) {
    let config = &shared.source.setup.config;
    let target = shared.source.setup.target.paced(config.bytes_per_second);
    // An operator learns of a wrong target before this member leads.
    if let Err(error) = guarded(|| target.list("")) {
        shared.report(&error, "the target of backups cannot be read");
    }
    while shared.sleep(LOOK) {
        let Some((term, cluster)) = shared.term().and_then(|term| Some((term, cluster(shared)?))) else { continue };
        Leadership::new(shared, target.clone(), term, cluster).run();
        // The next leader reports these.
        shared.source.metrics.mechi.backup_gap_revisions.set(0);
        shared.source.metrics.mechi.backup_forked.set(0);
    }
}

/// The folder of this member's cluster; `None` until a member has published its URLs, which completes its identity.
fn cluster(shared: &Shared) -> Option<Cluster> {
    let state = shared.source.state.upgrade()?;
    let (state, key) = (state.read(), shared.source.setup.target.key_id());
    let is_founded = state.members.values().any(|member| !member.client_ur_ls.is_empty());
    is_founded.then(|| Cluster { id: state.cluster_id, founding: state.founding, key })
}

/// The work of one term.
struct Leadership<'a> {
    shared: &'a Shared,
    target: Target,
    term: u64,
    cluster: Cluster,
    /// Whether it has tried to continue the newest backup.
    has_looked: bool,
    current: Option<Current>,
    /// The folder of the last backup that it has proven.
    proven: Option<String>,
    /// The number of backups in a row that were damaged.
    damages: u32,
    survey: Survey,
    /// The position in the other backups, which are older unless a copy of the cluster has written them.
    older: Recheck,
    /// Damage that was seen once in the current backup, and in older ones.
    suspicions: Suspicions,
    older_suspicions: Suspicions,
    retrials: Retrials,
}

/// The newest backup.
#[derive(Default)]
struct Current {
    folder: String,
    proof: Option<Proof>,
    rounds: u64,
    /// Whether old backups have been looked at.
    is_tidy: bool,
    /// Whether the next backup is due. Until that has its full copy, this one is proven as before.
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
            has_looked: false,
            current: None,
            proven: None,
            damages: 0,
            survey: Survey::default(),
            older: Recheck::default(),
            suspicions: Suspicions::default(),
            older_suspicions: Suspicions::default(),
            retrials: Retrials::default(),
        }
    }

    fn run(mut self) {
        let interval = self.shared.source.setup.config.interval;
        let round = self.shared.round();
        let mut failures = 0;

        while self.leads() {
            let downgraded_at = self.downgraded_at();
            let pause = match guarded(|| self.round()) {
                Ok(()) => {
                    failures = 0;
                    if self.needs_new_backup() { Duration::ZERO } else { round }
                }
                Err(_) if !self.leads() => return,
                Err(error) if error.is::<Damage>() && !self.suspicions.confirms(&error, round) => {
                    self.shared.report(&error, "the backup seems to be damaged, and will be read again");
                    // A replay is of no use after an error, and a new proof reads everything.
                    if let Some(current) = &mut self.current {
                        current.proof = None;
                    }
                    round
                }
                Err(error) if error.is::<Damage>() && self.mark_damage(&error) => {
                    self.give_up();
                    self.shared.report(&error, "the backup is damaged, so a new one begins");
                    self.tidy_after_failure();
                    backoff(interval, self.damages).min(DAMAGE_PAUSE_MAX)
                }
                Err(error) => {
                    self.shared.report(&error, "a backup cannot be made or proven now");
                    failures += 1;
                    // A full target takes the next backup only after this.
                    self.tidy_after_failure();
                    let pause = backoff(interval, failures).min(RETRY_PAUSE_MAX);
                    if self.current.is_some() { pause.min(round) } else { pause }
                }
            };
            let began = Instant::now();
            while began.elapsed() < pause && self.leads() && !self.has_gap() && self.downgraded_at() <= downgraded_at {
                self.shared.sleep(LOOK.min(pause));
            }
        }
    }

    /// Marks the object that an error names. Returns false if a restore does not need it any more, as after a deposed
    /// leader has combined it with others.
    fn mark_damage(&mut self, error: &anyhow::Error) -> bool {
        let Some(Damaged { folder, object }) = error.downcast_ref() else { return true };
        let is_needed = |backup: Backup| backup.flaw.is_some() || backup.needed().any(|(it, _)| it == object);
        if !Backup::list(&self.target, folder).is_ok_and(is_needed) {
            return false;
        }
        self.survey.mark(folder, format!("{BAD}{}", object.name()));
        self.survey.mark(folder, Object::Damaged.name());
        true
    }

    /// Ends the current backup after a failed proof, and marks it for listings and for retention.
    fn give_up(&mut self) {
        let Some(Current { folder, .. }) = self.current.take() else { return };
        self.damages += 1;
        self.shared.source.metrics.mechi.backup_damaged_total.inc();
        self.show_proven(Point::default());
        self.close(&folder);
        self.survey.mark(&folder, Object::Damaged.name());
    }

    /// Writes no more changes to a backup.
    fn close(&mut self, folder: &str) {
        self.proven.take_if(|proven| proven == folder);
        self.shared.shipper.close_others(self.proven.as_deref());
    }

    /// Lists the backups, as [`Survey::refresh`] does, and shows what they cannot restore.
    fn refresh(&mut self, current: Option<&str>) -> Result<()> {
        let metrics = &self.shared.source.metrics.mechi;
        let flawed = self.survey.refresh(&self.target, &self.cluster, current)?;
        let is_news = |it: &&Backup| Some(&*it.folder) != current && !self.survey.is_shared(&it.folder);
        for Backup { folder, flaw, .. } in flawed.iter().filter(is_news).filter(|it| !it.is_marked) {
            metrics.backup_damaged_total.inc();
            tracing::warn!(backup = folder, flaw, "an older backup is damaged");
        }
        let gaps = coverage::gaps(&self.survey.backups);
        metrics.backup_gap_revisions.set(gaps.iter().map(|gap| gap.last - gap.first + 1).sum());
        metrics.backup_forked.set((!coverage::forked(&self.survey.backups).is_empty()).into());
        Ok(())
    }

    /// Marks the backups of other histories in `folder`; returns whether there are new ones.
    fn mark_forks(&mut self, folder: &str) -> Result<bool> {
        let others = self.survey.mark_forks(&self.shared.source.tap, folder);
        for other in &others {
            tracing::warn!(
                backup = base_name(folder),
                other,
                "a backup has a history that this cluster never had: a copy of the cluster writes to the target, or \
                 old data directories were put back. A restore now needs --backup"
            );
        }
        match others.is_empty() {
            true => Ok(false),
            false => self.survey.write_marks(&self.target),
        }
    }

    fn leads(&self) -> bool {
        self.shared.term() == Some(self.term)
    }

    /// During a downgrade, the last entry that the older version cannot replay; else 0.
    fn downgraded_at(&self) -> Index {
        self.shared.source.state.upgrade().map_or(0, |state| state.read().downgraded_at)
    }

    fn has_gap(&self) -> bool {
        self.current.as_ref().is_some_and(|current| !self.shared.shipper.is_open(&current.folder))
    }

    /// Fails if work on this backup is in vain.
    fn goes_on(&self, folder: &str) -> Result<()> {
        ensure!(self.leads() && self.shared.shipper.is_open(folder), "backup {folder} gets no more changes");
        Ok(())
    }

    fn needs_new_backup(&self) -> bool {
        self.current.as_ref().is_none_or(|current| current.is_outgrown)
    }

    fn round(&mut self) -> Result<()> {
        let mut begun = Ok(());
        if self.has_gap() || self.needs_new_backup() {
            begun = self.resume_or_begin().map(|folder| self.current = Some(Current { folder, ..Current::default() }));
        }
        if begun.is_err() && self.has_gap() {
            self.current = None;
        }

        // If the target has no room for the next full copy, the proofs of the current backup must go on.
        let Some(mut current) = self.current.take() else { return begun };
        self.survey.written.insert(current.folder.clone());
        let proven = self.prove(&mut current).map(|is_outgrown| current.is_outgrown = is_outgrown);
        self.current = Some(current);
        proven.and(begun)
    }

    fn resume_or_begin(&mut self) -> Result<String> {
        if !self.has_looked {
            self.refuse_plaintext()?;
            let resumed = self.resume()?;
            self.has_looked = true;
            if let Some(folder) = resumed {
                return Ok(folder);
            }
        }
        self.shared.shipper.close_others(self.proven.as_deref());
        let folder = self.cluster.next_folder(&self.target, self.shared.source.member)?;
        let listed = self.refresh(None);
        let time_ms = now_ms();
        self.shared.catch_up()?;
        // A backup that cannot be listed keeps the new one from being proven, but not from being written.
        if listed.is_ok() {
            self.mark_forks(&folder)?;
        }
        // The changes begin before the snapshot, which may take longer than the tap reaches back.
        let before = Point { time_ms, ..self.shared.source.tap.newest() };
        self.shared.shipper.open(&folder, before);
        if let Err(error) = self.copy(&folder, before.index) {
            self.shared.shipper.close_others(self.proven.as_deref());
            // Retention removes what is left.
            let _ = Backup::remove(&self.target, &folder);
            return Err(error);
        }
        Ok(folder)
    }

    /// Fails if this member has no key, and the cluster's newest backup is encrypted.
    fn refuse_plaintext(&self) -> Result<()> {
        if self.cluster.key.is_some() {
            return Ok(());
        }
        let reach = |cluster: &Cluster| -> Result<_> {
            Ok(coverage::list(&self.target, cluster, |_| true)?.iter().map(|backup| backup.newest.index).max())
        };
        for other in Cluster::all(&self.target)?.iter().filter(|it| it.is_same(&self.cluster) && it.key.is_some()) {
            ensure!(
                reach(other)? < reach(&self.cluster)?.or(Some(0)),
                "the backups in {other} are encrypted, and this member has no --backup-key-file: restart it with the \
                 key. Backups without a key need a --backup-to of their own"
            );
        }
        Ok(())
    }

    /// Opens the newest backup, if it is whole, of this member's history, and the tap has all that it lacks.
    fn resume(&self) -> Result<Option<String>> {
        let tap = &self.shared.source.tap;
        for folder in self.cluster.folders(&self.target)?.into_iter().rev() {
            let backup = Backup::list(&self.target, &folder)?;
            if backup.start.is_none() {
                continue;
            }
            self.shared.catch_up()?;
            if backup.flaw.is_some() || tap.contradicts(backup.end) || !tap.continues(backup.end.index) {
                return Ok(None);
            }
            tracing::info!(backup = folder, revision = backup.end.revision, "this member continues the backup");
            self.shared.shipper.open(&folder, backup.end);
            backup.proven.inspect(|point| self.show_proven(*point));
            return Ok(Some(folder));
        }
        Ok(None)
    }

    /// Makes a snapshot that has the entry `index`, and copies it.
    fn copy(&self, folder: &str, index: Index) -> Result<()> {
        let (source, began) = (&self.shared.source, Instant::now());
        tracing::info!(backup = folder, "a new backup begins with a full copy");
        source.keeper.snapshot();
        let time_ms = now_ms();
        let newest = snapshot::list(&source.disk, SNAP_DIR)?.0.pop().filter(|manifest| manifest.index() >= index);
        let manifest = newest.context("this member cannot make a snapshot: see its log")?;
        let (_held, chunks) = (source.pins.hold(&manifest), manifest.chunks.len() as u64);
        let put = |object: Object, raw: &[u8]| -> Result<()> {
            self.goes_on(folder)?;
            source.metrics.mechi.backup_written_bytes_total.inc_by(self.target.put(&object.path(folder), raw)?);
            Ok(())
        };
        for (chunk, position) in manifest.chunks.iter().zip(0..) {
            let path = disk::join(SNAP_DIR, &chunk.name());
            let read = || -> Result<Vec<u8>> {
                let bytes = disk::read(&source.disk, &path)?;
                chunk::check(chunk, &bytes, &path)?;
                Ok(bytes)
            };
            put(Object::Chunk(position), &read().inspect_err(|_| source.keeper.repair(&chunk.name()))?)?;
            source.metrics.mechi.backup_copied_ratio.set(position as f64 / chunks as f64);
        }
        // The older backup must reach this one's beginning, since no later leader continues it.
        self.shared.shipper.urge();
        while self.shared.shipper.is_urged() {
            self.goes_on(folder)?;
            self.shared.sleep(LOOK);
        }
        let (revision, digest) = (manifest.meta.revision, manifest.meta.chain_digest);
        put(Object::Full(Point { index: manifest.index(), time_ms, revision, digest }, chunks), &manifest.encode())?;
        source.metrics.mechi.backup_copied_ratio.set(1.0);
        let took = format!("{:.1?}", began.elapsed());
        tracing::info!(backup = folder, revision, bytes = manifest.bytes(), took, "the full copy is written");
        Ok(())
    }

    /// Proves what is new in a backup; returns whether the next backup is due.
    fn prove(&mut self, current: &mut Current) -> Result<bool> {
        let (source, folder) = (&self.shared.source, &current.folder.clone());
        self.refresh(Some(folder))?;
        self.shared.catch_up()?;
        if self.mark_forks(folder)? {
            self.refresh(Some(folder))?;
        }
        if self.survey.is_shared(folder) {
            tracing::warn!(backup = folder, "a copy of the cluster writes to this backup, so a new one begins");
            self.close(folder);
            return Ok(true);
        }
        let backup = self.survey.get(folder).cloned().ok_or_else(|| Damage(format!("backup {folder} is gone")))?;
        backup.check()?;
        let room = self.room(&backup);
        let step = || self.goes_on(folder);
        current.proof.take_if(|proof| !proof.has_full(&backup));
        let was_replayed = current.proof.as_ref().is_none_or(|proof| proof.replay.is_ok());
        let proof = match &mut current.proof {
            Some(proof) => {
                current.recheck.run(&self.target, &[&backup], RECHECK_PROOFS, &step)?;
                proof
            }
            none => none.insert(Proof::begin(&self.target, &backup, &room, &step)?),
        };
        proof.advance(&self.target, &backup, None, &step)?;
        if let (Err(why), true) = (&proof.replay, was_replayed) {
            tracing::warn!(backup = folder, %why, "the proof checks only sums, and does not apply the changes");
        }
        let point = proof.point;
        self.show_proven(point);
        source.metrics.mechi.backup_proof_replays.set(proof.replay.is_ok().into());
        self.shared.shipper.close_others(Some(folder));
        if current.rounds == 0 {
            tracing::info!(backup = folder, revision = point.revision, "the backup is proven");
            self.proven = Some(folder.clone());
        } else {
            self.damages = 0;
        }
        current.rounds += 1;
        self.suspicions.clear();
        self.note(&backup, point)?;
        self.maintain(current, &backup);
        let start = backup.start.unwrap_or_default();
        source.tap.set_copied(start.index);
        Ok(u128::from((now_ms() - start.time_ms).unsigned_abs()) >= source.setup.config.full_interval.as_millis()
            // The older version would continue this backup, fail to prove it, and mark it as damaged.
            || start.index < self.downgraded_at()
            || backup.changes.len() + backup.spare.len() >= CHANGES_OBJECTS_MAX
            || backup.changes_bytes > backup.full_bytes.max(CHANGES_TOTAL_BYTES_MIN))
    }

    /// What the proof of a backup may use.
    fn room(&self, backup: &Backup) -> Room {
        Room {
            folder: self.shared.scratch_folder(),
            // The member needs as much for its next snapshot.
            spare_bytes: backup.full_bytes,
            memory_bytes: self.shared.source.setup.memory_limit / PROOF_SHARE,
        }
    }

    /// The work after a proof. Its failures leave the proof valid.
    fn maintain(&mut self, current: &mut Current, backup: &Backup) {
        let (shared, mut recheck) = (self.shared, std::mem::take(&mut self.older));
        let reread = self.older_suspicions.reread(&self.target, &self.survey.backups);
        let (metrics, step) = (&shared.source.metrics.mechi, || self.goes_on(&backup.folder));
        let combined = current.combiner.run(&self.target, backup, &step);
        let older: Vec<_> =
            self.survey.backups.iter().filter(|it| it.is_restorable && it.folder != backup.folder).collect();
        let checked = recheck.run(&self.target, &older, 3 * RECHECK_PROOFS, &step);
        let begun = recheck.take_begun().and_then(|folder| self.survey.get(&folder).cloned());
        self.older = recheck;
        let checked = checked.and_then(|()| begun.map_or(Ok(false), |older| self.mark_if_shared(&older)));
        match combined {
            Ok(bytes) => metrics.backup_written_bytes_total.inc_by(bytes),
            // The next proof reads everything, and so finds the damage.
            Err(error) if error.is::<Damage>() => current.proof = None,
            Err(error) => self.report(&error, "small objects of the backup cannot be combined now"),
        }
        match checked {
            Ok(has_marked) => current.is_tidy &= !has_marked,
            Err(error) => self.judge_older(current, &error),
        }
        if let Err(error) = reread {
            self.judge_older(current, &error);
        }
        if let Err(error) = self.retry_marked(current) {
            self.report(&error, "a backup that is marked as damaged keeps its marks");
        }
        if !current.is_tidy || current.rounds.is_multiple_of(RETENTION_PROOFS) {
            let tidied = self.tidy();
            current.is_tidy = true;
            tidied.unwrap_or_else(|error| self.report(&error, "old backups cannot be removed or marked now"));
        }
    }

    /// Reports a failed read of an older backup, and marks damage that is confirmed.
    fn judge_older(&mut self, current: &mut Current, error: &anyhow::Error) {
        if !error.is::<Damage>() {
            return self.report(error, "an older backup cannot be read now");
        }
        if !self.older_suspicions.confirms(error, self.shared.round()) {
            return self.report(error, "an older backup seems to be damaged, and will be read again");
        }

        if self.mark_damage(error) {
            self.shared.source.metrics.mechi.backup_damaged_total.inc();
            self.report(error, "an older backup is damaged");
        }
        current.is_tidy = false;
    }

    /// Proves a marked backup whose objects seem to be intact after all, and removes its marks.
    fn retry_marked(&mut self, current: &mut Current) -> Result<()> {
        let Some((marked, unmarked)) = self.retrials.next(&self.target, &self.survey.backups)? else { return Ok(()) };

        // The member has memory for one replay only.
        current.proof = None;
        verdict::acquit(&self.target, &marked, &unmarked, &self.room(&marked), &|| self.goes_on(&current.folder))?;

        tracing::info!(backup = marked.folder, "a backup that was marked as damaged is proven, and loses its marks");
        self.survey.unmark(&marked.folder);
        current.is_tidy = false;
        Ok(())
    }

    /// Marks an older backup whose objects contradict each other; returns whether it has.
    fn mark_if_shared(&mut self, backup: &Backup) -> Result<bool> {
        let Some(object) = other_history(&self.target, backup)? else { return Ok(false) };
        tracing::warn!(backup = backup.folder, "two copies of the cluster have written to an older backup");
        self.survey.mark(&backup.folder, format!("{FORK}{}", backup.name()));
        self.survey.mark(&backup.folder, format!("{BAD}{}", object.name()));
        Ok(true)
    }

    /// Reports a failure, unless the end of the leadership has caused it.
    fn report(&self, error: &anyhow::Error, what: &str) {
        if self.leads() {
            self.shared.report(error, what);
        }
    }

    fn show_proven(&self, point: Point) {
        let metrics = &self.shared.source.metrics.mechi;
        metrics.backup_proven_timestamp_seconds.set(point.time_ms / 1000);
        metrics.backup_proven_revision.set(point.revision);
    }

    /// Records a proof on the target, in place of the earlier ones.
    fn note(&self, backup: &Backup, point: Point) -> Result<()> {
        if backup.proven >= Some(point) {
            return Ok(());
        }
        self.target.put(&Object::Proven(point).path(&backup.folder), &[])?;
        let earlier: Vec<_> = backup.proofs.iter().map(|proof| proof.path(&backup.folder)).collect();
        if let Err(error) = self.target.remove(&earlier) {
            // A target may forbid removals.
            tracing::debug!(error = format!("{error:#}"), "earlier proofs stay on the target");
        }
        Ok(())
    }

    /// Removes the backups that are unfinished or that no moment of the retention needs, and writes the marks.
    fn tidy(&mut self) -> Result<()> {
        // A full target takes the marks only after the removals, and one that forbids these must get them too.
        let removed = self.remove_expired();
        removed.and(self.survey.write_marks(&self.target).map(drop))
    }

    fn remove_expired(&mut self) -> Result<()> {
        self.refresh(None)?;

        let config = &self.shared.source.setup.config;
        let retention = Retention {
            period: config.retention,
            full_interval: config.full_interval,
            round: self.shared.round(),
            now_ms: now_ms(),
            known_for: &|backup| self.survey.known_for(backup),
        };
        let expired = retention.expired(&self.survey.backups, self.proven.as_deref());
        self.remove(&expired)?;

        if expired.is_empty() { Ok(()) } else { self.refresh(None) }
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

    /// The failure has been reported, and most likely this one has the same cause.
    fn tidy_after_failure(&mut self) {
        let tidy = || {
            let removed = self.remove_expired().and_then(|()| self.remove_unfinished());
            removed.and(self.survey.write_marks(&self.target))
        };
        if let Err(error) = guarded(tidy) {
            tracing::debug!(error = format!("{error:#}"), "old backups cannot be removed or marked now");
        }
    }
}

/// The pause after so many failures in a row.
fn backoff(interval: Duration, failures: u32) -> Duration {
    interval.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1)))
}
