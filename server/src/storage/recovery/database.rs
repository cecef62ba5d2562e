//! Restores the state from the database's checkpoint, or rebuilds the database from the newest snapshot.
//!
//! The snapshot and the WAL contain the whole state; the database only makes a start faster. So a database that fails
//! any check is set aside (renamed) and rebuilt. The old folder is deleted only when the disk needs the room, or once
//! the member runs.

use super::{folder, free_space};
use crate::storage::disk::RealDisk;
use crate::storage::disk_size::lacks_room;
use crate::storage::layout::{MEMBER_DIR, SNAP_DIR, STORE_DIR};
use crate::storage::store::SledStore;
use anyhow::Result;
use mechi_core::apply::state::State;
use mechi_core::limits::STORE_SPARE_BYTES;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::replay::Base;
use mechi_core::recovery::restore;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::Store;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::generation::Generation;
use mechi_core::store::usable_checkpoint::{self, Unusable};
use mechi_core::types::entry::Entry;
use mechi_core::wal::Recovered;
use mechi_core::{command, snapshot};
use mechi_proto::mechipb::StateMeta;

/// A state with its database.
pub(super) struct Restored {
    pub(super) state: State,
    pub(super) store: SledStore,
    pub(super) catalog: Catalog,
    /// Why the database had to be rebuilt.
    pub(super) rebuilt: Option<Unusable>,
}

/// Makes the database writable after a successful rehearsal (the read-only replay in `examine.rs`), and removes the
/// generations that were written after its checkpoint.
pub(super) fn adopt(Restored { store, catalog, .. }: &Restored) -> Result<()> {
    let sealed: Vec<u64> = catalog.generations().map(Generation::id).collect();
    store.set_may_write(true);
    Ok(store.retain(&sealed)?)
}

/// Restores the state from the database's checkpoint. If the checkpoint is unusable, sets the database aside and fills
/// a new one from the snapshot.
pub(super) fn restore(disk: &RealDisk, base: &mut Base<RealDisk>, cluster_id: u64) -> Result<Restored> {
    let store = SledStore::new(disk.clone(), STORE_DIR, SNAP_DIR);
    let checkpoint = Checkpoint::load(&store);
    let had_other_formats = set_other_formats_aside(disk)?;
    let has_checkpoint = matches!(checkpoint, Ok(Some(_)));

    // The replay may need room to write. Without a checkpoint we free nothing yet, because that could delete a database
    // that was set aside and is still needed.
    if has_checkpoint {
        make_room(disk, 0)?;
    }

    let restored = match checkpoint {
        Ok(Some(checkpoint)) => restore_checkpoint(disk, &store, checkpoint, base, cluster_id),
        Ok(None) if had_other_formats => Err(Unusable::OtherFormat),
        Ok(None) => restore_without_checkpoint(disk, &store, base),
        Err(error) => Err(damaged(error)),
    };
    let why = match restored {
        Ok((state, catalog)) => return Ok(Restored { state, store, catalog, rebuilt: None }),
        Err(why) => why,
    };

    tracing::warn!(%why, "the database is rebuilt from snapshot and WAL");
    // The error can be ignored: a store that has failed closes in the background when it is dropped.
    let _ = store.close();
    folder::set_stores_aside(disk.root())?;
    if has_checkpoint {
        // The start expected to use the checkpoint, and so did not verify the snapshot's chunks. Verify them now.
        (base.snapshot, base.damaged) = snapshot::newest_verified(disk, SNAP_DIR)?;
    }
    rebuild(disk, base, why)
}

/// Sets the databases of other releases aside. Returns whether there were any.
fn set_other_formats_aside(disk: &RealDisk) -> Result<bool> {
    let own = disk.resolve(STORE_DIR);
    let mut others = folder::stores(&disk.resolve(MEMBER_DIR))?;
    others.retain(|path| *path != own);

    for path in &others {
        folder::set_aside(disk, path)?;
    }
    Ok(!others.is_empty())
}

