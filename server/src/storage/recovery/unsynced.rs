//! Remembers that a data directory was written without syncs (`--unsafe-no-fsync`).
//!
//! Such writes survive the end of the process, but perhaps not a power cut. So the member writes the id of the machine's boot
//! to a file. A start in a later boot warns that data may be missing. The first start with syncs makes all files durable.

use super::{SNAP_DIR, WAL_DIR};
use crate::storage::disk::RealDisk;
use anyhow::{Context, Result};
use mechi_core::disk::{self, Disk, join};
use std::io::ErrorKind;

/// This file holds the id of the boot in which the directory was last written without syncs.
const NOTE: &str = "member/unsynced";

/// Put before the error when the log cannot be opened after the machine was started again.
pub(super) const LOST: &str = "this member ran with --unsafe-no-fsync before the machine was started again, so that what the \
                        disk had not taken by then is lost";

/// What the file says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Unsynced {
    /// The file exists.
    is_noted: bool,
    /// The machine was started again since, so data may be missing.
    pub is_doubtful: bool,
}

/// Reads the file, before the log is opened, and warns. With syncs it also makes the directory's files durable.
pub(super) fn look(disk: &RealDisk, machine_boot: &str) -> Result<Unsynced> {
    let noted = match disk::read(disk, NOTE) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(String::from_utf8_lossy(&read?).into_owned()),
    };
    let is_doubtful = noted.as_ref().is_some_and(|boot| boot != machine_boot);
    if is_doubtful {
        tracing::warn!(
            "this member ran with --unsafe-no-fsync before the machine was started again: if the machine lost its power or \
             crashed, writes that were acknowledged may be missing"
        );
    }
    if !disk.syncs() {
        tracing::warn!(
            "--unsafe-no-fsync: this member does not wait for the disk, so that a power cut or a crash of the machine may \
             lose acknowledged writes and the whole directory; use it for tests only"
        );
    } else if noted.is_some() {
        [WAL_DIR, SNAP_DIR, "member"].into_iter().try_for_each(|dir| sync_files(disk, dir))?;
    }
    Ok(Unsynced { is_noted: noted.is_some(), is_doubtful })
}

/// Updates the file once the log is open. If the log cannot be opened, the file stays, since it may be the reason.
pub(super) fn note(disk: &RealDisk, found: Unsynced, machine_boot: &str) -> Result<()> {
    match (disk.syncs(), found.is_noted) {
        (true, true) => {
            disk.unlink(NOTE).and_then(|()| disk.sync_dir("member")).with_context(|| format!("remove {NOTE}"))
        }
        (false, is_noted) if found.is_doubtful || !is_noted => {
            disk::write_atomic(disk, NOTE, machine_boot.as_bytes()).with_context(|| format!("write {NOTE}"))
        }
        _ => Ok(()),
    }
}

/// Makes the files in one folder durable, and their names.
fn sync_files(disk: &RealDisk, dir: &str) -> Result<()> {
    let files = disk.list(dir)?.into_iter().map(|name| join(dir, &name)).filter(|path| disk.resolve(path).is_file());
    for path in files {
        disk.sync_path(&disk.resolve(&path)).with_context(|| format!("sync {path}"))?;
    }
    disk.sync_dir(dir).with_context(|| format!("sync {dir}"))
}
