//! What an operator does with backups: choose one, verify it, and restore a moment into a snapshot file of etcd.

use super::layout::{Backup, Cluster};
use super::limits::CLOCK_SKEW_MS_MAX;
use super::proof::Proof;
use super::replay::{Replay, Room};
use super::target::Target;
use crate::backup::export::Export;
use anyhow::{Context, Result, bail, ensure};
use mechi_text::moment::{Moment, time};
use std::path::Path;

/// Hears how much of how much is done.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

/// The clusters on a target that have this id or this folder; all without `wanted`.
///
/// - Errors: there is none.
pub fn clusters(target: &Target, wanted: Option<&str>) -> Result<Vec<Cluster>> {
    let all = Cluster::all(target)?;
    ensure!(!all.is_empty(), "there are no backups: name the directory or URL that --backup-to has, or a copy of it");
    let Some(wanted) = wanted else { return Ok(all) };
    let is_wanted = |it: &&Cluster| it.to_string() == wanted || u64::from_str_radix(wanted, 16) == Ok(it.id);
    let found: Vec<_> = all.iter().filter(is_wanted).cloned().collect();
    ensure!(!found.is_empty(), "there are no backups of the cluster {wanted:?}, only of {}", names(&all));
    Ok(found)
}

/// The only one of `clusters`, which the target's key must open.
pub fn only(target: &Target, clusters: &[Cluster]) -> Result<Cluster> {
    let [cluster] = clusters else {
        bail!("there are backups of several clusters or keys: choose one of {} with --cluster", names(clusters))
    };
    match (cluster.key, target.key_id()) {
        (Some(_), None) => bail!("the backups of {cluster} are encrypted: name their key with --key-file"),
        (None, Some(_)) => {
            bail!("the backups of {cluster} are not encrypted: if that is expected, leave out --key-file")
        }
        (Some(needed), Some(given)) if needed != given => {
            bail!("the backups of {cluster} need the key with the id {needed:08x}, and --key-file has {given:08x}")
        }
        _ => Ok(cluster.clone()),
    }
}

fn names(clusters: &[Cluster]) -> String {
    clusters.iter().map(Cluster::to_string).collect::<Vec<_>>().join(", ")
}

/// Chooses the backup that has a moment, or the newest state. It never takes an older state for a damaged one.
pub fn choose(backups: &[Backup], moment: Option<Moment>) -> Result<&Backup> {
    let covers = |backup: &&Backup| match (backup.start, moment) {
        (Some(start), Some(Moment::Revision(revision))) => (start.revision..=backup.end.revision).contains(&revision),
        (Some(start), Some(Moment::Time(time_ms))) => (start.time_ms..=backup.end.time_ms).contains(&time_ms),
        (None, Some(_)) => false,
        (start, None) => start.is_some() || backup.flaw.is_some(),
    };
    let mut covering = backups.iter().filter(covers);
    let chosen = match moment {
        Some(_) => covering.next_back(),
        None => covering.max_by_key(|backup| (backup.newest.index, backup.flaw.is_none())),
    };
    let chosen = chosen.with_context(|| {
        let wanted = match moment {
            Some(Moment::Revision(revision)) => format!("revision {revision}"),
            Some(Moment::Time(time_ms)) => time(time_ms),
            None => "a complete full copy".to_owned(),
        };
        let spans = backups.iter().filter_map(|Backup { start, end, flaw, .. }| {
            let (from, from_time, to) = (start.as_ref()?.revision, time(start.as_ref()?.time_ms), end.revision);
            let flaw = flaw.as_ref().map(|flaw| format!(" ({flaw})")).unwrap_or_default();
            Some(format!("\n  revisions {from} to {to}, {from_time} to {}{flaw}", time(end.time_ms)))
        });
        format!("no backup has {wanted}{}", spans.collect::<String>())
    })?;
    if moment.is_none() {
        let hint = "`list` shows which revisions are left for --at, and which backups for --backup";
        chosen.check().map_err(|why| anyhow::anyhow!("{why}; {hint}"))?;
        let is_later = |other: &&Backup| other.end.time_ms.saturating_sub(chosen.end.time_ms) > CLOCK_SKEW_MS_MAX;
        if let Some(later) = backups.iter().rfind(is_later) {
            bail!(
                "backup {} has more writes, but {} has a later time, as after old data directories were put back or a \
                 clock was wrong: choose one with --backup",
                chosen.name(),
                later.name()
            );
        }
    }
    Ok(chosen)
}

/// The state at a moment of a backup.
pub struct Restored(Replay);

impl Restored {
    /// Replays a backup up to `moment`, or to its end, with scratch files in `scratch`.
    ///
    /// - Errors: an object that it needs is missing or damaged, or a digest differs from the cluster's.
    pub fn read(
        target: &Target,
        backup: &Backup,
        moment: Option<Moment>,
        scratch: &Path,
        progress: Progress<'_>,
    ) -> Result<Self> {
        let room = Room { folder: scratch.to_owned(), spare_bytes: 0, memory_bytes: u64::MAX };
        let step = |done| {
            progress(done, backup.chunks + backup.changes.len() as u64);
            Ok(())
        };
        let mut proof = Proof::begin(target, backup, &room, &step)?;
        if proof.replay.is_ok() && moment != Some(Moment::Revision(proof.point.revision)) {
            proof.advance(target, backup, moment, &step)?;
        }
        let restored = Self(proof.replay?);
        match moment {
            Some(Moment::Revision(at)) => ensure!(restored.revision() == at, "the cluster never had revision {at}"),
            Some(Moment::Time(_)) => {}
            None => backup.check()?,
        }
        Ok(restored)
    }

    /// Its revision.
    pub fn revision(&self) -> i64 {
        self.0.state.mvcc.revision()
    }

    /// The number of its keys.
    pub fn keys(&self) -> u64 {
        self.0.state.mvcc.live_keys()
    }

    /// Writes it as a snapshot file of etcd; `progress` hears of bytes.
    pub fn save(self, path: &Path, progress: Progress<'_>) -> Result<()> {
        let (meta, records) = self.0.finish()?;
        let summaries = records.iter().map(|record| Ok(record?.summary()));
        Export::new(meta, summaries, records.iter())?.save(path, progress)
    }
}
