//! Runs the core's salvage on a data directory: for a start whose own files do not suffice one by one, and for an
//! export.

use super::folder::{self, STORE_DIR};
use super::identity::Identity;
use super::{SNAP_DIR, WAL_DIR};
use crate::limits::SALVAGE_MISSES_MAX;
use crate::storage::disk::RealDisk;
use crate::storage::store::{LOG, SledStore};
use anyhow::{Context, Result};
use mechi_core::disk::{self, Disk, join};
use mechi_core::salvage::{Damaged, Remains, Salvage, Scratch};
use mechi_core::snapshot::chunk::Chunk;
use mechi_core::store::Store;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::Index;
use std::fs;
use std::path::{Path, PathBuf};

/// The folder in which a start salvages. Nothing in it is needed afterwards.
const SCRATCH_DIR: &str = "member/salvage";

/// The files of a database, which are never opened for writing.
pub struct DatabaseFiles {
    folder: PathBuf,
    /// Where a generation is copied to be opened, since sled writes then.
    scratch: PathBuf,
}

impl DatabaseFiles {
    /// Of the database of a data directory and those that failed starts have set aside, the one that has most.
    pub fn find(data_dir: &Path, scratch: &Path) -> Self {
        let folders = folder::aside(&data_dir.join("member")).unwrap_or_default().into_iter();
        let files = |folder| Self { folder, scratch: scratch.to_owned() };
        let rank = |files: &Self| {
            let index = files.checkpoint().and_then(Checkpoint::from_bytes).map(|it| it.meta.applied_index);
            (index, folder::bytes(&files.folder))
        };
        let all = folders.chain([data_dir.join(STORE_DIR)]).map(files);
        all.max_by_key(rank).expect("there is at least one")
    }

    fn read_blocks(&self, id: u64) -> std::io::Result<Vec<u8>> {
        let (name, copy) = (format!("{id:08}"), self.scratch.join("copy"));
        fs::create_dir_all(copy.join(&name))?;
        for file in fs::read_dir(self.folder.join(&name))?.flatten().filter(|file| file.path().is_file()) {
            fs::copy(file.path(), copy.join(&name).join(file.file_name()))?;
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
        fs::remove_dir_all(copy).map(|()| bytes)
    }
}

impl Remains for DatabaseFiles {
    fn checkpoint(&self) -> Option<Vec<u8>> {
        fs::read(self.folder.join("checkpoint")).ok()
    }

    fn generations(&self) -> Vec<u64> {
        RealDisk::new(&self.folder).list("").unwrap_or_default().iter().flat_map(|name| name.parse()).collect()
    }

    fn file(&self, id: u64) -> Vec<u8> {
        let path = self.folder.join(format!("{id:08}")).join(LOG);
        fs::read(&path)
            .inspect_err(|error| tracing::warn!(file = %path.display(), %error, "not salvaged"))
            .unwrap_or_default()
    }

    fn blocks(&self, id: u64) -> Vec<u8> {
        self.read_blocks(id)
            .inspect_err(|error| tracing::warn!(generation = id, %error, "not salvaged"))
            .unwrap_or_default()
    }
}

/// Adds a snapshot to a locked data directory that its WAL continues, if the intact copies suffice for one. Returns its
/// index. Otherwise nothing has changed.
pub(super) fn add_snapshot(disk: &RealDisk, identity: &Identity, resident_bytes: u64) -> Result<Option<Index>> {
    remove_scratch(disk)?;
    let store = SledStore::new(disk.clone(), &join(SCRATCH_DIR, "store"), "none");
    let added = salvage(disk, identity, &store, resident_bytes);
    // Its files are removed anyway.
    let _ = store.close();
    remove_scratch(disk)?;
    added
}

fn salvage(disk: &RealDisk, identity: &Identity, store: &SledStore, resident_bytes: u64) -> Result<Option<Index>> {
    let dir = &join(SCRATCH_DIR, "snap");
    [SCRATCH_DIR, dir].into_iter().try_for_each(|dir| disk::ensure_dir(disk, dir))?;
    let database = &DatabaseFiles::find(disk.root(), &disk.resolve(SCRATCH_DIR));
    let Identity { cluster_id, voters, .. } = identity;
    let member = Damaged { disk, wal: WAL_DIR, snapshots: SNAP_DIR, database, cluster_id: *cluster_id, voters };
    let Some(manifest) = Salvage::new(member, Scratch { disk, dir, store, resident_bytes }).complete()? else {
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
pub(super) fn remove_scratch(disk: &RealDisk) -> Result<()> {
    let scratch = disk.resolve(SCRATCH_DIR);
    if folder::is_there(&scratch)? {
        fs::remove_dir_all(&scratch).with_context(|| format!("remove {}", scratch.display()))?;
    }
    Ok(())
}
