//! Makes the base that a start has chosen the member's database. This also migrates the directory of an older version.
//!
//! The WAL is open by then, and continues the base. Each step leaves files from which the next start can go on, so a
//! kill or a full disk loses nothing. The former database is only renamed, and is deleted once the member runs.

use super::doubts::Doubt;
use super::{folder, free_space};
use crate::failpoint::failpoint;
use crate::storage::disk::RealDisk;
use crate::storage::disk_size::lacks_room;
use crate::storage::layout::{MEMBER_DIR, RECEIVED_DIR, SNAP_DIR, STORE_DIR, STORE_DIR_V3};
use crate::storage::store::SledStore;
use anyhow::{Context, Result};
use mechi_core::apply::state::State;
use mechi_core::disk::own_files::{self, Folder};
use mechi_core::disk::{self, Disk};
use mechi_core::limits::STORE_SPARE_BYTES;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore;
use mechi_core::snapshot::{self, manifest::Manifest};
use mechi_core::store::Store;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;

/// The stored state that the WAL continues.
pub(super) enum Base {
    /// The checkpoint of this database: the member's own, or one that it has received.
    Database(Box<SledStore>),
    /// A snapshot that an older version or a takeover has left.
    Snapshot(Box<Manifest>),
    /// None, since the WAL has every entry.
    Empty,
}

impl Base {
    /// Makes the base durable, since the WAL will rely on it. A process that was killed may have left its last names
    /// only in the page cache.
    pub(super) fn make_durable(&self, disk: &RealDisk) -> Result<(), Fatal> {
        match self {
            Self::Database(store) => {
                let synced = disk.sync_dir(store.dir()).and_then(|()| disk.sync_dir(MEMBER_DIR));
                synced.map_err(disk::fatal(format!("sync {}", store.dir())))
            }
            Self::Snapshot(manifest) => snapshot::make_durable(disk, SNAP_DIR, manifest),
            Self::Empty => Ok(()),
        }
    }

    /// Whether it is a database from a peer.
    pub(super) fn is_received(&self) -> bool {
        matches!(self, Self::Database(store) if store.dir() == RECEIVED_DIR)
    }

    /// Returns the member's database, with the base's state and nothing newer. It has no checkpoint if that is empty.
    pub(super) fn install(self, disk: &RealDisk, catalog: Option<&Catalog>) -> Result<SledStore> {
        let store = match self {
            Self::Database(store) => adopt(disk, *store, catalog)?,
            Self::Snapshot(manifest) => convert(disk, &manifest)?,
            Self::Empty => {
                folder::set_stores_aside(disk, None)?;
                SledStore::new(disk.clone(), STORE_DIR)
            }
        };

        Doubt::Suspect.clear(disk).context("note that the database is intact")?;
        make_room(disk, 0)?;
        Ok(store)
    }
}

/// Restores the state of an installed base.
pub(super) fn restore(store: &SledStore) -> Result<(State, Catalog), Fatal> {
    if store.checkpoint()?.is_none() {
        return Ok((State::empty(), Catalog::new(Sizes::default())));
    }
    restore::reload(store, Sizes::default())
}

/// Removes a database that was received in part, or is of no use.
pub fn remove_received(disk: &RealDisk) {
    own_files::remove(disk, Folder::Member, MEMBER_DIR, &RECEIVED_DIR[MEMBER_DIR.len() + 1..]);
}

/// Gives a database its place, and makes it writable. `catalog` is that of its checkpoint, if it was restored already.
fn adopt(disk: &RealDisk, mut store: SledStore, catalog: Option<&Catalog>) -> Result<SledStore> {
    let former = disk.resolve(store.dir());
    folder::set_stores_aside(disk, Some(&former))?;

    let is_from_older_version = store.dir() == STORE_DIR_V3;
    if store.dir() != STORE_DIR {
        failpoint!("store_before_rename");
        folder::move_into_place(disk, &former, &disk.resolve(STORE_DIR))?;
        failpoint!("store_after_rename");
        store = SledStore::new(disk.clone(), STORE_DIR);
        store.checkpoint()?;
    }
    store.set_may_write(true);

    if let Some(checkpoint) = catalog.and_then(Catalog::stored_checkpoint) {
        checkpoint.remove_others(&store)?;
    }
    if is_from_older_version {
        add_seals(&store)?;
    }
    Ok(store)
}

/// Gives the generations of an older version their parity, before the snapshot goes that has protected them so far. If
/// that is interrupted, or the disk is full, the scrubber adds the rest.
fn add_seals(store: &SledStore) -> Result<(), Fatal> {
    let checkpoint = Checkpoint::load(store)?;
    for generation in checkpoint.iter().flat_map(|checkpoint| &checkpoint.generations) {
        store.heal(generation.id(), generation.blocks());
    }
    Ok(())
}

/// Fills a new database from a snapshot, which stays until that has its checkpoint.
fn convert(disk: &RealDisk, manifest: &Manifest) -> Result<SledStore> {
    folder::set_stores_aside(disk, None)?;
    make_room(disk, manifest.tally.bytes)?;

    let store = SledStore::new(disk.clone(), STORE_DIR);
    restore::fill(&store, disk, SNAP_DIR, manifest, Sizes::default())?;
    Ok(store)
}

/// Deletes expendable files, the least useful first, until the disk has room for a database with `bytes` of records, or
/// no such file is left.
fn make_room(disk: &RealDisk, bytes: u64) -> Result<()> {
    let needed_bytes = bytes.saturating_add(STORE_SPARE_BYTES).saturating_mul(2);
    let is_short = || lacks_room(disk.root(), needed_bytes);
    if is_short() {
        free_space::free_spare(disk)?;
    }
    if is_short() {
        free_space::free_ballast(disk)?;
    }
    Ok(())
}
