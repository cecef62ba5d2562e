//! Decides which values stay in memory.
//!
//! The data may be larger than memory. Eviction replaces a version's record by a stub, which keeps only the key, its
//! create revision and its version number. A later read loads the value from the database. There are three rules:
//!
//! - A version that a newer one has replaced is evicted at once ([`Mvcc::evict_history`]). A cursor in the revision log
//!   finds these versions.
//! - A large value, or a value that a read has loaded, stays only while clients read it ([`Mvcc::age`]). Its key passes
//!   through queues, as in the second-chance algorithm: a read only sets a bit in the record, and a key whose bit is
//!   set is queued again instead of being evicted.
//! - While memory is above the budget, all other values are evicted, oldest first ([`Mvcc::evict`]). A cursor in the
//!   database's records finds them.
//!
//! No rule walks the index, so the cost for each record is constant.
//!
//! # Invariants
//!
//! - Only a flushed value is evicted. A tombstone has no value, and is always resident.
//! - The index and the revision log hold the same record or stub for a version. Otherwise the value would stay
//!   allocated.

use super::Mvcc;
use super::key_index::{KeyEntry, Version, allocated_bytes};
use super::revision_log::Row;
use crate::store::entry::Head;
use crate::types::Revision;
use crate::types::record::Record;
use std::collections::VecDeque;
use std::mem::size_of;

/// An eviction that saves fewer bytes is not worth the later read from the database.
const SAVED_BYTES_MIN: u64 = 64;

/// The queues of keys whose values stay only while clients read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    /// Values that no client has read since they were written.
    Written,
    /// Values that a client has read.
    Read,
}

impl Queue {
    /// All queues, in the order in which their values are evicted.
    pub const ALL: [Self; 2] = [Self::Written, Self::Read];
}

/// The cursors and queues of eviction.
#[derive(Default)]
pub(super) struct Cache {
    /// The cursor of [`Mvcc::evict_history`]: the next change whose previous version is to be evicted.
    pub(super) history_from: Revision,
    /// The next version that [`Mvcc::evict`] evicts. An earlier value is in memory only if its key is in a queue, or if
    /// it is too small to evict.
    pub(super) cached_from: Revision,
    /// The number of keys whose newest value is not in memory.
    pub(super) cold_keys: u64,
    /// The keys of each [`Queue`], as records without a value.
    queues: [VecDeque<Record>; Queue::ALL.len()],
    /// The memory that all queues take.
    queued_bytes: u64,
}

impl Cache {
    pub(super) fn enqueue(&mut self, queue: Queue, key: Record) {
        self.queued_bytes += queued_bytes(&key);
        self.queues[queue as usize].push_back(key);
    }

    fn dequeue(&mut self, queue: Queue) -> Option<Record> {
        let keys = &mut self.queues[queue as usize];
        let key = keys.pop_front()?;
        if keys.len() < keys.capacity() / 4 {
            keys.shrink_to(keys.len() * 2);
        }

        self.queued_bytes -= queued_bytes(&key);
        Some(key)
    }
}

/// The memory that one key takes in a queue.
fn queued_bytes(key: &Record) -> u64 {
    allocated_bytes(key) + size_of::<Record>() as u64
}

impl Mvcc {
    /// The memory that records, stubs, the index and the log take. The tree's separators and spare capacity are not
    /// counted.
    pub fn resident_bytes(&self) -> u64 {
        self.record_bytes + self.index_bytes()
    }

    /// The part of [`Mvcc::resident_bytes`] that is neither a record nor a stub.
    pub fn index_bytes(&self) -> u64 {
        self.cache.queued_bytes
            + (self.keys.len() * size_of::<KeyEntry>()) as u64
            + self.older_versions * size_of::<Version>() as u64
            + (self.log.len() * size_of::<Row>()) as u64
    }

    /// The number of keys whose newest value is not in memory.
    pub fn cold_keys(&self) -> u64 {
        self.cache.cold_keys
    }

    /// The revision at which [`Mvcc::evict`] continues. From there on, the newest version of a key is in memory unless
    /// [`Mvcc::age`] has evicted it.
    pub fn cached_from(&self) -> Revision {
        self.cache.cached_from
    }

    /// The number of keys in a queue.
    pub fn queued(&self, queue: Queue) -> usize {
        self.cache.queues[queue as usize].len()
    }

