//! Runs the core's salvage on a data directory, for a start that has found damage and for an export.
//!
//! The database, the snapshots and the WAL overlap, so their intact parts together may still contain all data. A
//! *salvage* combines these parts into a new, complete snapshot. It only reads the original files, and works in a
//! scratch folder.

use super::identity::Identity;
use super::{folder, wal_tag};
use crate::storage::disk::{RealDisk, unless_lost};
use crate::storage::layout::{MEMBER_DIR, SCRATCH_DIR, SNAP_DIR, STORE_DIR, WAL_DIR, generation_name};
use crate::storage::store::{LOG, Patches, Sealed, SledStore, checkpoint_files};
use anyhow::Result;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::outcome::Fatal;
use mechi_core::recovery::salvage::{Damaged, Evidence, Reading, Remains, Salvage, Scratch};
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::Index;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The name of a snapshot folder that does not exist. A store normally replaces damaged records with copies from the
/// snapshots, and this name turns that off.
const NO_SNAPSHOTS: &str = "none";

/// The files of a database, which are never opened for writing.
pub struct DatabaseFiles {
    folder: PathBuf,
    /// The bytes of the checkpoint, unless it is missing or lost.
    checkpoint: Option<Vec<u8>>,
    generations: Vec<u64>,
}

impl DatabaseFiles {
    /// Finds the current database of a data directory, and all databases that were set aside.
    ///
    /// # Errors
    ///
    /// [`Fatal::Io`] if a folder or a checkpoint cannot be read for a reason other than damage. It may hold the only
    /// evidence that the WAL lacks writes.
    pub fn all(data_dir: &Path) -> Result<Vec<Self>, Fatal> {
        let member = data_dir.join(MEMBER_DIR);
        let mut databases = Vec::new();
        for name in list_unless_lost(&member)? {
            if own_files::is_aside(&name) {
                databases.push(Self::read(member.join(name))?);
            }
        }

        databases.push(Self::read(data_dir.join(STORE_DIR))?);
        Ok(databases)
    }

    /// Lists the generations and reads the checkpoint in advance, because [`Remains`] cannot report their errors.
    fn read(folder: PathBuf) -> Result<Self, Fatal> {
        let generations = list_unless_lost(&folder)?.iter().filter_map(|name| own_files::generation(name)).collect();
        let checkpoint = read_checkpoint(&folder)?;
        Ok(Self { folder, checkpoint, generations })
    }

    /// Chooses the database with the newest checkpoint from [`DatabaseFiles::all`], and among equals the largest.
    pub fn fullest(all: &[Self]) -> &Self {
        let rank = |files: &&Self| {
            let index = files.checkpoint().and_then(Checkpoint::from_bytes).map(|found| found.meta.applied_index);
            (index, folder::bytes(&files.folder))
        };
        all.iter().max_by_key(rank).expect("there is at least one")
    }

    /// Opens a generation without sled; `None` if its log cannot be opened.
    fn sealed(&self, id: u64) -> Option<Sealed> {
        let opened = Sealed::open(&RealDisk::new(&self.folder), &generation_name(id));
        opened.inspect_err(|error| tracing::warn!(generation = id, %error, "not salvaged")).ok()
    }
}

impl Remains for DatabaseFiles {
    fn checkpoint(&self) -> Option<Vec<u8>> {
        self.checkpoint.clone()
    }

    fn generations(&self) -> Vec<u64> {
        self.generations.clone()
    }

    fn open(&self, id: u64) -> io::Result<impl File> {
        RealDisk::new(&self.folder).open_to_read(&join(&generation_name(id), LOG))
    }

    fn patches(&self, id: u64) -> Patches {
        self.sealed(id).map(|mut sealed| sealed.restore().clone()).unwrap_or_default()
    }

