//! Data in etcd's form: a member's snapshots for clients, and new data directories from etcd's files.
//!
//! In reading order: `buckets` (the state beside keys), [`export`] (a snapshot as etcd's database), [`import`] (what an import
//! accepts), `source` (etcd's files), [`content`] (a database as a member's state), `members` (the source's cluster),
//! `requests` (the entries of etcd's WAL), `tail` (whether a WAL continues a database), `replay` (the outcome of each entry),
//! [`create`] (a new data directory), [`stopped`] (a member of etcd, for a takeover).

mod buckets;
pub mod content;
pub mod create;
pub mod export;
pub mod import;
mod limits;
mod members;
mod replay;
mod requests;
mod source;
pub mod stopped;
mod tail;

use crate::keeper::Keeper;
use crate::limits::{EXPORT_ATTEMPTS_MAX, EXPORTS_MAX};
use crate::storage::disk::RealDisk;
use crate::storage::pins::Pins;
use crate::storage::recovery::SNAP_DIR;
use anyhow::{Context, Result, bail, ensure};
use export::Export;
use mechi_core::snapshot;
use mechi_core::types::Index;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The revision bump for a cluster that is restored from older data, so that clients that know later revisions notice.
pub const RESTORE_BUMP: i64 = 1_000_000_000;

/// Makes the exports of a running member.
pub struct Exports {
    disk: RealDisk,
    keeper: Arc<Keeper>,
    pins: Arc<Pins>,
    places: Arc<Semaphore>,
}

impl Exports {
    /// Uses the member's own snapshots.
    pub fn new(disk: RealDisk, keeper: Arc<Keeper>, pins: Arc<Pins>) -> Self {
        Self { disk, keeper, pins, places: Arc::new(Semaphore::new(EXPORTS_MAX)) }
    }

    /// Makes an export of everything that is applied, at least up to `applied`; takes as long as a snapshot.
    ///
    /// - Errors: a sentence for the client: too many are being sent, or the disk is full.
    pub async fn make(&self, applied: Index) -> Result<Export> {
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            bail!("{EXPORTS_MAX} snapshots are being sent already: try again later")
        };
        let (disk, keeper, pins) = (self.disk.clone(), self.keeper.clone(), self.pins.clone());
        let make = move || {
            let place = Arc::new(place);
            let attempt = || {
                keeper.snapshot();
                let (manifests, _) = snapshot::list(&disk, SNAP_DIR)?;
                let newest = manifests.into_iter().next_back().filter(|manifest| manifest.index() >= applied);
                let Some(newest) = newest else { return Ok(None) };
                let held = pins.hold(&newest);
                ensure!(disk.resolve(SNAP_DIR).join(newest.name()).exists(), "the snapshot was replaced: try again");
                Export::new(disk.clone(), keeper.clone(), newest, (held, place.clone())).map(Some)
            };
            // A newer snapshot may replace this one before it is held, or because it is damaged.
            (1..EXPORT_ATTEMPTS_MAX)
                .fold(attempt(), |made, _| made.or_else(|_| attempt()))?
                .context("the disk has no space for a snapshot: see the member's log")
        };
        tokio::task::spawn_blocking(make).await.context("this member stops")?
    }
}