    /// Evicts up to `budget` replaced versions. A version qualifies if the change that replaced it is flushed, and is
    /// at or below revision `through`. Returns whether all qualifying versions have been handled.
    pub fn evict_history(&mut self, through: i64, budget: usize) -> bool {
        let end = Revision::new(through.min(self.flushed) + 1, 0);
        let overwrites = self.log.overwrites(self.cache.history_from, end, budget);
        for (revision, head) in overwrites.changes {
            self.evict_version(head.key(), |entry| entry.before_mut(revision));
        }

        self.cache.history_from = overwrites.next.unwrap_or(end).max(self.cache.history_from);
        overwrites.next.is_none()
    }

    /// Evicts the oldest values until at most `target` bytes are resident. `heads` are the database's records from
    /// [`Mvcc::cached_from`] on. Returns whether that cursor has moved.
    pub fn evict(&mut self, heads: &[Head], target: u64) -> bool {
        let cursor_before = self.cache.cached_from;
        for head in heads {
            let revision = head.summary.revision;
            if revision.main > self.flushed || self.resident_bytes() <= target {
                break;
            }
            self.evict_version(head.record.key(), |entry| entry.exact_mut(revision));
            self.cache.cached_from = Revision::new(revision.main, revision.sub + 1);
        }
        self.cache.cached_from != cursor_before
    }

    /// Takes `count` keys from a queue, and evicts their values.
    ///
    /// There are two exceptions. If `keeps_read_values` is set, a value that a client has read since it was queued
    /// moves to [`Queue::Read`]. Otherwise, a value that is not flushed or is above revision `through` goes to
    /// [`Queue::Written`].
    pub fn age(&mut self, queue: Queue, count: usize, through: i64, keeps_read_values: bool) {
        let through = through.min(self.flushed);
        for _ in 0..count {
            let Some(key) = self.cache.dequeue(queue) else { return };

            let mut next_queue = None;
            self.evict_version(key.key(), |entry| {
                let latest = &mut entry.latest;
                // A key that was swept and written again can be queued twice. The flag lets us skip the duplicate.
                let was_queued = std::mem::take(&mut latest.is_queued);
                if !was_queued || !latest.has_resident_value() {
                    return None;
                }

                let was_read = latest.head.take_touched();
                if was_read && keeps_read_values {
                    next_queue = Some(Queue::Read);
                } else if latest.main > through {
                    next_queue = Some(Queue::Written);
                } else {
                    return Some(latest);
                }
                latest.is_queued = true;
                None
            });

            if let Some(next_queue) = next_queue {
                self.cache.enqueue(next_queue, key);
            }
        }
    }

    /// Caches records that reads have loaded, as far as they fit below `limit` resident bytes. Only the newest version
    /// of a key is cached.
    pub fn admit(&mut self, records: impl IntoIterator<Item = (Revision, Record)>, limit: u64) {
        for (revision, record) in records {
            let added_bytes = allocated_bytes(&record) + size_of::<Record>() as u64;
            if self.resident_bytes() + added_bytes <= limit {
                self.admit_version(revision, &record);
            }
        }
    }

    /// Replaces the stub of a key's newest version by `record`, if that version is still the one at `revision`.
    fn admit_version(&mut self, revision: Revision, record: &Record) {
        let resident = true;
        let mut was_queued = false;
        let stub = self.keys.update(record.key(), |entry| {
            let latest = &mut entry.latest;
            if latest.resident || latest.revision() != revision {
                return None;
            }
            was_queued = std::mem::replace(&mut latest.is_queued, true);
            Some(latest.replace(record.clone(), resident))
        });
        let Some(stub) = stub.flatten() else { return };

        self.cache.cold_keys -= 1;
        self.record_bytes = self.record_bytes - allocated_bytes(&stub) + allocated_bytes(record);
        self.log.replace(revision, record, resident);
        if !was_queued {
            self.cache.enqueue(Queue::Read, stub);
        }
    }

    /// Evicts the version of `key` that `select` picks, unless its stub would be nearly as large as its record.
    fn evict_version(&mut self, key: &[u8], select: impl FnOnce(&mut KeyEntry) -> Option<&mut Version>) {
        self.keys.update(key, |entry| {
            let newest_revision = entry.latest.revision();
            let Some(version) = select(entry).filter(|version| version.has_resident_value()) else { return };
            debug_assert!(version.main <= self.flushed, "only a flushed value is evicted");

            let stub = version.head.stub();
            if version.record_bytes() < allocated_bytes(&stub) + SAVED_BYTES_MIN {
                return;
            }

            self.record_bytes -= version.record_bytes() - allocated_bytes(&stub);
            if version.revision() == newest_revision {
                self.cache.cold_keys += 1;
            }
            let resident = false;
            self.log.replace(version.revision(), &stub, resident);
            version.replace(stub, resident);
        });
    }
}
