//! What an operator does with backups: choose one, verify it, and restore a moment into a snapshot file of etcd.

use super::backup::{Backup, Damaged};
use super::coverage;
use super::layout::Cluster;
use super::limits::{CLOCK_SKEW_MS_MAX, LISTINGS_MAX};
use super::proof::{Proof, Step};
use super::replay::{Replay, Room, Stop};
use super::target::Target;
use super::timeline::{self, Contradiction, Meaning, State};
use crate::backup::export::Export;
use anyhow::{Context, Result, bail, ensure};
use mechi_proto::mechipb::StateMeta;
use mechi_text::moment::{Moment, time};
use std::cell::Cell;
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

/// The only one of `clusters`, which the target's key must open. Of one cluster with several keys, it takes that key's.
pub fn only(target: &Target, clusters: &[Cluster]) -> Result<Cluster> {
    let cluster = match clusters {
        [cluster] => cluster,
        _ if clusters.windows(2).all(|pair| pair[0].is_same(&pair[1])) => {
            let given =
                target.key_id().map_or("no --key-file is given".into(), |id| format!("--key-file has {id:08x}"));
            let why = || format!("the folders {} end with the ids of their keys, and {given}", names(clusters));
            clusters.iter().find(|cluster| cluster.key == target.key_id()).with_context(why)?
        }
        _ => bail!("there are backups of several clusters: choose one of {} with --cluster", names(clusters)),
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

/// Chooses the backup that has a moment, or the newest state. It never takes an older state for a damaged one, and
/// never chooses between two histories.
pub fn choose(backups: &[Backup], moment: Option<Moment>) -> Result<&Backup> {
    check_one_history(backups)?;
    let covers = |backup: &&Backup| match (backup.start, moment) {
        (Some(start), Some(Moment::Revision(revision))) => (start.revision..=backup.end.revision).contains(&revision),
        (Some(start), Some(Moment::Time(time_ms))) => (start.time_ms..=backup.end.time_ms).contains(&time_ms),
        _ => false,
    };
    let chosen = match moment {
        // A revision ends with the next one, which a backup should have.
        Some(_) => backups
            .iter()
            .filter(covers)
            .max_by_key(|backup| (backup.is_restorable, backup.end.index, !backup.is_marked)),
        None => coverage::newest(backups),
    };
    let chosen = chosen.with_context(|| {
        let wanted = match moment {
            Some(Moment::Revision(revision)) => format!("revision {revision}"),
            Some(Moment::Time(time_ms)) => time(time_ms),
            None => "a complete full copy".to_owned(),
        };
        format!("no backup has {wanted}{}", spans(backups))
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

/// Fails if the backups are of several histories.
pub(super) fn check_one_history(backups: &[Backup]) -> Result<()> {
    ensure!(
        backups.len() == 1 || coverage::forked(backups).is_empty(),
        "the cluster's history has forked, as when a copy of a member runs or old data directories are put back: \
         choose a backup with --backup{}",
        spans(backups)
    );
    Ok(())
}

/// A step for each object that is read, which tells `progress` how many of `all` are done.
pub(super) fn counting(all: usize, progress: Progress<'_>) -> impl Fn() -> Result<()> {
    let done = Cell::new(0);
    move || {
        progress(done.replace(done.get() + 1).min(all) as u64, all as u64);
        Ok(())
    }
}

/// A line for each backup, after a line break.
pub(super) fn spans(backups: &[Backup]) -> String {
    let line = |backup: &Backup| {
        let (name, start, end) = (backup.name(), backup.start?, backup.end);
        let (from, from_time, to, to_time) = (start.revision, time(start.time_ms), end.revision, time(end.time_ms));
        let flaw = backup.flaw.iter().map(|flaw| format!(" ({flaw})"));
        let notes: String = flaw.chain(backup.forks.iter().map(|other| format!(" (contradicts {other})"))).collect();
        Some(format!("\n  revisions {from} to {to}, {from_time} to {to_time}, in {name}{notes}"))
    };
    backups.iter().filter_map(line).collect()
}

/// Runs `read`, and again with a new listing if it has missed an object that the leader has combined with others.
pub(super) fn relisting<T>(target: &Target, backup: &Backup, mut read: impl FnMut(&Backup) -> Result<T>) -> Result<T> {
    let mut result = read(backup);
    for _ in 1..LISTINGS_MAX {
        let Some(&Damaged { object, .. }) = result.as_ref().err().and_then(anyhow::Error::downcast_ref) else { break };
        let now = Backup::list(target, &backup.folder)?;
        let is_replaced = now.end.index >= backup.end.index && !now.needed().chain(&now.spare).any(|it| it.0 == object);
        if !is_replaced {
            break;
        }
        result = read(&now);
    }
    result
}

/// The state at a moment of a backup.
pub struct Restored {
    /// All beside keys and values.
    pub meta: StateMeta,
    /// The number of its keys.
    pub keys: u64,
    replay: Replay,
}

impl Restored {
    /// Replays a backup up to `moment`, or to its end, with scratch files in `scratch`. A revision lasts until the next
    /// one is written, and a time until the first request that was received after it. The times of all `backups` count.
    ///
    /// - Errors: an object that it needs is missing or damaged, a digest differs from the cluster's, or the clocks of
    ///   the members contradict each other at that time.
    pub fn read(
        target: &Target,
        backups: &[Backup],
        backup: &Backup,
        moment: Option<Moment>,
        scratch: &Path,
        progress: Progress<'_>,
    ) -> Result<Self> {
        // The search for a time reads the changes once more.
        let searched = if matches!(moment, Some(Moment::Time(_))) { backup.changes.len() } else { 0 };
        let step = counting(backup.needed().count() + searched, progress);

        let mut proof = Proof::begin(target, backup, &Room::unbounded(scratch), &step)?;
        let stop = match moment {
            None => None,
            Some(Moment::Revision(revision)) => Some(Stop::Revision(revision)),
            Some(Moment::Time(time_ms)) => match timeline::find(target, backups, backup, time_ms, &step)? {
                Meaning::After(index) => Some(Stop::After(index)),
                Meaning::Unclear(contradiction) => {
                    bail!("{} is unclear: {}", time(time_ms), explain(target, backup, proof, contradiction, &step)?)
                }
            },
        };

        if proof.replay.is_ok() {
            relisting(target, backup, |backup| proof.advance(target, backup, stop, &step))?;
        }
        let replay = proof.replay?;
        let (meta, keys) = replay.outcome();
        match moment {
            Some(Moment::Revision(at)) => ensure!(meta.revision == at, "the cluster never had revision {at}"),
            Some(Moment::Time(_)) => {}
            None => backup.check()?,
        }
        Ok(Self { meta, keys, replay })
    }

    /// Writes it as a snapshot file of etcd; `progress` hears of bytes.
    pub fn save(self, path: &Path, progress: Progress<'_>) -> Result<()> {
        let (meta, records) = self.replay.finish()?;
        let summaries = records.iter().map(|record| Ok(record?.summary()));
        Export::new(meta, summaries, records.iter())?.save(path, progress)
    }
}

/// Describes a contradiction, with the revisions that the time could mean. `proof` is at the beginning of `backup`.
fn explain(target: &Target, backup: &Backup, mut proof: Proof, found: Contradiction, step: Step<'_>) -> Result<String> {
    let mut revision = |state: State| -> Result<i64> {
        if let Some(revision) = state.revision {
            return Ok(revision);
        }
        relisting(target, backup, |backup| proof.advance(target, backup, Some(Stop::After(state.index)), step))?;
        let replay = proof.replay.as_ref().map_err(|why| anyhow::anyhow!("{why}"))?;
        Ok(replay.outcome().0.revision)
    };
    let earliest = revision(found.earliest)?;
    let latest = revision(found.latest)?;

    let (first_ms, second_ms) = found.times_ms;
    Ok(format!(
        "the backups have {} before {}, as when a member's clock is wrong. It could mean any revision from {earliest} \
         to {latest}: name a revision in place of the time. `mechictl history --from` lists them",
        time(first_ms),
        time(second_ms)
    ))
}
