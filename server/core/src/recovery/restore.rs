//! Restores the state from the database's checkpoint, and fills a new database from a snapshot.
//!
//! A member starts with [`restore`], which reads only the keys. A state from elsewhere is first copied into a new
//! database by a [`Filling`], so every state passes the same checks.

use crate::apply::state::State;
use crate::disk::Disk;
use crate::mvcc::{Restore, Restored};
use crate::outcome::Fatal;
use crate::recovery::whole;
use crate::snapshot;
use crate::snapshot::manifest::Manifest;
use crate::store::Store;
use crate::store::catalog::{Catalog, Sizes};
use crate::store::checkpoint::Checkpoint;
use crate::store::entry::Entry;
use crate::store::tally::Tally;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;

/// Restores the state of a loaded checkpoint. It reads only the frames with the keys, so no value is in memory
/// afterwards.
///
/// The generations that the checkpoint does not list are removed from the store, but only once the state is known to be
/// whole.
///
/// # Errors
///
/// [`Fatal::EngineLost`] if a key frame is damaged, or if the records do not match the checkpoint's checksums.
pub fn restore(store: &impl Store, mut checkpoint: Checkpoint, sizes: Sizes) -> Result<(State, Catalog), Fatal> {
    let mut restore = Restore::new(checkpoint.meta.revision, checkpoint.meta.compact_revision)?;
    restore.reserve(checkpoint.expected_records());
    checkpoint.read_keys(store, &mut |head| restore.push(head))?;
    let restored = restore.finish()?;

    whole::check(&checkpoint.meta, checkpoint.tally, &restored)?;
    checkpoint.remove_others(store)?;

    // The database may contain compacted records that had not been swept yet. They were left out of the index, so no
    // later sweep would find them. Mark them as dead now.
    let Restored { mvcc, attachments, compacted } = restored;
    let mut catalog = Catalog::of(sizes, checkpoint.generations.clone());
    catalog.remove(&compacted);

    let mut state = State::from_meta(checkpoint.meta.clone(), mvcc)?;
    catalog.set_stored_checkpoint(checkpoint);
    state.leases.attach_restored(attachments);
    Ok((state, catalog))
}

/// Copies the snapshot in the folder `dir` into an empty store, and restores the state from there.
///
/// # Errors
///
/// [`Fatal::Corrupt`] if a chunk is damaged, or any error of [`restore`].
pub fn rebuild<D: Disk>(
    store: &impl Store,
    disk: &D,
    dir: &str,
    manifest: &Manifest,
    sizes: Sizes,
) -> Result<(State, Catalog), Fatal> {
    fill(store, disk, dir, manifest, sizes)?;
    reload(store, sizes)
}

/// Copies the snapshot in the folder `dir` into an empty store, and commits its checkpoint.
pub fn fill<D: Disk>(store: &impl Store, disk: &D, dir: &str, manifest: &Manifest, sizes: Sizes) -> Result<(), Fatal> {
    let mut filling = Filling::new(sizes);
    for chunk in &manifest.chunks {
        filling.add(store, &snapshot::read_chunk(disk, dir, chunk)?)?;
    }
    filling.commit(store, manifest.meta.clone(), Some(manifest.tally))
}

/// Restores the state from the checkpoint that was just committed to `store`.
pub fn reload(store: &impl Store, sizes: Sizes) -> Result<(State, Catalog), Fatal> {
    let checkpoint = Checkpoint::load(store)?.ok_or_else(|| Fatal::EngineLost("the checkpoint has vanished".into()))?;
    restore(store, checkpoint, sizes)
}

/// An empty store that is being filled with the records of a state. It has no checkpoint until it has them all.
#[derive(Debug)]
pub struct Filling {
    catalog: Catalog,
    last: Option<Revision>,
}

impl Filling {
    /// Begins without a record.
    pub fn new(sizes: Sizes) -> Self {
        Self { catalog: Catalog::new(sizes), last: None }
    }

    /// Appends the next records.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if their revisions do not ascend, or any error of the store.
    pub fn add(&mut self, store: &impl Store, entries: &[Entry]) -> Result<(), Fatal> {
        for entry in entries {
            if self.last.replace(entry.revision) >= Some(entry.revision) {
                return Err(corrupt(format!("revision {} is out of order", entry.revision)));
            }
        }

        self.catalog.append(store, entries)?;
        self.catalog.seal_full(store)
    }

    /// Commits the checkpoint of the state `meta`. The records must have the `wanted` tally, if their source has one.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if the records are not those of this state, or any error of the store.
    pub fn commit(mut self, store: &impl Store, meta: StateMeta, wanted: Option<Tally>) -> Result<(), Fatal> {
        if let Some(last) = self.last.filter(|last| last.main > meta.revision) {
            return Err(corrupt(format!("revision {last} is out of order")));
        }
        let tally = self.catalog.tally();
        if let Some(wanted) = wanted.filter(|wanted| *wanted != tally) {
            return Err(corrupt(format!("{wanted:?} wanted, {tally:?} found")));
        }

        self.catalog.checkpoint(store, meta, tally)?.commit(store)
    }
}

fn corrupt(detail: String) -> Fatal {
    Fatal::Corrupt { what: "snapshot", file: "its records".into(), offset: 0, detail }
}
