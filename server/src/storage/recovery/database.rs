//! Restores the state from the database's checkpoint, or rebuilds the database from the newest snapshot.

use super::folder::{self, STORE_DIR};
use super::{SNAP_DIR, space};
use crate::limits::STORE_SPARE_BYTES;
use crate::storage::disk::RealDisk;
use crate::storage::space::disk_bytes;
use crate::storage::store::SledStore;
use anyhow::{Context, Result};
use mechi_core::apply::state::State;
use mechi_core::entry::Entry;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::Base;
use mechi_core::store::Store;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::store::usable::{self, Unusable};
use mechi_core::{command, restore, snapshot};
use mechi_proto::mechipb::{Command, command::Request};
use std::path::Path;

/// The state as of the checkpoint.
pub(super) struct Restored {
    pub(super) state: State,
    pub(super) store: SledStore,
    pub(super) catalog: Catalog,
    /// Why the database had to be rebuilt.
    pub(super) rebuilt: Option<Unusable>,
}

/// Restores the state of the `checkpoint` that was loaded from `store`. If that cannot be used, the store is set aside
/// and a new one is filled from the snapshot.
pub(super) fn restore(
    disk: &RealDisk,
    store: SledStore,
    checkpoint: Result<Option<Checkpoint>, Fatal>,
    base: &mut Base<RealDisk>,
    cluster_id: u64,
) -> Result<Restored> {
    let (own, mut others) = (disk.resolve(STORE_DIR), folder::stores(&disk.resolve("member"))?);
    others.retain(|path| *path != own);
    others.iter().try_for_each(|path| folder::set_aside(disk, path))?;
    let has_checkpoint = matches!(checkpoint, Ok(Some(_)));
    if let Ok(Some(checkpoint)) = &checkpoint
        && !is_foreign(disk, checkpoint, cluster_id, base)?
    {
        usable::check_wal_reaches(&checkpoint.meta, &base.recovered, base.snapshot_index())?;
    }
    // Opening sled writes to its files. Without a checkpoint, a database that was set aside may still be needed.
    if has_checkpoint {
        make_room(disk, 0)?;
    }
    let damaged = |error: Fatal| Unusable::Damaged(error.to_string());
    let restored = checkpoint.map_err(damaged).and_then(|checkpoint| match checkpoint {
        Some(checkpoint) => {
            if is_foreign(disk, &checkpoint, cluster_id, base).map_err(damaged)? {
                return Err(Unusable::Damaged("it belongs to another cluster".into()));
            }
            usable::check(&checkpoint.meta, &base.recovered, base.snapshot_index())?;
            restore::restore(&store, checkpoint, Sizes::default()).map_err(damaged)
        }
        None if !others.is_empty() => Err(Unusable::OtherFormat),
        // A young member has all its changes in the WAL.
        None if base.snapshot.is_none() && base.recovered.clean.is_none() && base.check_meets().is_ok() => {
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

/// Whether the checkpoint has another cluster id than the member, or another founding than its snapshot or WAL.
fn is_foreign(disk: &RealDisk, checkpoint: &Checkpoint, cluster_id: u64, base: &Base<RealDisk>) -> Result<bool, Fatal> {
    let (meta, differ) = (&checkpoint.meta, |one: u64, other: u64| one != 0 && other != 0 && one != other);
    // A recovery gives the member a new cluster id by an entry after the checkpoint.
    let is_reset =
        |command: &Command| matches!(&command.request, Some(Request::ClusterReset(to)) if to.cluster_id == cluster_id);
    let resets = |entry: &Entry| {
        entry.index > meta.applied_index
            && command::decode(&entry.data).is_ok_and(|it| it.commands.iter().any(is_reset))
    };
    // The founding is computed from one of a cluster's first entries.
    let founds = |entry: &Entry| State::founding_of(entry) == meta.founding;
    Ok(differ(meta.cluster_id, cluster_id) && !has_entry(disk, base, resets)?
        || match &base.snapshot {
            Some(manifest) => differ(meta.founding.into(), manifest.meta.founding.into()),
            None => meta.founding != 0 && base.recovered.first_index <= 1 && !has_entry(disk, base, founds)?,
        })
}

/// Whether the WAL has an entry that is `wanted`.
fn has_entry(disk: &RealDisk, base: &Base<RealDisk>, wanted: impl Fn(&Entry) -> bool) -> Result<bool, Fatal> {
    let mut unread = base.recovered.unread.clone();
    while !unread.is_empty() {
        if unread.read_some(disk)?.iter().any(&wanted) {
            return Ok(true);
        }
    }
    Ok(base.recovered.entries.iter().any(wanted))
}

/// Deletes what was set aside, and then the ballast, while the disk may lack room for `bytes` of records.
fn make_room(disk: &RealDisk, bytes: u64) -> Result<()> {
    let is_short = || -> Result<bool> {
        let (_, free) = disk_bytes(disk.root()).context("query the disk's free space")?;
        Ok(free < bytes.saturating_add(STORE_SPARE_BYTES).saturating_mul(2))
    };
    if is_short()? {
        folder::remove_aside(&disk.resolve("member"))?;
    }
    if is_short()? {
        space::free_evidence(disk)?;
    }
    if is_short()? {
        space::free_ballast(disk)?;
    }
    Ok(())
}

/// Sets every database of a stopped member aside, so that the next start rebuilds it from snapshot and WAL.
pub fn set_stores_aside(data_dir: &Path) -> Result<()> {
    let disk = RealDisk::new(data_dir);
    folder::stores(&disk.resolve("member"))?.iter().try_for_each(|path| folder::set_aside(&disk, path))
}
