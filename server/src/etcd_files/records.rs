//! Supplies a member's records to an *export*, a snapshot in etcd's format. The records are read from memory and from
//! the database, without a temporary file.
//!
//! An export must show one state, although writes go on while a client reads it. So it first lists the summaries of
//! that state's records, and opens a view that keeps later compactions from removing them. The values are loaded part
//! by part, and each is checked against its summary.

use super::export::Export;
use crate::limits::{EXPORT_PART_BYTES, EXPORT_PART_RECORDS, EXPORTS_MAX};
use crate::read::{Reads, View};
use anyhow::{Result, bail};
use mechi_core::mvcc::Retained;
use mechi_core::store::entry::{Entry, Summary};
use mechi_core::types::Revision;
use mechi_core::types::record::Record;
use parking_lot::RwLockReadGuard;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Makes the exports of a member.
#[derive(Clone)]
pub struct Exports {
    reads: Reads,
    /// Has a permit for each export that may run.
    permits: Arc<Semaphore>,
}

impl Exports {
    /// Creates a source of exports that loads its records through `reads`.
    pub fn new(reads: Reads) -> Self {
        Self { reads, permits: Arc::new(Semaphore::new(EXPORTS_MAX)) }
    }

    /// Begins an export of everything that is applied; blocks while it walks the index.
    ///
    /// # Errors
    ///
    /// Too many exports are being sent. The message is meant for the client.
    pub fn make(&self) -> Result<Export<Records>> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            bail!("{EXPORTS_MAX} snapshots are being sent already: try again later")
        };

        let reads = self.reads.clone();
        let state = reads.state.read();
        let meta = state.to_meta();
        let mut retained = Retained::new(&state.mvcc);
        let view = reads.views.open(meta.compact_revision);
        drop(state);

        // The index is walked in slices, so that apply gets the lock in between.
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
        let versions = Arc::new(versions);
        let records = Records {
            reads,
            view,
            versions: versions.clone(),
            unflushed,
            next: 0,
            loaded: Vec::new().into_iter(),
            _permit: permit,
        };
        Export::new(meta, versions.iter().copied().map(Ok), records)
    }
}

/// The records of one state in revision order. Each is checked against its CRC in the index.
pub struct Records {
    reads: Reads,
    /// Prevents later compactions from removing the records.
    view: View,
    /// The summaries of all records, ascending.
    versions: Arc<Vec<Summary>>,
    /// The records that were only in memory when the export began.
    unflushed: BTreeMap<Revision, Record>,
    /// The position of the first of `versions` that is not loaded.
    next: usize,
    /// The records that are loaded, and not yet given out.
    loaded: std::vec::IntoIter<Entry>,
    _permit: OwnedSemaphorePermit,
}

impl Records {
    /// Loads the next part of the records, and the rest of its last run; none at the end.
    fn load(&mut self) -> Result<Vec<Entry>> {
        // A compaction ends the view if the client has stopped reading for a while. Reopen it: the compaction may have
        // spared the remaining records, and the check below detects if it has not.
        if self.view.touch().is_err() {
            self.view = self.reads.views.open(self.view.revision);
        }

        let rest = &self.versions[self.next..];
        let Some(last) = first_part(rest).last() else { return Ok(Vec::new()) };
        let run_end = self.reads.values.run_end(last.revision);
        let versions = &rest[..rest.partition_point(|version| version.revision <= run_end)];
        self.next += versions.len();

        let revisions = versions.iter().map(|version| version.revision);
        let flushed: Vec<_> = revisions.filter(|revision| !self.unflushed.contains_key(revision)).collect();
        let mut stored = match self.reads.values.find_all(&flushed) {
            Ok(records) => records.into_iter(),
            Err(fatal) => {
                let why = fatal.to_string();
                self.reads.fail(fatal);
                bail!(why)
            }
        };

        let mut entries = Vec::with_capacity(versions.len());
        for version in versions {
            let record = self.unflushed.remove(&version.revision).or_else(|| stored.next().flatten());
            match record.map(|record| Entry::new(version.revision, version.tombstone, record)) {
                Some(entry) if entry.summary() == *version => entries.push(entry),
                _ => bail!("revision {} is damaged, or was compacted while the client read nothing", version.revision),
            }
        }
        Ok(entries)
    }
}

/// The prefix of `versions` that is small enough to be loaded at once.
fn first_part(versions: &[Summary]) -> &[Summary] {
    let mut count = 0;
    let mut bytes = 0;
    while count < versions.len().min(EXPORT_PART_RECORDS) && bytes < EXPORT_PART_BYTES {
        bytes += versions[count].wire_len as usize;
        count += 1;
    }
    &versions[..count]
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
