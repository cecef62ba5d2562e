//! The data of a local cluster's members: whether it must exist, and its restore from a snapshot.

use super::child::Member;
use super::plan::Plan;
use anyhow::{Context, Result, bail, ensure};
use std::fs::{self, File};
use std::path::Path;

/// Marks a folder whose members have had data. From then on a member without data can only join the others.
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
/// The cluster was founded, and so many members have lost their data that the others are no majority.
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
    // Members that a kill leaves without data must not found a cluster of their own.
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
