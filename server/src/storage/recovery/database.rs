//! Restores the state from the database's checkpoint, or rebuilds the database from the newest snapshot.
//!
//! The database is only a faster way to the state than the snapshot and the WAL. So a database that fails any check is
//! set aside and rebuilt. It is deleted only when the disk needs the room, or once the member runs.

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
use mechi_proto::mechipb::{Command, StateMeta, command::Request};

/// A state with its database.
pub(super) struct Restored {
    pub(super) state: State,
    pub(super) store: SledStore,
    pub(super) catalog: Catalog,
    /// Why the database had to be rebuilt.
    pub(super) rebuilt: Option<Unusable>,
}

/// Takes the database of a rehearsal into use, and removes the generations after its checkpoint.
pub(super) fn adopt(disk: &RealDisk, Restored { store, catalog, .. }: &Restored) -> Result<()> {
    let sealed: Vec<u64> = catalog.generations().map(Generation::id).collect();
    store.set_may_write(true);
    store.retain(&sealed)?;

    // A later read of a damaged block opens sled, which needs room to write.
    if sealed.is_empty() { Ok(()) } else { make_room(disk, 0) }
}

/// Restores the state of the checkpoint. If that cannot be used, the store is set aside and a new one is filled from
/// the snapshot.
pub(super) fn restore(disk: &RealDisk, base: &mut Base<RealDisk>, cluster_id: u64) -> Result<Restored> {
    let store = SledStore::new(disk.clone(), STORE_DIR, SNAP_DIR);
    let checkpoint = Checkpoint::load(&store);
    let had_other_formats = set_other_formats_aside(disk)?;
    let has_checkpoint = matches!(checkpoint, Ok(Some(_)));

    // Opening sled writes to its files. Without a checkpoint, a database that was set aside may still be needed.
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
    // A store that has failed is closed in the background.
    let _ = store.close();
    folder::set_stores_aside(disk.root())?;
    if has_checkpoint {
        // The start has relied on the checkpoint, and has not read the snapshot's chunks.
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

/// Returns the empty state if the member is too young to have a checkpoint.
fn restore_without_checkpoint(
    disk: &RealDisk,
    store: &SledStore,
    base: &Base<RealDisk>,
) -> Result<(State, Catalog), Unusable> {
    if !is_young(base.snapshot.as_ref(), &base.recovered) {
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
    base.check_meets()?;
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

/// Whether a member without a checkpoint never had one. All its changes are in the WAL then.
pub(super) fn is_young(snapshot: Option<&Manifest>, wal: &Recovered) -> bool {
    snapshot.is_none() && wal.clean.is_none() && wal.first_index <= 1
}

/// Whether the checkpoint with the state `meta` has another cluster id than the member.
pub(super) fn is_foreign(disk: &RealDisk, meta: &StateMeta, cluster_id: u64, wal: &Recovered) -> Result<bool, Fatal> {
    let are_ids_known = cluster_id != 0 && meta.cluster_id != 0;
    let has_other_id = are_ids_known && meta.cluster_id != cluster_id;

    // A recovery gives the member a new cluster id by an entry after the checkpoint.
    let resets = |entry: &Entry| entry.index > meta.applied_index && resets_cluster_to(entry, cluster_id);
    Ok(has_other_id && !wal.has_entry(disk, resets)?)
}

fn resets_cluster_to(entry: &Entry, cluster_id: u64) -> bool {
    let is_reset =
        |command: &Command| matches!(&command.request, Some(Request::ClusterReset(to)) if to.cluster_id == cluster_id);
    command::decode(&entry.data).is_ok_and(|batch| batch.commands.iter().any(is_reset))
}

/// Deletes files, the least useful first, while the disk may lack room for `bytes` of records.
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
