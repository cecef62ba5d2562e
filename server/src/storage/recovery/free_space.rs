//! Frees space on a full disk: first the files that the member does not need, and then the ballast.

use super::{folder, replace};
use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR};
use anyhow::{Context, Result};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{Disk, File};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use std::fs;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;

/// A file that only takes up space. On a full disk it is deleted, so that deletes, compactions and revokes can go on.
const BALLAST: &str = "member/ballast";

/// Deletes the databases that were set aside, and the damaged files that a repair has replaced. Returns their bytes.
pub fn free_spare(disk: &RealDisk) -> Result<u64> {
    Ok(folder::remove_aside(&disk.resolve(MEMBER_DIR)) + replace::remove_replaced(disk)?)
}

/// Removes the ballast. Returns whether there was one.
pub fn free_ballast(disk: &RealDisk) -> Result<bool> {
    if ballast_bytes(disk).context("stat the ballast")?.is_none()
        || own_files::remove(disk, Folder::Member, MEMBER_DIR, "ballast").has_failed
    {
        return Ok(false);
    }

    disk.sync_dir(MEMBER_DIR).context("sync member")?;
    Ok(true)
}

/// Returns the size of the ballast, or `None` if there is none. This opens no file, so it also works when the process
/// has run out of file descriptors.
pub fn ballast_bytes(disk: &RealDisk) -> io::Result<Option<u64>> {
    match fs::metadata(disk.resolve(BALLAST)) {
        Ok(found) => Ok(Some(found.len())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether the ballast takes clearly less space than its length says, as after a copy that makes holes.
pub fn is_ballast_hollow(disk: &RealDisk) -> bool {
    fs::metadata(disk.resolve(BALLAST)).is_ok_and(|found| allocated_bytes(&found) < found.len() - found.len() / 8)
}

fn allocated_bytes(file: &fs::Metadata) -> u64 {
    file.blocks() * 512
}

/// Grows or shrinks the ballast to `bytes`. If it cannot grow, it keeps its size.
pub fn resize_ballast(disk: &RealDisk, bytes: u64) -> io::Result<()> {
    let before = ballast_bytes(disk)?.unwrap_or(0);
    let truncate = |length| fs::File::options().write(true).open(disk.resolve(BALLAST))?.set_len(length);
    if bytes == before {
        return Ok(());
    }
    if bytes < before {
        return truncate(bytes);
    }

    grow_ballast(disk, before, bytes).inspect_err(|_| {
        // The failed allocation may have taken the disk's last free bytes, so give them back. The error is ignored,
        // because the file may not even have been created.
        let _ = truncate(before);
    })
}

fn grow_ballast(disk: &RealDisk, before: u64, bytes: u64) -> io::Result<()> {
    match disk.open(BALLAST) {
        Err(error) if error.kind() == ErrorKind::NotFound => disk.create(BALLAST)?.allocate(bytes)?,
        opened => opened?.allocate(bytes)?,
    }

    // ZFS reserves nothing for an allocation, and stores no zeros. Only bytes that do not compress take its space.
    let mut file = fs::File::options().write(true).open(disk.resolve(BALLAST))?;
    if allocated_bytes(&file.metadata()?) < bytes {
        file.seek(SeekFrom::Start(before))?;
        io::copy(&mut fs::File::open("/dev/urandom")?.take(bytes - before), &mut file)?;
    }
    Ok(())
}

/// Removes what a start has replaced by the member's database: the snapshots, and the databases that were set aside.
pub fn tidy(disk: &RealDisk) -> Result<(), Fatal> {
    failpoint!("migration_before_removal");
    folder::remove_aside(&disk.resolve(MEMBER_DIR));
    snapshot::remove_all(disk, SNAP_DIR)
}
