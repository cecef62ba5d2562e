//! Runs the core's salvage on a data directory: for a start whose own files do not suffice one by one, and for an
//! export.

use super::folder::{self, STORE_DIR};
use super::identity::Identity;
use super::{SNAP_DIR, WAL_DIR, wal_tag};
use crate::limits::SALVAGE_MISSES_MAX;
use crate::storage::disk::RealDisk;
use crate::storage::store::{LOG, SledStore};
use anyhow::Result;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::recovery::salvage::{Damaged, Evidence, Reading, Remains, Salvage, Scratch};
use mechi_core::snapshot::chunk::Chunk;
use mechi_core::store::Store;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::Index;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The folder in which a start rehearses and salvages. Nothing in it is needed afterwards.
pub(super) const SCRATCH_DIR: &str = "member/salvage";

/// The files of a database, which are never opened for writing.
pub struct DatabaseFiles {
    folder: PathBuf,
    /// Where a generation is copied to be opened, since sled writes then.
    scratch: PathBuf,
}

impl DatabaseFiles {
    /// The database of a data directory, and those that were set aside.
    pub fn all(data_dir: &Path, scratch: &Path) -> Vec<Self> {
        let folders = folder::aside(&data_dir.join("member")).unwrap_or_default().into_iter();
        let folders = folders.chain([data_dir.join(STORE_DIR)]);
        folders.map(|folder| Self { folder, scratch: scratch.to_owned() }).collect()
    }

    /// The one among [`DatabaseFiles::all`] that has most.
    pub fn fullest(all: &[Self]) -> &Self {
        let rank = |files: &&Self| {
            let index = files.checkpoint().and_then(Checkpoint::from_bytes).map(|found| found.meta.applied_index);
            (index, folder::bytes(&files.folder))
        };
        all.iter().max_by_key(rank).expect("there is at least one")
    }

    fn read_blocks(&self, id: u64) -> io::Result<Vec<u8>> {
        let name = format!("{id:08}");
        let copy = self.scratch.join("copy");
        let source = RealDisk::new(self.folder.join(&name));
        fs::create_dir_all(copy.join(&name))?;
        for file in source.list("")? {
            if Folder::Generation.owns(&file) && source.resolve(&file).is_file() {
                source.copy_readable(&file, &copy.join(&name).join(&file))?;
            }
        }

        let store = SledStore::new(RealDisk::new(&copy).with_syncs(false), ".", "none");
        let (mut bytes, mut misses) = (Vec::new(), 0);
        for block in 0..u32::MAX {
            match store.read(id, block..block + 1) {
                Ok(Some(read)) => {
                    bytes.extend(read);
                    misses = 0;
                }
                Ok(None) if misses < SALVAGE_MISSES_MAX => misses += 1,
                _ => break,
            }
        }
        // The copy is removed anyway.
        let _ = store.close();
        Ok(bytes)
    }
}

impl Remains for DatabaseFiles {
    fn checkpoint(&self) -> Option<Vec<u8>> {
        fs::read(self.folder.join("checkpoint")).ok()
    }

    fn generations(&self) -> Vec<u64> {
        RealDisk::new(&self.folder)
            .list("")
            .unwrap_or_default()
            .iter()
            .filter_map(|name| own_files::generation(name))
            .collect()
    }

    fn open(&self, id: u64) -> io::Result<impl File> {
        RealDisk::new(&self.folder).open_to_read(&format!("{id:08}/{LOG}"))
    }

    fn blocks(&self, id: u64) -> Vec<u8> {
        let blocks = self.read_blocks(id);
        own_files::remove(&RealDisk::new(&self.scratch), Folder::Scratch, "", "copy");
        blocks.inspect_err(|error| tracing::warn!(generation = id, %error, "not salvaged")).unwrap_or_default()
    }
}

/// The files of the member with this `identity`, as the core reads them.
pub(super) fn member_files<'a>(disk: &'a RealDisk, identity: &'a Identity) -> Damaged<'a, RealDisk> {
    Damaged {
        disk,
        wal: WAL_DIR,
        snapshots: SNAP_DIR,
        has_had_vouched: wal_tag::is_in(disk, "member"),
        member_id: identity.member_id,
        cluster_id: identity.cluster_id,
        voters: &identity.voters,
    }
}

/// Adds a snapshot to a locked data directory that its WAL continues, if the intact copies suffice for one. Returns its
/// index. Otherwise nothing has changed.
pub(super) fn add_snapshot(disk: &RealDisk, identity: &Identity, resident_bytes: u64) -> Result<Option<Index>> {
    remove_scratch(disk);
    let store = SledStore::new(disk.clone(), &join(SCRATCH_DIR, "store"), "none");
    let added = salvage(disk, identity, &store, resident_bytes);
    // Its files are removed anyway.
    let _ = store.close();
    remove_scratch(disk);
    added
}

fn salvage(disk: &RealDisk, identity: &Identity, store: &SledStore, resident_bytes: u64) -> Result<Option<Index>> {
    let dir = &join(SCRATCH_DIR, "snap");
    [SCRATCH_DIR, dir].into_iter().try_for_each(|dir| disk::ensure_dir(disk, dir))?;
    let databases = DatabaseFiles::all(disk.root(), &disk.resolve(SCRATCH_DIR));
    let member = member_files(disk, identity);
    let evidence = Evidence::read(&member, &databases, Reading::Confirmed)?;
    let scratch = Scratch { disk, dir, store, resident_bytes };
    let Some(manifest) = Salvage::new(member, DatabaseFiles::fullest(&databases), &evidence, scratch).complete()?
    else {
        return Ok(None);
    };
    // A manifest must not exist without its chunks.
    for names in [manifest.chunks.iter().map(Chunk::name).collect(), vec![manifest.name()]] {
        names
            .iter()
            .try_for_each(|name| fs::rename(disk.resolve(dir).join(name), disk.resolve(SNAP_DIR).join(name)))?;
        disk.sync_dir(SNAP_DIR)?;
    }
    Ok(Some(manifest.index()))
}

/// Removes what a salvage has left, as after a crash.
pub(super) fn remove_scratch(disk: &RealDisk) {
    own_files::remove(disk, Folder::Member, "member", "salvage");
}
