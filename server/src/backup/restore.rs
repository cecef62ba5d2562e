//! What an operator does with backups: choose one, verify it, and restore a moment into a snapshot file of etcd.
//!
//! A restore that silently yields an older state, or that of another history, is worse than one that fails. So wherever
//! the backups leave a doubt, these functions refuse, and name the flag with which the operator decides.

use super::chain::{Backup, DamageLocation};
use super::coverage;
use super::layout::Cluster;
use super::limits::{CLOCK_SKEW_MS_MAX, LISTINGS_MAX};
use super::proof::{AfterRead, Proof};
use super::replay::{Budget, Outcome, Replay, Stop};
use super::target::Target;
use super::timeline::{self, Contradiction, Meaning, State};
use crate::etcd_files::export::Export;
use anyhow::{Context, Result, anyhow, bail, ensure};
use mechi_proto::mechipb::StateMeta;
use mechi_text::moment::{Moment, time};
use std::cell::Cell;
use std::path::Path;

/// A callback that gets the amount that is done, and the total.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

/// Lists the clusters on a target. If `wanted` is given, returns only those whose id or folder name matches it.
///
/// # Errors
///
/// There is no such cluster, or the target fails.
pub fn clusters(target: &Target, wanted: Option<&str>) -> Result<Vec<Cluster>> {
    let all = Cluster::all(target)?;
    ensure!(!all.is_empty(), "there are no backups: name the directory or URL that --backup-to has, or a copy of it");
    let Some(wanted) = wanted else { return Ok(all) };

    let wanted_id = u64::from_str_radix(wanted, 16).ok();
    let is_wanted = |cluster: &&Cluster| cluster.to_string() == wanted || Some(cluster.id) == wanted_id;
    let found: Vec<_> = all.iter().filter(is_wanted).cloned().collect();
    ensure!(!found.is_empty(), "there are no backups of the cluster {wanted:?}, only of {}", names(&all));
    Ok(found)
}

/// Checks that all folders in `clusters` belong to one cluster, and returns the folder that matches the target's
/// encryption key.
///
/// # Errors
///
/// There are several clusters, or the target's key does not open the backups.
pub fn only(target: &Target, clusters: &[Cluster]) -> Result<Cluster> {
    let is_one_cluster = clusters.windows(2).all(|pair| pair[0].is_same(&pair[1]));
    ensure!(is_one_cluster, "there are backups of several clusters: choose one of {} with --cluster", names(clusters));

    let cluster = match clusters {
        [cluster] => cluster,
        _ => find_by_key(clusters, target.key_id())?,
    };
    check_key(cluster, target.key_id())?;
    Ok(cluster.clone())
}

/// Among the folders of one cluster, finds the one that is encrypted with this key.
fn find_by_key(clusters: &[Cluster], key_id: Option<u32>) -> Result<&Cluster> {
    if let Some(cluster) = clusters.iter().find(|cluster| cluster.key == key_id) {
        return Ok(cluster);
    }

    let given = match key_id {
        Some(id) => format!("--key-file has {id:08x}"),
        None => "no --key-file is given".to_owned(),
    };
    bail!("the folders {} end with the ids of their keys, and {given}", names(clusters))
}

/// Fails unless the `given` key id matches the key id in the name of the cluster's folder.
fn check_key(cluster: &Cluster, given: Option<u32>) -> Result<()> {
    match (cluster.key, given) {
        (Some(_), None) => bail!("the backups of {cluster} are encrypted: name their key with --key-file"),
        (None, Some(_)) => {
            bail!("the backups of {cluster} are not encrypted: if that is expected, leave out --key-file")
        }
        (Some(needed), Some(given)) if needed != given => {
            bail!("the backups of {cluster} need the key with the id {needed:08x}, and --key-file has {given:08x}")
        }
        _ => Ok(()),
    }
}

fn names(clusters: &[Cluster]) -> String {
    clusters.iter().map(Cluster::to_string).collect::<Vec<_>>().join(", ")
}

