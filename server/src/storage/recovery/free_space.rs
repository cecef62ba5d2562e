//! Frees space on a full disk, beginning with the files that matter least.
//!
//! The order is: databases that were set aside, files that are kept for operators, older snapshots, and the ballast.
//! An older snapshot is deleted only after a newer one was read back from the disk and verified.

use super::{folder, replace};
use crate::storage::disk::RealDisk;
use crate::storage::layout::MEMBER_DIR;
use anyhow::{Context, Result};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, File};
use mechi_core::snapshot;
use mechi_core::snapshot::manifest::Manifest;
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
    /// This many bytes of files that had been set aside, or kept for operators to inspect.
    Aside(u64),
    /// The snapshots older than the newest undamaged one. The WAL below `trim` is not needed any more.
    Older {
        /// The freed bytes.
        bytes: u64,
        /// The newest snapshot's index.
        trim: Index,
    },
    /// The ballast, which had this many bytes. From now on, only requests that free space may be admitted.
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

/// Deletes the next group of expendable files, least important first, but never the ballast. Call it again to free
/// more.
///
/// # Errors
///
/// A read or a sync has failed. A file that cannot be removed is only skipped.
pub fn free_spare(disk: &RealDisk, snapshots: &str) -> Result<Freed> {
    let freed = folder::remove_aside(&disk.resolve(MEMBER_DIR));
    if freed > 0 {
        return Ok(Freed::Aside(freed));
    }

    let freed = free_evidence(disk)?;
    if freed > 0 {
        return Ok(Freed::Aside(freed));
    }

    free_older_snapshots(disk, snapshots)
}

/// Deletes the files that are kept only for operators to inspect: a database that diverged from the majority, and the
/// damaged files that a repair has replaced. Returns the freed bytes.
pub fn free_evidence(disk: &RealDisk) -> Result<u64> {
    Ok(folder::remove_diverged(&disk.resolve(MEMBER_DIR)) + replace::remove_replaced(disk)?)
}

/// Removes the ballast.
pub fn free_ballast(disk: &RealDisk) -> Result<Freed> {
    let Some(bytes) = ballast_bytes(disk)? else { return Ok(Freed::Nothing) };
    if own_files::remove(disk, Folder::Member, MEMBER_DIR, "ballast").has_failed {
        return Ok(Freed::Nothing);
    }

    disk.sync_dir(MEMBER_DIR).context("sync member")?;
    Ok(Freed::Ballast(bytes))
}

/// Returns the size of the ballast, or `None` if there is none. This opens no file, so it also works when the process
/// has run out of file descriptors.
pub fn ballast_bytes(disk: &RealDisk) -> Result<Option<u64>> {
    match fs::metadata(disk.resolve(BALLAST)) {
        Ok(found) => Ok(Some(found.len())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context("stat the ballast file"),
    }
}

/// Removes the snapshots that are older than the newest intact one. The chunks of that snapshot are kept, because a
/// snapshot in progress may reuse them.
fn free_older_snapshots(disk: &RealDisk, dir: &str) -> Result<Freed> {
    let (manifests, _) = snapshot::list(disk, dir)?;
    if manifests.len() < 2 {
        return Ok(Freed::Nothing);
    }

    // Drop the chunks from the page cache, so that the verification reads what is really on the disk.
    for chunk in manifests.iter().flat_map(|manifest| &manifest.chunks) {
        disk.uncache(&disk::join(dir, &chunk.name()));
    }
    let (Some(newest), _) = snapshot::newest_verified(disk, dir)? else { return Ok(Freed::Nothing) };

    let mut bytes = 0;
    for old in manifests.iter().filter(|manifest| manifest.index() < newest.index()) {
        bytes += remove_snapshot(disk, dir, old, &newest)?;
    }
    Ok(if bytes > 0 { Freed::Older { bytes, trim: newest.index() } } else { Freed::Nothing })
}

/// Removes an `old` snapshot, except the chunks that it shares with the `newest`. Returns the freed bytes.
fn remove_snapshot(disk: &RealDisk, dir: &str, old: &Manifest, newest: &Manifest) -> Result<u64> {
    assert!(old.index() < newest.index(), "only a snapshot that a newer one replaces is removed");

    // The manifest is removed first, and durably: it must never exist without its files.
    if own_files::remove(disk, Folder::Snapshots, dir, &old.name()).has_failed {
        return Ok(0);
    }
    disk.sync_dir(dir).context("sync snapshots")?;

    let kept: Vec<String> = newest.chunks.iter().map(|chunk| chunk.name()).collect();
    let mut bytes = 0;
    for chunk in old.chunks.iter().filter(|chunk| !kept.contains(&chunk.name())) {
        if !own_files::remove(disk, Folder::Snapshots, dir, &chunk.name()).has_failed {
            bytes += u64::from(chunk.file_bytes);
        }
    }
    Ok(bytes)
}

/// Grows or shrinks the ballast to `bytes`. Returns false, and keeps the old size, if the disk has no room.
pub fn resize_ballast(disk: &RealDisk, bytes: u64) -> Result<bool> {
    let before = ballast_bytes(disk)?.unwrap_or(0);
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
            // The failed allocation may have taken the disk's last free bytes, so give them back. The error is ignored,
            // because the file may not even have been created.
            let _ = truncate(before);
            Ok(false)
        }
        Err(error) => Err(error).context("allocate the ballast"),
    }
}

/// Removes the stores that were set aside, once the restored member runs.
pub fn tidy(data_dir: &Path) {
    folder::remove_aside(&data_dir.join(MEMBER_DIR));
}
