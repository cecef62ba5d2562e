//! Writes: puts and deletes, grouped into transactions.
//!
//! All changes of a transaction share one main revision, and get sub revisions from 0 on. A transaction without a
//! change takes no revision. Each change goes straight into the index and the revision log, and there is no rollback:
//! apply checks everything that can fail before it makes the first change.

use super::key_index::{Generation, KeyEntry, Version};
use super::{Mvcc, Queue};
use crate::limits::AGING_RECORD_BYTES_MIN;
use crate::types::record::{Fields, Record};
use crate::types::stamp::Stamp;

/// Each new change drops up to this many obsolete ones from the log, which thus shrinks without a long pause.
const TRIM_PER_CHANGE: usize = 4;

/// One transaction's writes. Reads through [`Write::mvcc`] see them.
pub struct Write<'a> {
    mvcc: &'a mut Mvcc,
    /// The revision before the transaction.
    base: i64,
    /// The number of changes so far.
    changes: u32,
}

impl Mvcc {
    /// Sets the stamp of all later changes.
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

    /// The revision for reads inside the transaction, and for response headers. It advances with the first change.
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

    /// Writes a new version of `key`. The caller has checked that the lease exists.
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: i64) {
        let mod_revision = self.base + 1;
        let latest = self.mvcc.keys.get(key).map(|entry| &entry.latest);
        let is_indexed = latest.is_some();
        let Generation { create_revision, version } = match latest {
            Some(latest) if !latest.tombstone => latest.generation().next(),
            _ => Generation::first(mod_revision),
        };

        let record = Record::encode(&Fields { key, create_revision, mod_revision, version, value, lease });
        let put = self.next_version(record);
        self.mvcc.add_version(put, is_indexed);
    }

    /// Deletes `key`, and returns whether it existed.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        let exists = self.mvcc.keys.get(key).is_some_and(|entry| !entry.latest.tombstone);
        if exists {
            let tombstone = Version { tombstone: true, ..self.next_version(Record::key_only(key)) };
            let is_indexed = true;
            self.mvcc.add_version(tombstone, is_indexed);
        }
        exists
    }

    /// Builds the version for a put of `record`, with the transaction's next sub revision.
    fn next_version(&mut self, record: Record) -> Version {
        let sub = self.changes;
        self.changes += 1;

        Version {
            main: self.base + 1,
            sub,
            crc: crc32c::crc32c(record.wire()),
            wire_len: u32::try_from(record.wire().len()).expect("a request is far below 4 GiB"),
            stamp: self.mvcc.stamp,
            resident: true,
            tombstone: false,
            is_queued: false,
            head: record,
        }
    }
}

impl Mvcc {
    /// Adds a version to the index, the revision log and the totals. `is_indexed` says whether the index contains its
    /// key. The caller has already looked the key up, so passing this saves a search.
    fn add_version(&mut self, mut version: Version, is_indexed: bool) {
        debug_assert!(version.main > self.flushed, "a new change is not flushed");
        self.revision = version.main;
        self.count_version(&version);

        // A large value stays in memory only while clients read it, so its key enters the cache's queue.
        let mut joins_queue = version.wire_len >= AGING_RECORD_BYTES_MIN && !version.tombstone;
        version.is_queued = joins_queue;

        // Count the bytes that compacting this change will free: the put that it replaces, and a tombstone's own size.
        let mut garbage = if version.tombstone { version.size() } else { 0 };
        let change = version.change();
        if is_indexed {
            let updated = self.keys.update(change.key(), |entry| {
                let replaced = &entry.latest;
                if !replaced.tombstone {
                    self.content_sum = self.content_sum.wrapping_sub(replaced.content());
                    garbage += replaced.size();
                }
                if !replaced.resident {
                    self.cache.cold_keys -= 1;
                }
                joins_queue &= !replaced.is_queued;
                entry.push(version);
            });
            updated.expect("the index has the key");
            self.older_versions += 1;
        } else {
            let replaced = self.keys.insert(KeyEntry::new(version));
            debug_assert!(replaced.is_none(), "the key is new to the index");
        }

        if joins_queue {
            self.cache.enqueue(Queue::Written, Record::key_only(change.key()));
        }
        self.log.push(change, garbage);
        self.trim_log(TRIM_PER_CHANGE);
    }

    /// Adds a new version to the running totals.
    fn count_version(&mut self, version: &Version) {
        self.live_bytes += version.size();
        self.record_bytes += version.record_bytes();
        self.tally.add(version.summary());
        self.unflushed.add(version.main, version.stamp, version.size());
        if !version.tombstone {
            self.content_sum = self.content_sum.wrapping_add(version.content());
        }
    }
}
