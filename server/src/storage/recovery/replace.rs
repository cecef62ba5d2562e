//! Replaces the damaged files of a member with a database that was received from a peer.
//!
//! The identity file is moved aside first, and written again last. If the process crashes in between, the next start
//! finds data without an identity, treats that as damage, and repeats the repair.

use super::identity::{self, Identity};
use super::locks::{Locks, lock_data_dir, lock_wal_dir};
use super::remains::read_checkpoint;
use super::{Settings, folder, founders, wal_pair};
use crate::storage::disk::{RealDisk, is_lost};
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR, STORE_DIR, STORE_DIR_V3, WAL_DIR};
use anyhow::{Context, Result};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, join};
use mechi_core::outcome::Fatal;
use mechi_core::recovery::repair;
use mechi_core::snapshot;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::{Index, Term};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::StateMeta;
use std::fs;
use std::os::unix::fs::MetadataExt;

/// The folder that keeps the damaged files of the last repair. With `--wal-dir`, the WAL's files go to
/// `<wal-dir>/damaged` instead.
pub const DAMAGED_DIR: &str = "member/damaged";

const DAMAGED: &str = "damaged";

/// This file exists while files are replaced.
pub(super) const REPAIR_MARKER: &str = "member/repairing";

/// What can still be read from a damaged data directory.
#[derive(Debug, Default)]
pub struct Remains {
    /// The identity, if its file is intact.
    pub identity: Option<Identity>,
    /// The cluster's id, from any file that has it.
    pub cluster_id: Option<u64>,
    /// The number that distinguishes clusters that were founded separately with equal ids; 0 if it is not known.
    pub founding: u32,
    /// Members that the cluster has or had.
    pub members: Vec<pb::Member>,
}

/// Locks a damaged directory, and reads what is left.
///
/// # Errors
///
/// Another process uses the directory, or the checkpoint or the snapshots' folder is inaccessible.
pub fn examine(disk: &RealDisk) -> Result<(Remains, Locks)> {
    let mut locks = vec![lock_data_dir(disk)?];
    if disk.has_separate_wal_dir() {
        locks.push(lock_wal_dir(disk)?);
    }

    let newest = newest_meta(disk)?;
    let identity = Identity::load(disk).ok().flatten();
    let founders = founders::read(disk).unwrap_or_default();

    let identity_cluster_id = identity.as_ref().map_or(0, |identity| identity.cluster_id);
    let cluster_id = [identity_cluster_id, newest.cluster_id, founders.cluster_id].into_iter().find(|id| *id != 0);
    let StateMeta { founding, mut members, .. } = newest;
    members.extend(founders.members);
    Ok((Remains { identity, cluster_id, founding, members }, locks))
}

/// The metadata of the newest readable checkpoint or snapshot; empty if there is none.
pub fn newest_meta(disk: &RealDisk) -> Result<StateMeta> {
    let mut checkpoints = Vec::new();
    for dir in [STORE_DIR_V3, STORE_DIR] {
        checkpoints.extend(read_checkpoint(&disk.resolve(dir))?.and_then(Checkpoint::from_bytes));
    }
    let (manifests, _) = match snapshot::list(disk, SNAP_DIR) {
        Ok(listed) => listed,
        // A lost folder counts as empty.
        Err(Fatal::Io { source, .. }) if is_lost(&source) => Default::default(),
        Err(Fatal::Io { context, source }) => return Err(source).context(context),
        Err(error) => return Err(error.into()),
    };

    let metas = manifests
        .into_iter()
        .map(|manifest| manifest.meta)
        .chain(checkpoints.into_iter().map(|checkpoint| checkpoint.meta));
    Ok(metas.max_by_key(|meta| meta.applied_index).unwrap_or_default())
}

/// Moves the WAL, the database and the identity aside, and begins a WAL after the received database, which ends with
/// the entry `last`. The next start puts that database in its place.
///
/// The directory must be locked. The snapshot must include the repair's barrier, which is an entry that the other
/// members have committed without this member (see [`repair`]).
pub fn install(disk: &RealDisk, settings: &Settings, last: (Index, Term)) -> Result<()> {
    mark_under_way(disk, settings)?;
    move_damaged_aside(disk)?;

    repair::begin_wal(disk, WAL_DIR, settings.wal, last)?;
    let is_new_wal = true;
    wal_pair::tie(disk, is_new_wal)?;
    settings.identity.store(disk)?;

    disk::remove(disk, REPAIR_MARKER)?;
    Ok(disk.sync_dir(MEMBER_DIR)?)
}

