//! Reads the files of a data directory's databases as they are, for the checks of a start and for an export.

use super::identity::Identity;
use super::{folder, wal_tag};
use crate::storage::disk::{RealDisk, unless_lost};
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR, STORE_DIR, STORE_DIR_V3, WAL_DIR, generation_name};
use crate::storage::store::{LOG, Patches, Sealed, checkpoint_files};
use mechi_core::disk::own_files;
use mechi_core::disk::{self, Disk, File, join};
use mechi_core::outcome::Fatal;
use mechi_core::recovery::salvage::{Damaged, Remains};
use mechi_core::store::checkpoint::Checkpoint;
use std::io;
use std::path::{Path, PathBuf};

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

        for dir in [STORE_DIR_V3, STORE_DIR] {
            databases.push(Self::read(data_dir.join(dir))?);
        }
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

    /// The database's folder.
    pub fn folder(&self) -> &Path {
        &self.folder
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
