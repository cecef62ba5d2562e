//! Replaces the damaged files of a member with a snapshot that was fetched from another one.
//!
//! The identity is moved first and written last. In between, the directory holds data without an identity, so a start
//! after a crash finds damage, and repairs it again.

use super::identity::{self, Identity};
use super::{LOCK, LOG_LOCK, Locks, SNAP_DIR, Settings, WAL_DIR, folder, founders, lock, set_stores_aside, wal_pair};
use crate::storage::disk::RealDisk;
use crate::storage::store::SledStore;
use anyhow::{Context, Result};
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, join};
use mechi_core::recovery::repair;
use mechi_core::snapshot;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::StateMeta;
use std::fs;
use std::os::unix::fs::MetadataExt;

/// The folder into which the snapshot is fetched.
pub const FETCHED_DIR: &str = "member/fetched";

/// The damaged files of the last repair. The WAL's stay on their own disk, in a subfolder of that name.
pub const DAMAGED_DIR: &str = "member/damaged";

const DAMAGED: &str = "damaged";

/// This file exists while files are replaced.
pub(super) const UNDER_WAY: &str = "member/repairing";

/// What the intact files of a damaged directory still say.
#[derive(Debug, Default)]
pub struct Remains {
    /// The identity.
    pub identity: Option<Identity>,
    /// The cluster's id.
    pub cluster_id: Option<u64>,
    /// The cluster's `founding`; 0 if it is not known.
    pub founding: u32,
    /// Members that the cluster has or had.
    pub members: Vec<pb::Member>,
}

/// Locks a damaged directory, and reads what is left.
///
/// - Errors: another process uses the directory.
pub fn examine(disk: &RealDisk) -> Result<(Remains, Locks)> {
    let mut locks = vec![lock(disk, LOCK, disk.root(), "data directory")?];
    if disk.has_log_elsewhere() {
        locks.push(lock(disk, LOG_LOCK, &disk.resolve(WAL_DIR), "the WAL's directory")?);
    }
    let checkpoint = Checkpoint::load(&SledStore::new(disk.clone(), folder::STORE_DIR, SNAP_DIR)).ok().flatten();
    let manifests = snapshot::list(disk, SNAP_DIR).map(|(manifests, _)| manifests).unwrap_or_default();
    let metas = manifests.into_iter().map(|manifest| manifest.meta).chain(checkpoint.map(|checkpoint| checkpoint.meta));
    let newest = metas.max_by_key(|meta| meta.applied_index).unwrap_or_default();
    let (identity, first) = (Identity::load(disk).ok().flatten(), founders::read(disk).unwrap_or_default());
    let ids = identity.iter().map(|identity| identity.cluster_id).chain([newest.cluster_id, first.cluster_id]);
    let cluster_id = ids.into_iter().find(|id| *id != 0);
    let StateMeta { founding, mut members, .. } = newest;
    members.extend(first.members);
    Ok((Remains { identity, cluster_id, founding, members }, locks))
}

/// Moves WAL, snapshots and identity aside, and makes the member of `settings` from `snapshot` in [`FETCHED_DIR`].
///
/// - Shape: the directory is locked, and the snapshot covers a barrier ([`repair`]).
pub fn install(disk: &RealDisk, settings: &Settings, snapshot: &Manifest) -> Result<()> {
    let [wal_aside, snap_aside] = aside(disk);
    // After an interrupted repair, the folders have the files that were damaged at first.
    if !disk.resolve(UNDER_WAY).try_exists()? {
        own_files::remove(disk, Folder::Member, "member", DAMAGED);
        own_files::remove(disk, Folder::Wal, WAL_DIR, DAMAGED);
    }
    // A start after a crash finds the cluster through this file.
    founders::store(disk, settings.identity.cluster_id, &settings.founders)?;
    disk::write_atomic(disk, UNDER_WAY, b"damaged files are being replaced\n")?;
    for dir in [WAL_DIR, SNAP_DIR, DAMAGED_DIR, &wal_aside, &snap_aside] {
        disk::ensure_dir(disk, dir)?;
    }
    move_files(disk, "member", DAMAGED_DIR, |name| [identity::PATH, "member/pair"].contains(&&*join("member", name)))?;
    set_stores_aside(disk.root())?;
    move_files(disk, WAL_DIR, &wal_aside, is_of_wal)?;
    move_files(disk, SNAP_DIR, &snap_aside, |name| own_files::is_chunk(name) || own_files::is_manifest(name))?;
    let is_needed = |name: &str| name == snapshot.name() || snapshot.chunks.iter().any(|chunk| chunk.name() == name);
    move_files(disk, FETCHED_DIR, SNAP_DIR, is_needed)?;
    repair::begin_wal(disk, WAL_DIR, settings.wal, snapshot)?;
    wal_pair::tie(disk, true)?;
    settings.identity.store(disk)?;
    disk::remove(disk, UNDER_WAY)?;
    own_files::remove(disk, Folder::Member, "member", "fetched");
    Ok(disk.sync_dir("member")?)
}

/// The folders to which a repair moves the WAL and the snapshots.
fn aside(disk: &RealDisk) -> [String; 2] {
    let wal = if disk.has_log_elsewhere() { join(WAL_DIR, DAMAGED) } else { join(DAMAGED_DIR, "wal") };
    [wal, join(DAMAGED_DIR, "snap")]
}

/// Deletes the WAL and the snapshots that a finished repair has replaced; returns their bytes. [`done_at`] stays.
pub(super) fn remove_replaced(disk: &RealDisk) -> Result<u64> {
    if folder::is_there(&disk.resolve(UNDER_WAY))? {
        return Ok(0);
    }

    let [wal, snapshots] = aside(disk);
    let of_wal = own_files::remove_all(disk, Folder::Wal, &wal, |_| true);
    let of_snapshots = own_files::remove_all(disk, Folder::Snapshots, &snapshots, |_| true);
    Ok(of_wal.bytes + of_snapshots.bytes)
}

/// The Unix time of the last repair, as long as its damaged files are kept; else 0.
pub fn done_at(disk: &RealDisk) -> i64 {
    fs::metadata(disk.resolve(DAMAGED_DIR)).map_or(0, |folder| folder.mtime())
}

/// Whether the WAL has made a file; its folder may hold others.
fn is_of_wal(name: &str) -> bool {
    Folder::Wal.owns(name) && name != DAMAGED
}

/// Moves the `chosen` files between two folders, durably. If `to` has a file of the same name, that one stays.
fn move_files(disk: &RealDisk, from: &str, to: &str, chosen: impl Fn(&str) -> bool) -> Result<()> {
    for name in disk.list(from)?.into_iter().filter(|name| chosen(name)) {
        let (source, target) = (disk.resolve(&join(from, &name)), disk.resolve(&join(to, &name)));
        let is_useless = own_files::is_spare(&name) || target.try_exists()?;
        let moved = if is_useless { fs::remove_file(&source) } else { fs::rename(&source, &target) };
        moved.with_context(|| format!("move {} to {}", source.display(), target.display()))?;
    }
    disk.sync_dir(to)?;
    Ok(disk.sync_dir(from)?)
}
