//! The data directory as a folder of the operating system: creating, protecting and measuring it.

mod etcd_leftovers;
mod unused_stores;

pub use super::unique_id::{machine_boot, unique_name};
pub use crate::storage::layout::STORE_DIR;
pub use etcd_leftovers::{UNFINISHED, has_etcd_wal, is_own, refuse_foreign};
pub use unused_stores::{aside, remove_aside, return_foreign, stores};
pub(super) use unused_stores::{move_into_place, set_stores_aside};

use crate::storage::disk::RealDisk;
use anyhow::{Context, Result, bail};
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// The permission bits for the group and for other users.
const GROUP_AND_OTHER_BITS: u32 = 0o077;

/// Creates a folder and its parents, unless it exists. `what` names it in errors, such as `data directory`.
pub fn ensure(disk: &RealDisk, folder: &Path, what: &str) -> Result<()> {
    let shown = folder.display();
    match fs::metadata(folder) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => bail!("{what} {shown} is not a directory"),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).with_context(|| format!("stat {what} {shown}")),
        Err(_) if fs::symlink_metadata(folder).is_ok() => {
            bail!("{what} {shown} is a link to a folder that is not there")
        }
        Err(_) => create_durably(disk, folder).with_context(|| format!("create {what} {shown}")),
    }
}

/// Creates a folder and its missing parents, and makes each of them durable.
fn create_durably(disk: &RealDisk, folder: &Path) -> io::Result<()> {
    let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !parent.exists() {
        create_durably(disk, parent)?;
    }

    match DirBuilder::new().mode(0o700).create(folder) {
        // Another member that starts at the same time may have created a common parent.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && folder.is_dir() => {}
        created => created?,
    }

    match disk.sync_path(parent) {
        // This user may write in the parent but not read it, so the parent cannot be synced.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Whether a path exists. Unlike `Path::exists`, this returns an error if it cannot tell.
pub fn is_there(path: &Path) -> Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(error) if is_absence(&error) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("stat {}", path.display())),
    }
}

fn is_absence(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Makes a member's folder private to its owner, or warns that this has failed.
///
/// Every start repeats this, because a volume may be mounted with any mode, and some systems grant a group access to
/// the files at every mount.
pub fn protect(member: &Path) {
    let folder = member.display();
    match make_private(member) {
        Ok(true) => {}
        Ok(false) => tracing::warn!(%folder, "other users may read the data: this file system keeps no permissions"),
        Err(error) => {
            tracing::warn!(%folder, %error, "other users may read the data: the permissions cannot be changed")
        }
    }
}

/// Removes the permissions of group and others. Returns whether the file system has kept the change.
fn make_private(folder: &Path) -> io::Result<bool> {
    let mode = fs::metadata(folder)?.mode();
    if mode & GROUP_AND_OTHER_BITS == 0 {
        return Ok(true);
    }

    fs::set_permissions(folder, fs::Permissions::from_mode(mode & !GROUP_AND_OTHER_BITS & 0o7777))?;
    Ok(fs::metadata(folder)?.mode() & GROUP_AND_OTHER_BITS == 0)
}

/// Returns the total size of all files under a folder, skipping those that cannot be read.
pub fn bytes(folder: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(folder) else { return 0 };
    let entry_bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.flatten().map(entry_bytes).sum()
}