/// Removes the files that the last finished repair has kept, and records durably that a new repair has begun.
fn mark_under_way(disk: &RealDisk, settings: &Settings) -> Result<()> {
    // Skip this if the previous repair was interrupted: the folders then hold the member's original files.
    if !disk.resolve(REPAIR_MARKER).try_exists()? {
        own_files::remove(disk, Folder::Member, MEMBER_DIR, DAMAGED);
        own_files::remove(disk, Folder::Wal, WAL_DIR, DAMAGED);
    }

    // The identity is about to be moved aside. After a crash, the next start finds the cluster through the founders'
    // file instead.
    founders::store(disk, settings.identity.cluster_id, &settings.founders)?;
    disk::write_atomic(disk, REPAIR_MARKER, b"damaged files are being replaced\n")?;
    Ok(())
}

fn move_damaged_aside(disk: &RealDisk) -> Result<()> {
    let wal_aside = damaged_wal_dir(disk);
    let snap_aside = damaged_snap_dir();
    for dir in [WAL_DIR, SNAP_DIR, DAMAGED_DIR, &wal_aside, &snap_aside] {
        disk::ensure_dir(disk, dir)?;
    }

    let identifies_member = |name: &str| join(MEMBER_DIR, name) == identity::PATH || name == wal_pair::FILE;
    move_files(disk, MEMBER_DIR, DAMAGED_DIR, identifies_member)?;

    // An interrupted repair may have kept a database already.
    let (own, kept) = (disk.resolve(STORE_DIR), disk.resolve(&damaged_store_dir()));
    if folder::is_there(&own)? && !folder::is_there(&kept)? {
        fs::rename(&own, &kept).with_context(|| format!("move {} to {}", own.display(), kept.display()))?;
        folder::return_foreign(Folder::Database, &kept, &own);
    }
    folder::set_stores_aside(disk, None)?;
    move_files(disk, WAL_DIR, &wal_aside, is_wal_file)?;
    move_files(disk, SNAP_DIR, &snap_aside, |name| own_files::is_chunk(name) || own_files::is_manifest(name))
}

/// The folder to which a repair moves the WAL. A rename cannot leave the WAL's file system.
fn damaged_wal_dir(disk: &RealDisk) -> String {
    if disk.has_separate_wal_dir() { join(WAL_DIR, DAMAGED) } else { join(DAMAGED_DIR, "wal") }
}

fn damaged_store_dir() -> String {
    STORE_DIR.replacen(MEMBER_DIR, DAMAGED_DIR, 1)
}

fn damaged_snap_dir() -> String {
    join(DAMAGED_DIR, "snap")
}

/// Deletes the WAL and the database that a finished repair has replaced, and returns their bytes. Their folder stays,
/// since [`last_repair_time`] reads its modification time.
pub(super) fn remove_replaced(disk: &RealDisk) -> Result<u64> {
    if folder::is_there(&disk.resolve(REPAIR_MARKER))? {
        return Ok(0);
    }

    let wal = own_files::remove_all(disk, Folder::Wal, &damaged_wal_dir(disk), |_| true);
    let snapshots = own_files::remove_all(disk, Folder::Snapshots, &damaged_snap_dir(), |_| true);
    let database = own_files::remove_all(disk, Folder::Database, &damaged_store_dir(), |_| true);
    Ok(wal.bytes + snapshots.bytes + database.bytes)
}

/// Returns the Unix time of the last repair, or 0 if [`DAMAGED_DIR`] does not exist.
pub fn last_repair_time(disk: &RealDisk) -> i64 {
    fs::metadata(disk.resolve(DAMAGED_DIR)).map_or(0, |folder| folder.mtime())
}

/// Whether the file with this name is part of the WAL. The WAL's folder may contain other files too.
fn is_wal_file(name: &str) -> bool {
    Folder::Wal.owns(name) && name != DAMAGED
}

/// Moves the `chosen` files between two folders, durably. A file is deleted instead if it is a spare WAL segment, or if
/// `to` already contains a file with its name.
fn move_files(disk: &RealDisk, from: &str, to: &str, chosen: impl Fn(&str) -> bool) -> Result<()> {
    assert_ne!(from, to, "each file would be deleted as a duplicate of itself");

    for name in disk.list(from)?.into_iter().filter(|name| chosen(name)) {
        let source = disk.resolve(&join(from, &name));
        let target = disk.resolve(&join(to, &name));
        let is_useless = own_files::is_spare(&name) || target.try_exists()?;
        let moved = if is_useless { fs::remove_file(&source) } else { fs::rename(&source, &target) };
        moved.with_context(|| format!("move {} to {}", source.display(), target.display()))?;
    }

    disk.sync_dir(to)?;
    Ok(disk.sync_dir(from)?)
}
