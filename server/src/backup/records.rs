//! The records of a member's state, for an export. They come from memory and the database, and no file is written.

use super::export::Export;
use crate::limits::{EXPORT_PART_BYTES, EXPORTS_MAX, STORE_LOAD_RECORDS};
use crate::read::view::{Reads, View};
use anyhow::{Context, Result, bail};
use mechi_core::mvcc::Retained;
use mechi_core::record::Record;
use mechi_core::store::entry::{Entry, Summary};
use mechi_core::types::Revision;
use parking_lot::RwLockReadGuard;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Makes the exports of a member.
#[derive(Clone)]
pub struct Exports {
    reads: Reads,
    places: Arc<Semaphore>,
}

impl Exports {
    /// Uses the member's reads.
    pub fn new(reads: Reads) -> Self {
        Self { reads, places: Arc::new(Semaphore::new(EXPORTS_MAX)) }
    }

    /// Begins an export of everything that is applied; blocks while it walks the index.
    ///
    /// - Errors: a sentence for the client: too many are being sent.
    pub fn make(&self) -> Result<Export<Records>> {
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            bail!("{EXPORTS_MAX} snapshots are being sent already: try again later")
        };
        let reads = self.reads.clone();
        let state = reads.state.read();
        let (meta, mut retained) = (state.to_meta(), Retained::new(&state.mvcc));
        let view = reads.views.open(meta.compact_revision);
        drop(state);
        loop {
            view.touch()?;
            let state = reads.state.read();
            let has_more = retained.step(&state.mvcc)?;
            RwLockReadGuard::unlock_fair(state);
            if !has_more {
                break;
            }
            mechi_bulk::give_way();
        }
        let (versions, unflushed) = retained.finish();
        let (versions, loaded) = (Arc::new(versions), Vec::new().into_iter());
        let records = Records { reads, view, versions: versions.clone(), unflushed, next: 0, loaded, _place: place };
        Export::new(meta, versions.iter().copied().map(Ok), records)
    }
}

/// The records of one state in revision order. Each is checked against its CRC in the index.
pub struct Records {
    reads: Reads,
    /// Keeps the records that later compactions make garbage.
    view: View,
    versions: Arc<Vec<Summary>>,
    unflushed: BTreeMap<Revision, Record>,
    /// The first of `versions` that is not loaded.
    next: usize,
    loaded: std::vec::IntoIter<Entry>,
    _place: OwnedSemaphorePermit,
}

impl Records {
    fn load(&mut self) -> Result<Vec<Entry>> {
        // A view is given up while its client reads nothing. Without a compaction meanwhile, all is still there.
        if self.view.touch().is_err() {
            self.view = self.reads.views.open(self.view.revision);
        }
        let mut bytes = 0;
        let fits = |version: &&Summary| {
            let before = bytes;
            bytes += version.wire_len as usize;
            before < EXPORT_PART_BYTES
        };
        let rest = &self.versions[self.next..];
        let versions = &rest[..rest.iter().take(STORE_LOAD_RECORDS).take_while(fits).count()];
        self.next += versions.len();
        let revisions = versions.iter().map(|version| version.revision);
        let stored: Vec<_> = revisions.filter(|revision| !self.unflushed.contains_key(revision)).collect();
        let mut stored = match self.reads.values.find_all(&stored) {
            Ok(records) => records.into_iter(),
            Err(fatal) => {
                let why = fatal.to_string();
                self.reads.fail(fatal);
                bail!(why)
            }
        };
        let entry = |version: &Summary| {
            let record = self.unflushed.remove(&version.revision).or_else(|| stored.next().flatten());
            let entry = record.map(|record| Entry::new(version.revision, version.tombstone, record));
            entry.filter(|entry| entry.summary() == *version).with_context(|| {
                format!("revision {} is damaged, or was compacted while the client read nothing", version.revision)
            })
        };
        versions.iter().map(entry).collect()
    }
}

impl Iterator for Records {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        if self.loaded.as_slice().is_empty() {
            match self.load() {
                Ok(entries) => self.loaded = entries.into_iter(),
                Err(error) => return Some(Err(error)),
            }
        }
        self.loaded.next().map(Ok)
    }
}
