//! Deletes files on a full disk, those first that matter least.

use super::{folder, replace};
use crate::storage::disk::RealDisk;
use anyhow::{Context, Result};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, File};
use mechi_core::snapshot;
use mechi_core::types::Index;
use std::fmt;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// A file that only takes up space. On a full disk it shrinks, so that deletes, compactions and revokes can go on.
const BALLAST: &str = "member/ballast";

/// What was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freed {
    /// Files that had been set aside or kept for operators; the freed bytes.
    Aside(u64),
    /// The snapshots older than the newest undamaged one. The WAL below `trim` is not needed any more.
    Older {
        /// The freed bytes.
        bytes: u64,
        /// The newest snapshot's index.
        trim: Index,
    },
    /// The ballast; the freed bytes. Only requests that free space may be admitted now.
    Ballast(u64),
    /// Nothing: there was nothing left to delete.
    Nothing,
}

impl fmt::Display for Freed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Aside(bytes) => write!(f, "{bytes} bytes of files that were set aside"),
            Self::Older { bytes, .. } => write!(f, "{bytes} bytes of older snapshots"),
            Self::Ballast(bytes) => write!(f, "{bytes} bytes of reserve"),
            Self::Nothing => write!(f, "nothing"),
        }
    }
}

/// Deletes the next thing on the list of [`Freed`], but never the ballast; call it again if that was not enough.
///
/// - Errors: the operating system's, for reading and syncing. A file that cannot be removed is skipped.
pub fn free_spare(disk: &RealDisk, snapshots: &str) -> Result<Freed> {
    let freed = folder::remove_aside(&disk.resolve("member"));
    if freed > 0 {
        return Ok(Freed::Aside(freed));
    }
    let freed = free_evidence(disk)?;
    if freed > 0 {
        return Ok(Freed::Aside(freed));
    }
    Ok(drop_older(disk, snapshots)?.unwrap_or(Freed::Nothing))
}

/// Deletes what is kept for operators only: the store of a member that differed, and the files that a repair has
/// replaced. Returns the freed bytes.
pub fn free_evidence(disk: &RealDisk) -> Result<u64> {
    Ok(folder::remove_diverged(&disk.resolve("member")) + replace::remove_replaced(disk)?)
}

/// Removes the ballast.
pub fn free_ballast(disk: &RealDisk) -> Result<Freed> {
    let Some(bytes) = held(disk)? else { return Ok(Freed::Nothing) };
    if own_files::remove(disk, Folder::Member, "member", "ballast").has_failed {
        return Ok(Freed::Nothing);
    }
    disk.sync_dir("member").context("sync member")?;
    Ok(Freed::Ballast(bytes))
}

/// Bytes of the ballast; `None` if there is none. It opens no file, so it works without a free descriptor.
pub fn held(disk: &RealDisk) -> Result<Option<u64>> {
    match fs::metadata(disk.resolve(BALLAST)) {
        Ok(found) => Ok(Some(found.len())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context("stat the ballast file"),
    }
}

/// Removes the older snapshots if a newer one is undamaged. Files that a snapshot in progress may use stay.
fn drop_older(disk: &RealDisk, dir: &str) -> Result<Option<Freed>> {
    let (manifests, _) = snapshot::list(disk, dir)?;
    if manifests.len() < 2 {
        return Ok(None);
    }
    // The disk must have the newest snapshot, not only the page cache.
    let chunks = manifests.iter().flat_map(|manifest| &manifest.chunks);
    chunks.for_each(|chunk| disk.uncache(&disk::join(dir, &chunk.name())));
    let (Some(newest), _) = snapshot::newest_verified(disk, dir)? else { return Ok(None) };
    let kept: Vec<String> = newest.chunks.iter().map(|chunk| chunk.name()).collect();
    let mut bytes = 0;
    for old in manifests.iter().filter(|manifest| manifest.index() < newest.index()) {
        // The manifest is removed first, and durably: it must never exist without its files.
        if own_files::remove(disk, Folder::Snapshots, dir, &old.name()).has_failed {
            continue;
        }
        disk.sync_dir(dir).context("sync snapshots")?;
        for chunk in old.chunks.iter().filter(|chunk| !kept.contains(&chunk.name())) {
            if !own_files::remove(disk, Folder::Snapshots, dir, &chunk.name()).has_failed {
                bytes += u64::from(chunk.file_bytes);
            }
        }
    }
    Ok((bytes > 0).then_some(Freed::Older { bytes, trim: newest.index() }))
}

/// Grows or shrinks the ballast to `bytes`; returns whether there was room. If not, it keeps its size.
pub fn resize_ballast(disk: &RealDisk, bytes: u64) -> Result<bool> {
    let before = held(disk)?.unwrap_or(0);
    let truncate = |length| fs::File::options().write(true).open(disk.resolve(BALLAST))?.set_len(length);
    if bytes == before {
        return Ok(true);
    }
    if bytes < before {
        return truncate(bytes).map(|()| true).context("shrink the ballast");
    }

    let file = match disk.open(BALLAST) {
        Err(error) if error.kind() == ErrorKind::NotFound => disk.create(BALLAST),
        opened => opened,
    };
    match file.and_then(|file| file.allocate(bytes)) {
        Ok(()) => Ok(true),
        Err(error) if disk::is_full(&error) => {
            // A part may be allocated, and hold the last free bytes of the disk. If this fails, there is no file.
            let _ = truncate(before);
            Ok(false)
        }
        Err(error) => Err(error).context("allocate the ballast"),
    }
}

/// Removes the stores that were set aside, once the restored member runs.
pub fn tidy(data_dir: &Path) {
    folder::remove_aside(&data_dir.join("member"));
}
