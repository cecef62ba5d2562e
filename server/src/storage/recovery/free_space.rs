//! Frees space on a full disk: first the files that the member does not need, and then the ballast.

use super::{folder, replace};
use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR};
use anyhow::{Context, Result};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, File};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use std::fs;
use std::io::ErrorKind;

/// A file that only takes up space. On a full disk it shrinks, so that deletes, compactions and revokes can go on.
const BALLAST: &str = "member/ballast";

/// Deletes the databases that were set aside, and the damaged files that a repair has replaced. Returns their bytes.
pub fn free_spare(disk: &RealDisk) -> Result<u64> {
    Ok(folder::remove_aside(&disk.resolve(MEMBER_DIR)) + replace::remove_replaced(disk)?)
}

/// Removes the ballast. Returns whether there was one.
pub fn free_ballast(disk: &RealDisk) -> Result<bool> {
    if ballast_bytes(disk)?.is_none() || own_files::remove(disk, Folder::Member, MEMBER_DIR, "ballast").has_failed {
        return Ok(false);
    }

    disk.sync_dir(MEMBER_DIR).context("sync member")?;
    Ok(true)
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

/// Removes what a start has replaced by the member's database: the snapshots, and the databases that were set aside.
pub fn tidy(disk: &RealDisk) -> Result<(), Fatal> {
    failpoint!("migration_before_removal");
    folder::remove_aside(&disk.resolve(MEMBER_DIR));
    snapshot::remove_all(disk, SNAP_DIR)
}