    fn blocks(&self, id: u64) -> Vec<u8> {
        let Some(mut sealed) = self.sealed(id) else { return Vec::new() };
        sealed.restore();

        let mut bytes = Vec::new();
        for block in 0..sealed.block_count() {
            let intact_bytes = bytes.len();
            if !sealed.read(block..block + 1, &mut bytes) {
                bytes.truncate(intact_bytes);
            }
        }
        bytes
    }
}

/// Lists the names in a folder. A missing or lost folder counts as empty.
fn list_unless_lost(folder: &Path) -> Result<Vec<String>, Fatal> {
    let names = unless_lost(RealDisk::new(folder).list(""));
    names.map(Option::unwrap_or_default).map_err(disk::fatal(format!("read {}", folder.display())))
}

/// Reads the checkpoint of the database in `folder`; `None` if it is missing or lost.
pub(super) fn read_checkpoint(folder: &Path) -> Result<Option<Vec<u8>>, Fatal> {
    let stored = checkpoint_files::read(&RealDisk::new(folder), "");
    let stored = stored.map_err(disk::fatal(format!("read {}", folder.join("checkpoint").display())))?;
    Ok(stored.map(|stored| stored.bytes))
}

/// Describes the files of the member with this `identity` for the core.
pub(super) fn member_files<'a>(disk: &'a RealDisk, identity: &'a Identity) -> Result<Damaged<'a, RealDisk>, Fatal> {
    Ok(Damaged {
        disk,
        wal: WAL_DIR,
        snapshots: SNAP_DIR,
        has_had_vouched: wal_tag::is_in(disk, MEMBER_DIR).map_err(disk::fatal("read the member's tag"))?,
        member_id: identity.member_id,
        cluster_id: identity.cluster_id,
        voters: &identity.voters,
    })
}

/// Salvages a snapshot from which the WAL can be replayed, adds it to the data directory, and returns its index. The
/// directory must be locked.
///
/// Returns `None`, and changes nothing, if the intact copies do not suffice.
pub(super) fn add_snapshot(disk: &RealDisk, identity: &Identity, resident_bytes: u64) -> Result<Option<Index>> {
    remove_scratch(disk);
    let store = SledStore::new(disk.clone(), &join(SCRATCH_DIR, "store"), NO_SNAPSHOTS);
    let added = salvage(disk, identity, &store, resident_bytes);

    // A failed close does not matter, because the store's files are removed next.
    let _ = store.close();
    remove_scratch(disk);
    added
}

fn salvage(disk: &RealDisk, identity: &Identity, store: &SledStore, resident_bytes: u64) -> Result<Option<Index>> {
    let dir = &join(SCRATCH_DIR, "snap");
    disk::ensure_dir(disk, SCRATCH_DIR)?;
    disk::ensure_dir(disk, dir)?;

    let databases = DatabaseFiles::all(disk.root())?;
    let member = member_files(disk, identity)?;
    let evidence = Evidence::read(&member, &databases, Reading::Confirmed)?;
    let scratch = Scratch { disk, dir, store, resident_bytes };
    let salvaged = Salvage::new(member, DatabaseFiles::fullest(&databases), &evidence, scratch).complete()?;
    let Some(manifest) = salvaged else { return Ok(None) };

    publish(disk, dir, &manifest)?;
    Ok(Some(manifest.index()))
}

/// Moves a snapshot from `dir` to the member's snapshots.
fn publish(disk: &RealDisk, dir: &str, manifest: &Manifest) -> io::Result<()> {
    let move_file = |name: &str| fs::rename(disk.resolve(dir).join(name), disk.resolve(SNAP_DIR).join(name));

    // The chunks become durable first, since a manifest must not exist without them.
    for chunk in &manifest.chunks {
        move_file(&chunk.name())?;
    }
    disk.sync_dir(SNAP_DIR)?;

    move_file(&manifest.name())?;
    disk.sync_dir(SNAP_DIR)
}

/// Removes the scratch folder, which a crash may also have left behind.
pub(super) fn remove_scratch(disk: &RealDisk) {
    own_files::remove(disk, Folder::Member, MEMBER_DIR, "salvage");
}
