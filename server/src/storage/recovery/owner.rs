//! Tells which member owns a data directory, or that it is empty.
//!
//! A member that mistook a used directory for an empty one would forget its votes and writes. So a missing identity
//! file means a first start only if no other file shows that a member has run there. Otherwise, the directory is
//! damaged.

use super::identity::{self, Identity, UnknownFormat};
use super::small_files::ADVERTISED;
use super::wal_pair::{self, Tie};
use super::{refusal, remains, replace};
use crate::storage::disk::RealDisk;
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR, STORE_DIR, WAL_DIR};
use anyhow::{Context, Result, bail};
use mechi_core::disk::{self, Disk, join, own_files};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use mechi_core::wal::Wal;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Reads a data directory's identity; `None` if the directory is empty or missing.
///
/// # Errors
///
/// The identity is unreadable or damaged, or it is missing although the directory holds data.
pub fn owner(data_dir: &Path) -> Result<Option<Identity>> {
    let shown = data_dir.display();
    if std::fs::metadata(data_dir).is_ok_and(|found| !found.is_dir()) {
        bail!("data directory {shown} is not a directory");
    }

    read(&RealDisk::new(data_dir)).with_context(|| format!("open data directory {shown}"))
}

/// Whether opening this data directory would be its first start. Fails in the same cases as [`owner`].
pub fn is_blank(data_dir: &Path) -> Result<bool> {
    Ok(owner(data_dir)?.is_none())
}

/// Reads the identity like [`owner`]. When it looks for a WAL, it ignores `--wal-dir`, and checks only the default
/// folder and the folder that the last start has recorded.
pub(super) fn read(disk: &RealDisk) -> Result<Option<Identity>> {
    let disk = &RealDisk::new(disk.root());
    match Identity::load(disk) {
        Ok(None) if holds_data(disk)? => Err(missing_identity(disk)),
        Ok(identity) => Ok(identity),
        Err(error) if error.is::<io::Error>() => Err(refusal::unreadable(format!("{error:#}"), None)),
        Err(error) if error.is::<UnknownFormat>() => Err(error),
        Err(error) => Err(refusal::damaged(format!("{error:#}"), None)),
    }
}

/// Refuses a first start if a used WAL or snapshot files exist already. Without an identity, there is no way to tell
/// which member they belong to.
///
/// This check comes before the WAL is opened, because opening writes to it.
pub(super) fn refuse_used(disk: &RealDisk) -> Result<()> {
    if disk.has_separate_wal_dir() && holds_used_wal(disk)? {
        bail!(
            "data directory {} holds no data, but {} holds the WAL of a member{}: give that member's --data-dir, or an \
             empty --wal-dir",
            disk.root().display(),
            disk.resolve(WAL_DIR).display(),
            Tie::read(disk, WAL_DIR)?.map(|tie| format!(" with its data in {}", tie.other)).unwrap_or_default()
        );
    }

    if snapshot_files(disk)?.is_empty() { Ok(()) } else { Err(missing_identity(disk)) }
}

fn missing_identity(disk: &RealDisk) -> anyhow::Error {
    let what =
        format!("data directory {} holds data, but the file {} is missing", disk.root().display(), identity::PATH);
    refusal::damaged(what, None)
}

/// Whether there is a file that a member writes only after its identity. etcd's files do not count.
fn holds_data(disk: &RealDisk) -> Result<bool> {
    let exists = |path: &str| disk.resolve(path).try_exists().with_context(|| format!("stat {path}"));
    if exists(ADVERTISED)? || exists(replace::REPAIR_MARKER)? {
        return Ok(true);
    }
    if holds_database(disk)? || holds_snapshot(disk)? || holds_used_wal(disk)? {
        return Ok(true);
    }

    // The last start may have had its WAL in another folder.
    let Some(tie) = Tie::read(disk, MEMBER_DIR)? else { return Ok(false) };
    holds_used_wal(&disk.clone().with_wal_dir(Some(tie.other.into())))
}

/// Whether the directory contains a database with a checkpoint.
fn holds_database(disk: &RealDisk) -> Result<bool> {
    Ok(remains::read_checkpoint(&disk.resolve(STORE_DIR))?.is_some())
}

/// Whether the directory contains a snapshot file of Mechi. etcd's snapshots are named like manifests, so a file with
/// such a name must also decode as a manifest.
fn holds_snapshot(disk: &RealDisk) -> Result<bool> {
    let is_own =
        |name: &String| own_files::is_chunk(name) || snapshot::read_manifest(disk, &join(SNAP_DIR, name)).is_ok();
    Ok(snapshot_files(disk)?.iter().any(is_own))
}

/// Whether the WAL has content. An interrupted first start leaves an empty WAL, which may be used.
fn holds_used_wal(disk: &RealDisk) -> Result<bool> {
    if !wal_pair::has_log(disk, WAL_DIR)? {
        return Ok(false);
    }

    match Wal::is_blank(disk, WAL_DIR) {
        Err(Fatal::Corrupt { .. }) => Ok(true),
        is_blank => Ok(!is_blank?),
    }
}

/// The names of manifests and chunks; none if their folder is missing.
fn snapshot_files(disk: &RealDisk) -> Result<Vec<String>, Fatal> {
    let mut names = match disk.list(SNAP_DIR) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(disk::fatal(format!("list {SNAP_DIR}")))?,
    };
    names.retain(|name| own_files::is_manifest(name) || own_files::is_chunk(name));
    Ok(names)
}