/// Chooses the backup that covers `moment`. Without a `moment`, chooses the backup with the newest state.
///
/// It never takes an older state in place of a damaged one, and never chooses between two histories.
pub fn choose(backups: &[Backup], moment: Option<Moment>) -> Result<&Backup> {
    check_one_history(backups)?;
    match moment {
        Some(moment) => choose_for_moment(backups, moment),
        None => choose_newest(backups),
    }
}

fn choose_for_moment(backups: &[Backup], moment: Moment) -> Result<&Backup> {
    // Leases and users can change without a new revision, and a restore wants the last state at its revision. So prefer
    // the backup that reaches furthest.
    let candidates = backups.iter().filter(|backup| covers(backup, moment));
    let chosen = candidates.max_by_key(|backup| (backup.is_restorable, backup.end.index, !backup.is_marked));

    chosen.with_context(|| {
        let wanted = match moment {
            Moment::Revision(revision) => format!("revision {revision}"),
            Moment::Time(time_ms) => time(time_ms),
        };
        format!("no backup has {wanted}{}", describe_spans(backups))
    })
}

fn covers(backup: &Backup, moment: Moment) -> bool {
    let Some(start) = backup.start else { return false };
    match moment {
        Moment::Revision(revision) => (start.revision..=backup.end.revision).contains(&revision),
        Moment::Time(time_ms) => (start.time_ms..=backup.end.time_ms).contains(&time_ms),
    }
}

fn choose_newest(backups: &[Backup]) -> Result<&Backup> {
    let Some(chosen) = coverage::newest(backups) else {
        bail!("no backup has a complete full copy{}", describe_spans(backups));
    };
    if let Err(flaw) = chosen.check() {
        bail!("{flaw}; `list` shows which revisions are left for --at, and which backups for --backup");
    }

    let is_later = |other: &&Backup| other.end.time_ms.saturating_sub(chosen.end.time_ms) > CLOCK_SKEW_MS_MAX;
    if let Some(later) = backups.iter().rfind(is_later) {
        bail!(
            "backup {} has more writes, but {} has a later time, as after old data directories were put back or a \
             clock was wrong: choose one with --backup",
            chosen.name(),
            later.name()
        );
    }
    Ok(chosen)
}

/// Fails if the backups are of several histories.
pub(super) fn check_one_history(backups: &[Backup]) -> Result<()> {
    ensure!(
        backups.len() == 1 || coverage::forked(backups).is_empty(),
        "the cluster's history has forked, as when a copy of a member runs or old data directories are put back: \
         choose a backup with --backup{}",
        describe_spans(backups)
    );
    Ok(())
}

/// Makes a callback that counts the objects which are read, and tells `progress` how many of `total` are done.
pub(super) fn count_reads(total: usize, progress: Progress<'_>) -> impl Fn() -> Result<()> {
    let done = Cell::new(0);
    move || {
        progress(done.get().min(total) as u64, total as u64);
        done.set(done.get() + 1);
        Ok(())
    }
}

/// Describes what each complete backup restores. Each line begins with a line break.
pub(super) fn describe_spans(backups: &[Backup]) -> String {
    let mut text = String::new();
    for backup in backups {
        let Some(start) = backup.start else { continue };
        let revisions = format!("revisions {} to {}", start.revision, backup.end.revision);
        let times = format!("{} to {}", time(start.time_ms), time(backup.end.time_ms));
        text += &format!("\n  {revisions}, {times}, in {}", backup.name());

        if let Some(flaw) = &backup.flaw {
            text += &format!(" ({flaw})");
        }
        for other in &backup.forks {
            text += &format!(" (contradicts {other})");
        }
    }
    text
}

/// Runs `read`, and retries it with a fresh listing if it fails on an object that the leader has meanwhile combined
/// into a larger one.
pub(super) fn with_relisting<T>(
    target: &Target,
    backup: &Backup,
    mut read: impl FnMut(&Backup) -> Result<T>,
) -> Result<T> {
    let mut result = read(backup);
    for _ in 1..LISTINGS_MAX {
        let Err(error) = &result else { break };
        let Some(&DamageLocation { object, .. }) = error.downcast_ref::<DamageLocation>() else { break };

        let relisted = Backup::list(target, &backup.folder)?;
        let is_still_listed = relisted.needed().chain(&relisted.redundant).any(|listed| listed.object == object);
        if is_still_listed || relisted.end.index < backup.end.index {
            break;
        }
        result = read(&relisted);
    }
    result
}

