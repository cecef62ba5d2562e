//! Restores the state from the database's checkpoint, or rebuilds the database from the newest snapshot.

use super::folder::{self, STORE_DIR};
use super::{SNAP_DIR, free_space};
use crate::storage::disk::RealDisk;
use crate::storage::space::size_of;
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
use std::path::Path;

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
    // A read of a damaged block opens sled, which writes.
    if sealed.is_empty() { Ok(()) } else { make_room(disk, 0) }
}

/// Restores the state of the checkpoint. If that cannot be used, the store is set aside and a new one is filled from
/// the snapshot.
pub(super) fn restore(disk: &RealDisk, base: &mut Base<RealDisk>, cluster_id: u64) -> Result<Restored> {
    let store = SledStore::new(disk.clone(), STORE_DIR, SNAP_DIR);
    let checkpoint = Checkpoint::load(&store);
    let (own, mut others) = (disk.resolve(STORE_DIR), folder::stores(&disk.resolve("member"))?);
    others.retain(|path| *path != own);
    others.iter().try_for_each(|path| folder::set_aside(disk, path))?;
    let has_checkpoint = matches!(checkpoint, Ok(Some(_)));
    // Opening sled writes to its files. Without a checkpoint, a database that was set aside may still be needed.
    if has_checkpoint {
        make_room(disk, 0)?;
    }
    let damaged = |error: Fatal| Unusable::Damaged(error.to_string());
    let restored = checkpoint.map_err(damaged).and_then(|checkpoint| match checkpoint {
        Some(checkpoint) => {
            if is_foreign(disk, &checkpoint.meta, cluster_id, &base.recovered).map_err(damaged)? {
                return Err(Unusable::Damaged("it belongs to another cluster".into()));
            }
            usable_checkpoint::check(&checkpoint.meta, &base.recovered, base.snapshot_index())?;
            restore::restore(&store, checkpoint, Sizes::default()).map_err(damaged)
        }
        None if !others.is_empty() => Err(Unusable::OtherFormat),
        None if is_young(base.snapshot.as_ref(), &base.recovered) => {
            store.retain(&[]).map_err(damaged)?;
            Ok((State::empty(), Catalog::new(Sizes::default())))
        }
        None => Err(if own.exists() { Unusable::Empty } else { Unusable::Absent }),
    });
    let why = match restored {
        Ok((state, catalog)) => return Ok(Restored { state, store, catalog, rebuilt: None }),
        Err(why) => why,
    };
    tracing::warn!(%why, "the database is rebuilt from snapshot and WAL");
    // A store that has failed is closed in the background.
    let _ = store.close();
    set_stores_aside(disk.root())?;
    if has_checkpoint {
        // The start has relied on the checkpoint, and has not read the snapshot's chunks.
        (base.snapshot, base.damaged) = snapshot::newest_verified(disk, SNAP_DIR)?;
    }
    base.check_meets()?;
    let store = SledStore::new(disk.clone(), STORE_DIR, SNAP_DIR);
    make_room(disk, base.snapshot.as_ref().map_or(0, |manifest| manifest.tally.bytes))?;
    let (state, catalog) = match &base.snapshot {
        Some(manifest) => restore::rebuild(&store, disk, SNAP_DIR, manifest, Sizes::default())?,
        None => (State::empty(), Catalog::new(Sizes::default())),
    };
    Ok(Restored { state, store, catalog, rebuilt: Some(why) })
}

/// Whether a member without a checkpoint never had one. All its changes are in the WAL then.
pub(super) fn is_young(snapshot: Option<&Manifest>, wal: &Recovered) -> bool {
    snapshot.is_none() && wal.clean.is_none() && wal.first_index <= 1
}

/// Whether the checkpoint with the state `meta` has another cluster id than the member.
pub(super) fn is_foreign(disk: &RealDisk, meta: &StateMeta, cluster_id: u64, wal: &Recovered) -> Result<bool, Fatal> {
    // A recovery gives the member a new cluster id by an entry after the checkpoint.
    let is_reset =
        |command: &Command| matches!(&command.request, Some(Request::ClusterReset(to)) if to.cluster_id == cluster_id);
    let resets = |entry: &Entry| {
        entry.index > meta.applied_index
            && command::decode(&entry.data).is_ok_and(|it| it.commands.iter().any(is_reset))
    };
    let has_other_id = cluster_id != 0 && ![0, cluster_id].contains(&meta.cluster_id);
    Ok(has_other_id && !wal.has_entry(disk, resets)?)
}

/// Deletes what was set aside, and then the ballast, while the disk may lack room for `bytes` of records.
fn make_room(disk: &RealDisk, bytes: u64) -> Result<()> {
    let needed = bytes.saturating_add(STORE_SPARE_BYTES).saturating_mul(2);
    let is_short = || size_of(disk.root()).is_some_and(|size| size.free < needed);
    if is_short() {
        folder::remove_aside(&disk.resolve("member"));
    }
    if is_short() {
        free_space::free_evidence(disk)?;
    }
    if is_short() {
        free_space::free_ballast(disk)?;
    }
    Ok(())
}

/// Sets every database of a stopped member aside, so that the next start rebuilds it from snapshot and WAL.
pub fn set_stores_aside(data_dir: &Path) -> Result<()> {
    let disk = RealDisk::new(data_dir);
    folder::stores(&disk.resolve("member"))?.iter().try_for_each(|path| folder::set_aside(&disk, path))
}
