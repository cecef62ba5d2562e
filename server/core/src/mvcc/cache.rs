//! Which values are in memory. A value leaves only after its flush, and its key always stays.
//!
//! History leaves first, by a cursor in the revision log. Newest versions leave oldest first, and return newest first,
//! by one more cursor in the database's records. Neither walks the index, so the cost is constant for each record.

use super::Mvcc;
use super::key_index::{KeyEntry, Version, allocated};
use super::log::Row;
use crate::record::Record;
use crate::store::entry::{Entry, Head};
use crate::types::Revision;
use std::mem::size_of;

/// Below this, eviction saves too little for the later read from the database.
const SAVED_BYTES_MIN: u64 = 64;

/// The progress of eviction.
#[derive(Default)]
pub(super) struct Cache {
    /// The versions that earlier changes have replaced are evicted.
    pub(super) history_from: Revision,
    /// Earlier versions are evicted, even the newest of their keys.
    pub(super) cached_from: Revision,
    /// Keys whose newest value is not in memory.
    pub(super) cold_keys: u64,
}

impl Mvcc {
    /// Bytes that records, stubs, index and log take in memory, as allocated; separators and spare room not counted.
    pub fn resident_bytes(&self) -> u64 {
        self.record_bytes
            + (self.keys.len() * size_of::<KeyEntry>()) as u64
            + self.older_versions * size_of::<Version>() as u64
            + (self.log.len() * size_of::<Row>()) as u64
    }

    /// The number of keys whose newest value is not in memory.
    pub fn cold_keys(&self) -> u64 {
        self.cache.cold_keys
    }

    /// The revision from which on the newest versions are in memory.
    pub fn cached_from(&self) -> Revision {
        self.cache.cached_from
    }

    /// Evicts up to `budget` versions that flushed changes up to revision `through` have replaced; returns whether none
    /// is left.
    pub fn evict_history(&mut self, through: i64, budget: usize) -> bool {
        let end = Revision::new(through.min(self.flushed) + 1, 0);
        let (changes, next) = self.log.makers(self.cache.history_from, end, budget);
        for (revision, head) in changes {
            self.evict_version(head.key(), |entry| entry.before_mut(revision));
        }
        self.cache.history_from = next.unwrap_or(end).max(self.cache.history_from);
        next.is_none()
    }

    /// Evicts the database's next records from [`Mvcc::cached_from`] on, until `target` bytes are resident. Returns
    /// whether it has passed any.
    pub fn evict(&mut self, heads: &[Head], target: u64) -> bool {
        let before = self.cache.cached_from;
        for Head { summary, record, .. } in heads {
            let revision = summary.revision;
            if revision.main > self.flushed || self.resident_bytes() <= target {
                break;
            }
            self.evict_version(record.key(), |entry| entry.exact_mut(revision));
            self.cache.cached_from = Revision::new(revision.main, revision.sub + 1);
        }
        self.cache.cached_from != before
    }

    /// Takes the database's last records below [`Mvcc::cached_from`], and keeps those that are the newest of their keys.
    ///
    /// - Returns: whether there were any.
    pub fn warm(&mut self, entries: Vec<Entry>) -> bool {
        let Some(first) = entries.first() else { return false };
        self.cache.cached_from = first.revision;
        for entry in entries {
            let replace = |KeyEntry { latest, .. }: &mut KeyEntry| {
                let is_wanted = !latest.resident && latest.summary() == entry.summary();
                is_wanted.then(|| latest.replace(entry.record.clone(), true))
            };
            if let Some(stub) = self.keys.update(entry.record.key(), replace).flatten() {
                self.cache.cold_keys -= 1;
                self.replaced(entry.revision, &stub, &entry.record, true);
            }
        }
        true
    }

    /// Replaces the record of the version that `pick` finds by its stub, if that saves enough.
    fn evict_version(&mut self, key: &[u8], pick: impl FnOnce(&mut KeyEntry) -> Option<&mut Version>) {
        let evicted = self.keys.update(key, |entry| {
            let newest = entry.latest.revision();
            let version = pick(entry).filter(|version| version.resident && !version.tombstone)?;
            let stub = version.head.stub();
            let is_worth_it = version.record_bytes() >= allocated(stub.wire().len()) + SAVED_BYTES_MIN;
            is_worth_it.then(|| (version.revision(), newest, version.replace(stub.clone(), false), stub))
        });
        if let Some((revision, newest, record, stub)) = evicted.flatten() {
            self.cache.cold_keys += u64::from(revision == newest);
            self.replaced(revision, &record, &stub, false);
        }
    }

    /// Follows the index, which has replaced the `old` record or stub of `revision`.
    fn replaced(&mut self, revision: Revision, old: &Record, new: &Record, resident: bool) {
        self.record_bytes = self.record_bytes - allocated(old.wire().len()) + allocated(new.wire().len());
        self.log.replace(revision, new, resident);
    }
}
