//! The thread that decides, while its member leads: it continues or begins a backup, proves it, and removes old ones.

use super::layout::{Backup, Cluster, Object, Point};
use super::limits::{CHANGES_OBJECTS_MAX, CHANGES_TOTAL_BYTES_MIN, DAMAGE_PAUSE_MAX, RETRY_PAUSE_MAX};
use super::proof::Proof;
use super::replay::Room;
use super::target::Target;
use super::{Damage, LOOK, PROOF_SHARE, Shared, guarded, now_ms};
use crate::storage::recovery::SNAP_DIR;
use anyhow::{Context, Result, ensure};
use mechi_core::disk;
use mechi_core::snapshot::{self, chunk};
use mechi_core::types::Index;
use std::time::{Duration, Instant};

/// New changes are proven after so many intervals.
const PROOF_INTERVALS: u32 = 12;

/// Old backups are looked at after so many proofs.
const RETENTION_PROOFS: u64 = 60;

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
        let target = target.clone();
        Leadership { shared, target, term, cluster, has_looked: false, current: None, proven: None, damages: 0 }.run();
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
}

/// The newest backup.
struct Current {
    folder: String,
    proof: Option<Proof>,
    rounds: u64,
}

impl Leadership<'_> {
    fn run(mut self) {
        let (interval, mut failures) = (self.shared.source.setup.config.interval, 0);
        while self.leads() {
            let pause = match guarded(|| self.round()) {
                Ok(()) => {
                    failures = 0;
                    if self.current.is_some() { interval * PROOF_INTERVALS } else { Duration::ZERO }
                }
                Err(_) if !self.leads() => return,
                Err(error) if error.is::<Damage>() => {
                    self.give_up();
                    self.shared.report(&error, "the backup is damaged, so a new one begins");
                    backoff(interval, self.damages).min(DAMAGE_PAUSE_MAX)
                }
                Err(error) => {
                    self.shared.report(&error, "a backup cannot be made or proven now");
                    failures += 1;
                    backoff(interval, failures).min(RETRY_PAUSE_MAX)
                }
            };
            let began = Instant::now();
            while began.elapsed() < pause && self.leads() && !self.has_gap() {
                self.shared.sleep(LOOK.min(pause));
            }
        }
    }

    /// Ends the current backup after a failed proof, and marks it for listings and for retention.
    fn give_up(&mut self) {
        let Some(Current { folder, .. }) = self.current.take() else { return };
        self.damages += 1;
        self.shared.source.metrics.mechi.backup_damaged_total.inc();
        self.proven.take_if(|proven| *proven == folder);
        self.shared.shipper.close_others(self.proven.as_deref());
        if let Err(error) = self.target.put(&Object::Damaged.path(&folder), &[]) {
            self.shared.report(&error, "a damaged backup cannot be marked");
        }
    }

    fn leads(&self) -> bool {
        self.shared.term() == Some(self.term)
    }

    fn has_gap(&self) -> bool {
        self.current.as_ref().is_some_and(|current| !self.shared.shipper.is_open(&current.folder))
    }

    /// Fails if work on this backup is in vain.
    fn goes_on(&self, folder: &str) -> Result<()> {
        ensure!(self.leads() && self.shared.shipper.is_open(folder), "backup {folder} gets no more changes");
        Ok(())
    }

    fn round(&mut self) -> Result<()> {
        if self.has_gap() {
            self.current = None;
        }
        let mut current = match self.current.take() {
            Some(current) => current,
            None => Current { folder: self.resume_or_begin()?, proof: None, rounds: 0 },
        };
        let is_outgrown = self.prove(&mut current);
        self.current = Some(current).filter(|_| !matches!(is_outgrown, Ok(true)));
        is_outgrown.map(drop)
    }

    fn resume_or_begin(&mut self) -> Result<String> {
        if !self.has_looked {
            let resumed = self.resume()?;
            self.has_looked = true;
            if let Some(folder) = resumed {
                return Ok(folder);
            }
        }
        self.shared.shipper.close_others(self.proven.as_deref());
        let folder = self.cluster.next_folder(&self.target, self.shared.source.member)?;
        let time_ms = now_ms();
        self.shared.catch_up()?;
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
        let (source, folder) = (&self.shared.source, &current.folder);
        let backup = Backup::list(&self.target, folder)?;
        backup.check()?;
        let room = Room {
            folder: source.disk.root().join("member"),
            // The member needs as much for its next snapshot.
            spare_bytes: backup.full_bytes,
            memory_bytes: source.setup.memory_limit / PROOF_SHARE,
        };
        let step = |_| self.goes_on(folder);
        let was_replayed = current.proof.as_ref().is_none_or(|proof| proof.replay.is_ok());
        let proof = match &mut current.proof {
            Some(proof) => proof,
            none => none.insert(Proof::begin(&self.target, &backup, &room, &step)?),
        };
        proof.advance(&self.target, &backup, None, &step)?;
        if let (Err(why), true) = (&proof.replay, was_replayed) {
            tracing::warn!(backup = folder, %why, "the proof checks only sums, and does not apply the changes");
        }
        let point = proof.point;
        self.shared.catch_up()?;
        ensure!(!source.tap.contradicts(point), Damage(format!("a copy of this cluster writes to backup {folder}")));

        self.show_proven(point);
        source.metrics.mechi.backup_proof_replays.set(proof.replay.is_ok().into());
        self.shared.shipper.close_others(Some(folder));
        if current.rounds == 0 {
            tracing::info!(backup = folder, revision = point.revision, "the backup is proven");
            self.proven = Some(folder.clone());
        } else {
            self.damages = 0;
        }
        let noted = self.note(&backup, point);
        // A full target has room for the note only after this.
        if (current.rounds.is_multiple_of(RETENTION_PROOFS) || noted.is_err())
            && let Err(error) = self.remove_old(folder)
        {
            self.shared.report(&error, "old backups cannot be removed now");
        }
        current.rounds += 1;
        noted?;
        let age_ms = now_ms() - backup.start.unwrap_or_default().time_ms;
        Ok(u128::from(age_ms.unsigned_abs()) >= source.setup.config.full_interval.as_millis()
            || backup.changes.len() >= CHANGES_OBJECTS_MAX
            || backup.changes_bytes > backup.full_bytes.max(CHANGES_TOTAL_BYTES_MIN))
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

    /// Removes the backups before `proven` that are unfinished, and those that no moment of the retention needs.
    fn remove_old(&self, proven: &str) -> Result<()> {
        let retention_ms = self.shared.source.setup.config.retention.as_millis() as i64;
        let (oldest_ms, mut is_covered) = (now_ms() - retention_ms, false);
        let folders = self.cluster.folders(&self.target)?;
        for folder in folders.iter().rev().skip_while(|folder| *folder != proven) {
            self.goes_on(proven)?;
            if !is_covered {
                let backup = Backup::list(&self.target, folder)?;
                let is_whole = backup.proven.is_some() && backup.flaw.is_none() || folder == proven;
                is_covered = is_whole && backup.start.is_some_and(|start| start.time_ms <= oldest_ms);
                if is_whole || backup.start.is_some() || backup.proven.is_some() {
                    continue;
                }
            }
            Backup::remove(&self.target, folder)?;
            tracing::info!(backup = folder, "an old backup is removed");
        }
        Ok(())
    }
}

/// The pause after so many failures in a row.
fn backoff(interval: Duration, failures: u32) -> Duration {
    interval.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1)))
}
