//! Eviction: values that the store has are removed from memory; their keys stay.

use super::Mvcc;
use super::key_index::{KeyEntry, Version, allocated};
use super::log::Row;
use super::tree::Entry;
use crate::record::Record;
use crate::types::Revision;
use std::mem::size_of;

/// Below this, eviction saves too little for the later read from the store.
const SAVED_BYTES_MIN: u64 = 64;

/// Keys visited between two checks of the target.
const BATCH_KEYS: usize = 64;

/// The hand of the clock algorithm, which goes round all keys.
#[derive(Default)]
pub(super) struct EvictionCursor {
    key: Box<[u8]>,
    /// Keys visited since the last eviction.
    idle: usize,
    /// The flushed revision then.
    flushed: i64,
}

impl Mvcc {
    /// Bytes that records, stubs, index and log take in memory, as allocated; separators and spare room not counted.
    pub fn resident_bytes(&self) -> u64 {
        self.record_bytes
            + (self.keys.len() * size_of::<KeyEntry>()) as u64
            + self.older_versions * size_of::<Version>() as u64
            + (self.log.len() * size_of::<Row>()) as u64
    }

    /// Replaces records that the store has (revision main at most `flushed`) by stubs with the key alone, until
    /// [`Mvcc::resident_bytes`] is at most `target_resident` or `budget_keys` keys were visited.
    ///
    /// Continues where the last call stopped. Returns whether the target is reached or a full round evicted nothing.
    /// Readers load evicted values through [`crate::store::Values`].
    pub fn evict(&mut self, flushed: i64, target_resident: u64, budget_keys: usize) -> bool {
        if self.eviction_cursor.flushed != flushed {
            self.eviction_cursor.flushed = flushed;
            self.eviction_cursor.idle = 0;
        }
        let mut left = budget_keys;
        while self.resident_bytes() > target_resident {
            if self.eviction_cursor.idle >= self.keys.len() {
                return true;
            }
            if left == 0 {
                return false;
            }
            left -= self.evict_batch(flushed, left.min(BATCH_KEYS));
        }
        true
    }

    fn evict_batch(&mut self, flushed: i64, max: usize) -> usize {
        let (mut visited, mut evicted, mut saved) = (0, Vec::new(), 0);
        let next = self.keys.visit_mut(&self.eviction_cursor.key, max, &mut |entry| {
            visited += 1;
            saved += evict_entry(entry, flushed, &mut evicted);
        });
        self.eviction_cursor.idle = if evicted.is_empty() { self.eviction_cursor.idle + visited } else { 0 };
        self.eviction_cursor.key = next.unwrap_or_default();
        self.record_bytes -= saved;
        for (revision, stub) in evicted {
            self.log.evict(revision, &stub);
        }
        // At least 1, so that a loop ends: at the end of a round no key may be left.
        visited.max(1)
    }
}

/// Replaces the records of an entry by stubs where that saves enough; returns the saved bytes.
fn evict_entry(entry: &mut KeyEntry, flushed: i64, evicted: &mut Vec<(Revision, Record)>) -> u64 {
    let mut saved = 0;
    let stub_bytes = allocated(Record::key_only(&[]).wire().len() + entry.key().len() + 3);
    for version in entry.versions_mut() {
        let bytes = version.record_bytes();
        let worth = version.resident && !version.tombstone && bytes >= stub_bytes + SAVED_BYTES_MIN;
        if !worth || version.main > flushed {
            continue;
        }
        version.head = version.head.stub();
        version.resident = false;
        saved += bytes - version.record_bytes();
        evicted.push((version.revision(), version.head.clone()));
    }
    saved
}