fn restore_checkpoint(
    disk: &RealDisk,
    store: &SledStore,
    checkpoint: Checkpoint,
    base: &Base<RealDisk>,
    cluster_id: u64,
) -> Result<(State, Catalog), Unusable> {
    if is_foreign(disk, &checkpoint.meta, cluster_id, &base.recovered).map_err(damaged)? {
        return Err(Unusable::Damaged("it belongs to another cluster".into()));
    }
    usable_checkpoint::check(&checkpoint.meta, &base.recovered, base.snapshot_index())?;

    restore::restore(store, checkpoint, Sizes::default()).map_err(damaged)
}

/// Returns the empty state if the member has not written its first checkpoint yet. Fails if the checkpoint was lost.
fn restore_without_checkpoint(
    disk: &RealDisk,
    store: &SledStore,
    base: &Base<RealDisk>,
) -> Result<(State, Catalog), Unusable> {
    if !predates_first_checkpoint(base.snapshot.as_ref(), &base.recovered) {
        return Err(if disk.resolve(STORE_DIR).exists() { Unusable::Empty } else { Unusable::Absent });
    }

    store.retain(&[]).map_err(damaged)?;
    Ok((State::empty(), Catalog::new(Sizes::default())))
}

fn damaged(error: Fatal) -> Unusable {
    Unusable::Damaged(error.to_string())
}

/// Makes a new database from the verified snapshot of `base`.
fn rebuild(disk: &RealDisk, base: &Base<RealDisk>, why: Unusable) -> Result<Restored> {
    base.check_no_gap()?;
    make_room(disk, base.snapshot.as_ref().map_or(0, |manifest| manifest.tally.bytes))?;

    let store = SledStore::new(disk.clone(), STORE_DIR, SNAP_DIR);
    let (state, catalog) = fill(&store, disk, base.snapshot.as_ref())?;
    Ok(Restored { state, store, catalog, rebuilt: Some(why) })
}

/// Fills an empty `store` from a `snapshot`. Without one, the state is empty.
pub(super) fn fill(
    store: &impl Store,
    disk: &RealDisk,
    snapshot: Option<&Manifest>,
) -> Result<(State, Catalog), Fatal> {
    match snapshot {
        Some(manifest) => restore::rebuild(store, disk, SNAP_DIR, manifest, Sizes::default()),
        None => Ok((State::empty(), Catalog::new(Sizes::default()))),
    }
}

/// Whether the member is so new that a missing checkpoint is normal: it has no snapshot, was not stopped cleanly, and
/// its WAL still contains every entry.
pub(super) fn predates_first_checkpoint(snapshot: Option<&Manifest>, wal: &Recovered) -> bool {
    snapshot.is_none() && wal.clean.is_none() && wal.first_index <= 1
}

/// Whether the checkpoint with the metadata `meta` belongs to another cluster than the member.
pub(super) fn is_foreign(disk: &RealDisk, meta: &StateMeta, cluster_id: u64, wal: &Recovered) -> Result<bool, Fatal> {
    let are_ids_known = cluster_id != 0 && meta.cluster_id != 0;
    let has_other_id = are_ids_known && meta.cluster_id != cluster_id;

    // The ids also differ after `mechi recover`, which appends an entry that changes the cluster id. If such an entry
    // follows the checkpoint, the checkpoint is still the member's own.
    let resets =
        |entry: &Entry| entry.index > meta.applied_index && command::resets_cluster_to(&entry.data, cluster_id);
    Ok(has_other_id && !wal.has_entry(disk, resets)?)
}

/// Deletes expendable files, the least useful first, until the disk has room for a database with `bytes` of records, or
/// no such file is left.
fn make_room(disk: &RealDisk, bytes: u64) -> Result<()> {
    let needed_bytes = bytes.saturating_add(STORE_SPARE_BYTES).saturating_mul(2);
    let is_short = || lacks_room(disk.root(), needed_bytes);

    if is_short() {
        folder::remove_aside(&disk.resolve(MEMBER_DIR));
    }
    if is_short() {
        free_space::free_evidence(disk)?;
    }
    if is_short() {
        free_space::free_ballast(disk)?;
    }
    Ok(())
}
