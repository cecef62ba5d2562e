//! Writes: a transaction takes one revision, and numbers its changes.

use super::key_index::{KeyEntry, Version};
use super::{Mvcc, Queue};
use crate::limits::AGING_RECORD_BYTES_MIN;
use crate::record::{Fields, Record};
use crate::stamp::Stamp;

/// Changes that the log drops for each new one, so that it shrinks without a long pause.
const TRIM_PER_CHANGE: usize = 4;

/// One transaction's writes; reads through [`Write::mvcc`] see them.
pub struct Write<'a> {
    mvcc: &'a mut Mvcc,
    /// The revision before the transaction.
    base: i64,
    /// Number of changes so far.
    changes: u32,
}

impl Mvcc {
    /// Stamps all changes from now on.
    pub fn set_stamp(&mut self, stamp: Stamp) {
        self.stamp = stamp;
    }

    /// Starts a transaction; it takes the next revision with its first change.
    pub fn write(&mut self) -> Write<'_> {
        let base = self.revision;
        Write { mvcc: self, base, changes: 0 }
    }
}

impl Write<'_> {
    /// The store as it stands, with this transaction's changes.
    pub fn mvcc(&self) -> &Mvcc {
        self.mvcc
    }

    /// The revision that reads inside the transaction see and headers show: the new one after the first change.
    pub fn revision(&self) -> i64 {
        self.mvcc.revision
    }

    /// Whether anything has changed.
    pub fn changed(&self) -> bool {
        self.changes > 0
    }

    /// The number of changes so far.
    pub fn changes(&self) -> u32 {
        self.changes
    }

    /// Writes one version; the caller has checked the lease.
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: i64) {
        let main = self.base + 1;
        let latest = self.mvcc.keys.get(key).map(|entry| &entry.latest);
        let (create_revision, puts) = latest.filter(|latest| !latest.tombstone).map_or((main, 0), Version::generation);
        let is_indexed = latest.is_some();
        let fields = Fields { key, create_revision, mod_revision: main, version: puts + 1, value, lease };
        self.add(Record::encode(&fields), false, is_indexed);
    }

    /// Deletes `key`; returns whether it existed.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        let lives = self.mvcc.keys.get(key).is_some_and(|entry| !entry.latest.tombstone);
        if lives {
            self.add(Record::key_only(key), true, true);
        }
        lives
    }

    fn add(&mut self, head: Record, tombstone: bool, is_indexed: bool) {
        let new = Version {
            main: self.base + 1,
            sub: self.changes,
            crc: crc32c::crc32c(head.wire()),
            wire_len: u32::try_from(head.wire().len()).expect("a request is far below 4 GiB"),
            stamp: self.mvcc.stamp,
            resident: true,
            tombstone,
            is_queued: false,
            head,
        };
        self.mvcc.revision = new.main;
        self.changes += 1;
        self.mvcc.add(new, is_indexed);
    }
}

impl Mvcc {
    /// Adds a version; `is_indexed` says whether the index has its key.
    fn add(&mut self, mut new: Version, is_indexed: bool) {
        self.live_bytes += new.size();
        self.record_bytes += new.record_bytes();
        self.tally.add(new.summary());
        self.unflushed.add(new.main, new.stamp, new.size());
        // The garbage of a compaction to this change (for a tombstone: beyond it).
        let mut garbage = if new.tombstone { new.size() } else { 0 };
        if !new.tombstone {
            self.content_sum = self.content_sum.wrapping_add(new.content());
        }
        let change = new.change();
        let mut joins_queue = new.wire_len >= AGING_RECORD_BYTES_MIN && !new.tombstone;
        new.is_queued = joins_queue;
        if is_indexed {
            let replaced = self.keys.update(change.key(), |entry: &mut KeyEntry| {
                let live = (!entry.latest.tombstone).then(|| (entry.latest.content(), entry.latest.size()));
                self.cache.cold_keys -= u64::from(!entry.latest.resident);
                joins_queue &= !entry.latest.is_queued;
                entry.push(new);
                live
            });
            self.older_versions += 1;
            if let Some((content, size)) = replaced.expect("the index has the key") {
                self.content_sum = self.content_sum.wrapping_sub(content);
                garbage += size;
            }
        } else {
            self.keys.insert(KeyEntry::new(new));
        }
        if joins_queue {
            self.cache.enqueue(Queue::Unread, Record::key_only(change.key()));
        }
        self.log.push(change, garbage);
        self.trim(TRIM_PER_CHANGE);
    }
}
