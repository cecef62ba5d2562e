//! Remembers that a data directory was written without syncs (`--unsafe-no-fsync`).
//!
//! Such writes survive a crash of the process, but a power cut may lose them. So the member stores the machine's boot
//! id in a file. If a later start finds another boot id there, the machine has rebooted, and the start warns that data
//! may be missing. The first start with syncs enabled makes all files durable.

use super::refusal::Damaged;
use crate::storage::disk::RealDisk;
use crate::storage::layout::{MEMBER_DIR, RECEIVED_DIR, SNAP_DIR, STORE_DIR, STORE_DIR_V3, WAL_DIR};
use anyhow::{Context, Result};
use mechi_core::disk::own_files::Folder;
use mechi_core::disk::{self, Disk, join};
use std::fs::Metadata;
use std::io::ErrorKind;

/// This file holds the id of the boot in which the directory was last written without syncs.
const BOOT_ID_PATH: &str = "member/unsynced";

/// The likely cause of damage that is found in a later boot.
const DAMAGE_CAUSE: &str = "this member ran with --unsafe-no-fsync before the machine was started again, so that \
                            what the disk had not taken by then is lost";

/// When the directory was written without syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unsynced {
    /// All earlier writes were synced.
    No,
    /// The machine has not rebooted since the unsynced writes, so none of them is lost.
    InThisBoot,
    /// The machine has rebooted since the unsynced writes, so some may be lost.
    InEarlierBoot,
}

impl Unsynced {
    /// Reads the stored boot id, and warns if writes may be lost. If syncs are enabled now, also makes the unsynced
    /// files durable. Call it before the WAL is opened.
    pub(super) fn check(disk: &RealDisk, machine_boot: &str) -> Result<Self> {
        let unsynced = match disk::read(disk, BOOT_ID_PATH) {
            Ok(boot) if String::from_utf8_lossy(&boot) == machine_boot => Self::InThisBoot,
            Ok(_) => Self::InEarlierBoot,
            Err(error) if error.kind() == ErrorKind::NotFound => Self::No,
            Err(error) => return Err(error.into()),
        };
        if unsynced == Self::InEarlierBoot {
            tracing::warn!(
                "this member ran with --unsafe-no-fsync before the machine was started again: if the machine lost its \
                 power or crashed, writes that were acknowledged may be missing"
            );
        }

        if !disk.syncs() {
            tracing::warn!(
                "--unsafe-no-fsync: this member does not wait for the disk, so that a power cut or a crash of the \
                 machine may lose acknowledged writes and the whole directory; use it for tests only"
            );
        } else if unsynced != Self::No {
            for dir in [STORE_DIR, STORE_DIR_V3, RECEIVED_DIR] {
                sync_tree(disk, dir, Folder::Database)?;
            }
            for dir in [WAL_DIR, SNAP_DIR, MEMBER_DIR] {
                sync_files(disk, dir)?;
            }
            disk.sync_dir("").context("sync the data directory")?;
        }
        Ok(unsynced)
    }

    /// Stores the boot id if this start runs without syncs, and otherwise removes it.
    ///
    /// Call it only after the WAL was opened. If opening fails, the next start needs the old boot id to explain the
    /// damage.
    pub(super) fn update(self, disk: &RealDisk, machine_boot: &str) -> Result<()> {
        if disk.syncs() && self != Self::No {
            let removed = disk.unlink(BOOT_ID_PATH).and_then(|()| disk.sync_dir(MEMBER_DIR));
            removed.with_context(|| format!("remove {BOOT_ID_PATH}"))?;
        } else if !disk.syncs() && self != Self::InThisBoot {
            disk::write_atomic(disk, BOOT_ID_PATH, machine_boot.as_bytes())
                .with_context(|| format!("write {BOOT_ID_PATH}"))?;
        }
        Ok(())
    }

    /// Adds a hint about `--unsafe-no-fsync` to an error that lost writes may have caused.
    pub(super) fn explain(self, error: anyhow::Error) -> anyhow::Error {
        if self == Self::InEarlierBoot && error.is::<Damaged>() { error.context(DAMAGE_CAUSE) } else { error }
    }
}

/// Syncs a folder of this kind if it exists, and the subfolders that Mechi makes in it.
fn sync_tree(disk: &RealDisk, dir: &str, kind: Folder) -> Result<()> {
    if !stat(disk, dir)?.is_some_and(|found| found.is_dir()) {
        return Ok(());
    }

    for name in disk.list(dir)? {
        if let Some(subfolder) = kind.subfolder(&name) {
            sync_tree(disk, &join(dir, &name), subfolder)?;
        }
    }
    sync_files(disk, dir)
}

/// Syncs each file in a folder, and then the folder itself.
fn sync_files(disk: &RealDisk, dir: &str) -> Result<()> {
    for name in disk.list(dir)? {
        let path = join(dir, &name);
        if stat(disk, &path)?.is_some_and(|found| found.is_file()) {
            disk.sync_path(&disk.resolve(&path)).with_context(|| format!("sync {path}"))?;
        }
    }

    disk.sync_dir(dir).with_context(|| format!("sync {dir}"))
}

/// The metadata of `path`; `None` if it does not exist.
fn stat(disk: &RealDisk, path: &str) -> Result<Option<Metadata>> {
    match disk.resolve(path).metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some).with_context(|| format!("stat {path}")),
    }
}