/// The state at a moment of a backup.
pub struct Restored {
    /// All of the state except keys and values.
    pub meta: StateMeta,
    /// The number of its keys.
    pub keys: u64,
    replay: Replay,
}

impl Restored {
    /// Replays a backup up to `moment`, or to its end, with scratch files in `scratch`.
    ///
    /// A revision selects the last state before the next revision was written. A time selects the state before the
    /// first request that was received after that time, and is checked against the times in all `backups`.
    ///
    /// # Errors
    ///
    /// An object that it needs is missing or damaged, a digest differs from the cluster's, or the clocks of the members
    /// contradict each other at that time.
    pub fn read(
        target: &Target,
        backups: &[Backup],
        backup: &Backup,
        moment: Option<Moment>,
        scratch: &Path,
        progress: Progress<'_>,
    ) -> Result<Self> {
        // The search for a time reads the changes once more.
        let search_reads = if matches!(moment, Some(Moment::Time(_))) { backup.changes.len() } else { 0 };
        let after_read = count_reads(backup.needed().count() + search_reads, progress);

        let mut proof = Proof::begin(target, backup, &Budget::unbounded(scratch), &after_read)?;
        let stop = match moment {
            None => None,
            Some(Moment::Revision(revision)) => Some(Stop::Revision(revision)),
            Some(Moment::Time(time_ms)) => match timeline::find(target, backups, backup, time_ms, &after_read)? {
                Meaning::After(index) => Some(Stop::After(index)),
                Meaning::Unclear(contradiction) => {
                    let explanation = explain(target, backup, proof, contradiction, &after_read)?;
                    bail!("{} is unclear: {explanation}", time(time_ms))
                }
            },
        };

        if proof.replay.is_ok() {
            with_relisting(target, backup, |backup| proof.advance(target, backup, stop, &after_read))?;
        }
        let replay = proof.replay?;

        let Outcome { meta, keys } = replay.outcome();
        match moment {
            Some(Moment::Revision(at)) => ensure!(meta.revision == at, "the cluster never had revision {at}"),
            Some(Moment::Time(_)) => {}
            None => backup.check()?,
        }
        Ok(Self { meta, keys, replay })
    }

    /// Writes the state as a snapshot file of etcd. `progress` gets numbers of bytes.
    pub fn save(self, path: &Path, progress: Progress<'_>) -> Result<()> {
        let (meta, records) = self.replay.finish()?;
        let summaries = records.iter().map(|record| Ok(record?.summary()));
        Export::new(meta, summaries, records.iter())?.save(path, progress)
    }
}

/// Explains to the operator that contradictory timestamps make the requested time ambiguous, and names the revisions
/// that it could mean. `proof` must be at the beginning of `backup`.
fn explain(
    target: &Target,
    backup: &Backup,
    mut proof: Proof,
    contradiction: Contradiction,
    after_read: AfterRead<'_>,
) -> Result<String> {
    let mut revision_of = |state: State| -> Result<i64> {
        if let Some(revision) = state.revision {
            return Ok(revision);
        }

        let stop = Some(Stop::After(state.index));
        with_relisting(target, backup, |backup| proof.advance(target, backup, stop, after_read))?;
        let replay = proof.replay.as_ref().map_err(|why| anyhow!("{why}"))?;
        Ok(replay.outcome().meta.revision)
    };
    let earliest = revision_of(contradiction.earliest)?;
    let latest = revision_of(contradiction.latest)?;

    Ok(format!(
        "the backups have {} before {}, as when a member's clock is wrong. It could mean any revision from {earliest} \
         to {latest}: name a revision in place of the time. `mechictl history --from` lists them",
        time(contradiction.first_ms),
        time(contradiction.second_ms)
    ))
}
