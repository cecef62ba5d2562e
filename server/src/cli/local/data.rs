//! Detects members of a local cluster that have lost their data, and restores a new local cluster from a snapshot.

use super::child::Member;
use super::plan::Plan;
use anyhow::{Context, Result, bail, ensure};
use std::fs::{self, File};
use std::path::Path;

/// The file that marks the cluster as founded. Once it exists, a member without data must join the others rather than
/// start a new cluster.
const FOUNDED: &str = "founded";

pub(super) fn mark_founded(dir: &Path) -> Result<()> {
    let path = dir.join(FOUNDED);
    let mark = || File::create(&path)?.sync_all().and_then(|()| File::open(dir)?.sync_all());
    mark().with_context(|| format!("write {}", path.display()))
}

/// Whether the cluster was founded by an earlier start.
///
/// # Errors
///
/// The cluster was founded, but the members that still have their data are not a majority.
pub(super) fn is_founded(dir: &Path, members: &[Member]) -> Result<bool> {
    if !dir.join(FOUNDED).try_exists().with_context(|| format!("list {}", dir.display()))? {
        return Ok(false);
    }

    let lost: Vec<&str> = members.iter().filter(|member| member.has_no_data()).map(|member| &*member.name).collect();
    ensure!(
        2 * lost.len() < members.len(),
        "{} has lost the data of {}: put that back, or name a new folder, with --restore for a backup",
        dir.display(),
        lost.join(", ")
    );
    Ok(true)
}

/// Gives every member of a new cluster the keys of a snapshot. After a failure the folder is as it was.
pub(super) fn restore(dir: &Path, members: &[Member], snapshot: &Path) -> Result<()> {
    // Mark first. If the restore is killed halfway, the members without data must not bootstrap an empty cluster later.
    mark_founded(dir)?;

    let Err(error) = members.iter().try_for_each(|member| member.import(snapshot)) else { return Ok(()) };
    match undo_restore(dir, members) {
        Ok(()) => Err(error),
        Err(why) => bail!("{error:#}; {} keeps a part of the restore: {why}", dir.display()),
    }
}

fn undo_restore(dir: &Path, members: &[Member]) -> std::io::Result<()> {
    for member in members {
        if member.data_dir.exists() {
            fs::remove_dir_all(&member.data_dir)?;
        }
    }
    fs::remove_file(dir.join(FOUNDED))?;
    Plan::remove(dir)
}
