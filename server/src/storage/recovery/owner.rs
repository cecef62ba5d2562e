//! Tells whose a data directory is, or that it is empty. A directory with data and without an identity is neither.

use super::identity::{self, Identity, UnknownFormat};
use super::small_files::ADVERTISED;
use super::wal_pair::{self, Tie};
use super::{SNAP_DIR, WAL_DIR, refusal, replace};
use crate::storage::disk::RealDisk;
use anyhow::{Context, Result, bail};
use mechi_core::disk::{self, Disk, join, own_files};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot;
use mechi_core::wal::Wal;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Reads a data directory's identity; `None` if the directory is empty or missing.
///
/// - Errors: a sentence with the directory and the cause; also if it holds data, but no identity.
pub fn owner(data_dir: &Path) -> Result<Option<Identity>> {
    let shown = data_dir.display();
    if std::fs::metadata(data_dir).is_ok_and(|found| !found.is_dir()) {
        bail!("data directory {shown} is not a directory");
    }
    read(&RealDisk::new(data_dir)).with_context(|| format!("open data directory {shown}"))
}

/// Whether opening this data directory would be its first start; errors: see [`owner`].
pub fn is_blank(data_dir: &Path) -> Result<bool> {
    Ok(owner(data_dir)?.is_none())
}

/// Like [`owner`]; it does not look at the WAL of `--wal-dir`, unless the directory names it.
pub(super) fn read(disk: &RealDisk) -> Result<Option<Identity>> {
    let disk = &RealDisk::new(disk.root());
    match Identity::load(disk) {
        Ok(None) if holds_data(disk)? => Err(missing(disk)),
        Err(error) if error.is::<io::Error>() => Err(refusal::unreadable(format!("{error:#}"), None)),
        Err(error) if !error.is::<UnknownFormat>() => Err(refusal::damaged(format!("{error:#}"), None)),
        found => found,
    }
}

/// Refuses a first start if the WAL's folder or that of the snapshots is in use, since it is not known whose they are.
///
/// This check comes before the WAL is opened, because opening writes to it.
pub(super) fn refuse_used(disk: &RealDisk) -> Result<()> {
    if disk.has_log_elsewhere() && holds_log(disk)? {
        bail!(
            "data directory {} holds no data, but {} holds the WAL of a member{}: give that member's --data-dir, or an \
             empty --wal-dir",
            disk.root().display(),
            disk.resolve(WAL_DIR).display(),
            Tie::read(disk, WAL_DIR)?.map(|tie| format!(" with its data in {}", tie.other)).unwrap_or_default()
        );
    }
    if snapshot_files(disk)?.is_empty() { Ok(()) } else { Err(missing(disk)) }
}

fn missing(disk: &RealDisk) -> anyhow::Error {
    let what =
        format!("data directory {} holds data, but the file {} is missing", disk.root().display(), identity::PATH);
    refusal::damaged(what, None)
}

/// Whether there is a file that a member writes only after its identity. etcd's files do not count.
fn holds_data(disk: &RealDisk) -> Result<bool> {
    let is_own =
        |name: &String| own_files::is_chunk(name) || snapshot::read_manifest(disk, &join(SNAP_DIR, name)).is_ok();
    let exists = |path: &str| disk.resolve(path).try_exists().with_context(|| format!("stat {path}"));
    if exists(ADVERTISED)?
        || exists(replace::UNDER_WAY)?
        || snapshot_files(disk)?.iter().any(is_own)
        || holds_log(disk)?
    {
        return Ok(true);
    }
    let Some(tie) = Tie::read(disk, "member")? else { return Ok(false) };
    holds_log(&disk.clone().with_log_in(Some(tie.other.into())))
}

/// Whether the WAL has content. An interrupted first start leaves an empty WAL, which may be used.
fn holds_log(disk: &RealDisk) -> Result<bool> {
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
