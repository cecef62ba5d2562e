//! The file locks that keep two processes from using one data directory or one WAL.

use crate::storage::disk::{RealDisk, RealLock};
use crate::storage::layout::WAL_DIR;
use anyhow::{Context, Result, bail};
use mechi_core::disk::Disk;
use std::io::ErrorKind;
use std::path::Path;

/// The lock file of the data directory.
pub(crate) const LOCK: &str = "lock";

/// The lock file of `--wal-dir`. Its name differs from [`LOCK`], because `--wal-dir` may be the data directory itself.
const WAL_LOCK: &str = "member/wal/log-lock";

/// The locks on the data directory and on the folder of `--wal-dir`.
pub type Locks = Vec<RealLock>;

pub(super) fn lock_data_dir(disk: &RealDisk) -> Result<RealLock> {
    lock(disk, LOCK, disk.root(), "data directory")
}

pub(super) fn lock_wal_dir(disk: &RealDisk) -> Result<RealLock> {
    lock(disk, WAL_LOCK, &disk.resolve(WAL_DIR), "the WAL's directory")
}

/// Locks `folder` through the lock file at `path`, and fails if it is not writable. `what` names the folder in errors.
fn lock(disk: &RealDisk, path: &str, folder: &Path, what: &str) -> Result<RealLock> {
    let folder = folder.display();
    match disk.lock(path) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("{what} {folder} is in use by another process"),
        lock => lock.with_context(|| format!("write to {what} {folder}")),
    }
}
