//! The multi-version key space: every retained version of every key, with etcd's revisions.
//!
//! Clients read a key or a range at any revision that is not compacted, and watch the changes in the order in which
//! they happened. [`Mvcc`] therefore keeps each version in two orders, which share one allocation per record:
//!
//! - The *index* orders by key (`counted_tree`, `key_index`). It serves reads, and counts any range in O(log n).
//! - The *revision log* orders by revision (`revision_log`). It serves watches, flushes and sweeps.
//!
//! A write (`write`) adds a version to both. The keeper later copies it to the database (`unflushed`), and may then
//! replace the record in memory by a stub without the value (`cache`). A compaction (`compact`) only moves the compact
//! revision; a sweep removes the garbage afterwards. After a restart, `restore` builds both orders from the records.
//!
//! # Invariants
//!
//! - The compact revision alone decides which versions are retained. The sweep runs at a different pace on each member,
//!   so no response may depend on its progress.
//! - A put is garbage once a later version of its key is at or below the compact revision.
//! - A tombstone is garbage once it is below the compact revision. A tombstone exactly at the compact revision stays,
//!   so that a watch from there still sees the deletion.
//! - Every key is in memory. A value leaves memory only after it has been flushed.

mod cache;
mod compact;
mod hash;
mod recent_first;
mod key_index;
mod revision_log;
mod read;
mod restore;
mod retained;
mod tree_leaf;
mod counted_tree;
mod unflushed;
mod write;

#[cfg(test)]
mod tests;

pub use cache::Queue;
pub use compact::Sweep;
pub use hash::{HashJob, HashKv};
pub use restore::{Attachment, Restore, Restored};
pub use retained::Retained;
pub use write::Write;

use crate::outcome::Fatal;
use crate::store::Values;
use crate::store::tally::Tally;
use crate::types::Revision;
use crate::types::record::Record;
use crate::types::stamp::Stamp;
use cache::Cache;
use compact::Sweeper;
use counted_tree::Tree;
use hash::CompactionHashes;
use key_index::KeyEntry;
use revision_log::Log;
use std::ops::{Add, Sub};
use unflushed::Unflushed;

/// One version of a key, as a reader sees it.
#[derive(Clone, Debug)]
pub struct Item {
    /// The record, or its stub if the value is not in memory.
    pub head: Record,
    /// Whether `head` is the whole record.
    pub resident: bool,
    /// The revision of the put that created the key.
    pub create_revision: i64,
    /// Revision of this version.
    pub mod_revision: Revision,
    /// The number of puts since the key was created, including the first.
    pub version: i64,
    /// CRC-32C of the record's wire form.
    pub crc: u32,
    /// Bytes of the record's wire form.
    pub wire_len: u32,
}

impl Item {
    /// The key.
    pub fn key(&self) -> &[u8] {
        self.head.key()
    }

    /// Returns the whole record, from memory or else from `values`. The cache counts this as a read by a client.
    ///
    /// # Errors
    ///
    /// The database cannot be read, or lacks the record.
    pub fn record(&self, values: &dyn Values) -> Result<Record, Fatal> {
        self.head.touch();
        if self.resident { Ok(self.head.clone()) } else { values.load(self.mod_revision) }
    }
}

/// One change in revision order, as watches and the store see it.
#[derive(Clone, Debug)]
pub struct Change {
    /// Its revision.
    pub revision: Revision,
    /// Whether it deleted the key.
    pub tombstone: bool,
    /// The record (for a tombstone: the key alone), or a stub if the value is not in memory.
    pub head: Record,
    /// Whether `head` is the whole record.
    pub resident: bool,
}

impl Change {
    /// The key.
    pub fn key(&self) -> &[u8] {
        self.head.key()
    }
}

/// The number and the size of the live keys in a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The number of keys.
    pub keys: u64,
    /// Bytes of their records, each with its `RangeResponse.kvs` tag and length.
    pub framed_bytes: u64,
}

impl Add for Totals {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, framed_bytes: self.framed_bytes + other.framed_bytes }
    }
}

impl Sub for Totals {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { keys: self.keys - other.keys, framed_bytes: self.framed_bytes - other.framed_bytes }
    }
}

/// The keys and all their retained versions.
pub struct Mvcc {
    /// The index: the versions by key.
    keys: Tree<KeyEntry>,
    /// The versions by revision.
    log: Log,
    revision: i64,
    compact_revision: i64,
    /// The stamp that new changes get.
    stamp: Stamp,

    /// The database contains all retained changes up to this revision. The log keeps later changes, even if swept.
    flushed: i64,
    unflushed: Unflushed,
    sweeper: Sweeper,
    hashes: CompactionHashes,
    cache: Cache,

    // Running totals. Each write, compaction, sweep and eviction updates them, so that no query walks the index.
    /// The tally of all versions in the index.
    tally: Tally,
    /// The sum of [`crate::checksum::digest::content`] over the newest versions of the live keys.
    content_sum: u64,
    /// The bytes of the versions that are not compacted.
    live_bytes: u64,
    /// The bytes of the versions that are compacted, but not yet swept.
    unreclaimed_bytes: u64,
    /// The log's running total of garbage bytes at the compact revision. The next compaction subtracts this from the
    /// total at its own revision, to find how many bytes it frees.
    compacted_garbage: u64,
    /// The bytes that the records and stubs in the index take in memory.
    record_bytes: u64,
    /// The number of versions in the index that are not the newest of their key.
    older_versions: u64,
}

impl Default for Mvcc {
    fn default() -> Self {
        Self::new()
    }
}

impl Mvcc {
    /// Makes the empty store: revision 1, never compacted.
    pub fn new() -> Self {
        Self {
            keys: Tree::new(),
            log: Log::default(),
            revision: 1,
            compact_revision: -1,
            stamp: Stamp::default(),
            flushed: 1,
            unflushed: Unflushed::default(),
            sweeper: Sweeper::new(-1),
            hashes: CompactionHashes::default(),
            cache: Cache::default(),
            tally: Tally::default(),
            content_sum: 0,
            live_bytes: 0,
            unreclaimed_bytes: 0,
            compacted_garbage: 0,
            record_bytes: 0,
            older_versions: 0,
        }
    }

    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Raises the newest revision without writing a key, so that clients of an earlier cluster notice that their data
    /// is stale.
    pub fn bump_revision(&mut self, by: i64) {
        self.revision = self.revision.saturating_add(by);
    }

    /// The last compaction's revision; -1 before the first.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// The number of keys that exist at the newest revision.
    pub fn live_keys(&self) -> u64 {
        self.keys.total().keys
    }

    /// The bytes of all versions that are not compacted. As in etcd, the size of a version is its record's wire form
    /// plus its revision key, which takes 17 bytes, or 18 for a tombstone.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// The bytes of the versions that are compacted and not yet swept, counted like [`Mvcc::live_bytes`].
    pub fn unreclaimed_bytes(&self) -> u64 {
        self.unreclaimed_bytes
    }

    /// The tally of all versions that are not swept.
    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// An order-independent checksum over the newest version of every live key. A compaction does not change it.
    pub fn content_sum(&self) -> u64 {
        self.content_sum
    }

    /// Computes [`Mvcc::content_sum`] from the index, in O(n).
    pub fn recompute_content_sum(&self) -> u64 {
        let live = self.keys.iter_from(&[]).filter(|entry| !entry.latest.tombstone);
        live.fold(0, |sum, entry| sum.wrapping_add(entry.latest.content()))
    }
}
