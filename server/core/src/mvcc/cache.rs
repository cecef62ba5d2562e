//! Which values are in memory. A value leaves only after its flush, and its key always stays.
//!
//! - History leaves at once, by a cursor in the revision log.
//! - Large values, and those that a read has loaded, stay while clients read them. Their keys pass through two queues.
//! - Above the budget, the others leave oldest first, by a cursor in the database's records.
//!
//! None of these walks the index, so the cost is constant for each record.

use super::Mvcc;
use super::key_index::{KeyEntry, Version, allocated};
use super::log::Row;
use crate::record::Record;
use crate::store::entry::Head;
use crate::types::Revision;
use std::collections::VecDeque;
use std::mem::size_of;

/// Below this, eviction saves too little for the later read from the database.
const SAVED_BYTES_MIN: u64 = 64;

/// The queues of keys whose values stay only while they are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    /// Values that were written or loaded a moment ago.
    Unread,
    /// Values that were read since.
    Read,
}

impl Queue {
    /// Both, in the order in which they give up their values.
    pub const ALL: [Self; 2] = [Self::Unread, Self::Read];
}

/// The progress of eviction.
#[derive(Default)]
pub(super) struct Cache {
    /// The versions that earlier changes have replaced are evicted.
    pub(super) history_from: Revision,
    /// Earlier versions are evicted, even the newest of their keys, unless they are in a queue.
    pub(super) cached_from: Revision,
    /// Keys whose newest value is not in memory.
    pub(super) cold_keys: u64,
    /// By [`Queue`]: records without a value.
    queues: [VecDeque<Record>; 2],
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

fn queued_bytes(key: &Record) -> u64 {
    allocated(key.wire().len()) + size_of::<Record>() as u64
}

impl Mvcc {
    /// Bytes that records, stubs, index and log take in memory, as allocated; separators and spare room not counted.
    pub fn resident_bytes(&self) -> u64 {
        self.record_bytes + self.index_bytes()
    }

    /// The part of that which is neither a key nor a value.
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

    /// The revision from which on the newest versions are in memory, unless they have aged out.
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

    /// The number of keys in a queue.
    pub fn queued(&self, queue: Queue) -> usize {
        self.cache.queues[queue as usize].len()
    }

    /// Takes `count` keys from a queue, and evicts their values if they are flushed and not above revision `through`.
    /// With `spares_read`, a value that was read meanwhile goes to [`Queue::Read`] instead.
    pub fn age(&mut self, queue: Queue, count: usize, through: i64, spares_read: bool) {
        let through = through.min(self.flushed);
        for _ in 0..count {
            let Some(key) = self.cache.dequeue(queue) else { return };
            let mut next = None;
            self.evict_version(key.key(), |KeyEntry { latest, .. }| {
                // The key may have been removed and written again, and then is in the queues twice.
                if !std::mem::take(&mut latest.is_queued) || !latest.resident || latest.tombstone {
                    return None;
                }
                let is_read = latest.head.take_touched() && spares_read;
                next = is_read.then_some(Queue::Read).or((latest.main > through).then_some(Queue::Unread));
                latest.is_queued = next.is_some();
                next.is_none().then_some(latest)
            });
            if let Some(next) = next {
                self.cache.enqueue(next, key);
            }
        }
    }

    /// Caches those loaded records that are the newest of their keys, while less than `limit` bytes are resident.
    pub fn admit(&mut self, records: impl IntoIterator<Item = (Revision, Record)>, limit: u64) {
        for (revision, record) in records {
            let bytes = allocated(record.wire().len());
            if self.resident_bytes() + bytes + size_of::<Record>() as u64 > limit {
                continue;
            }
            let replace = |KeyEntry { latest, .. }: &mut KeyEntry| {
                let is_wanted = !latest.resident && latest.revision() == revision;
                is_wanted
                    .then(|| (latest.replace(record.clone(), true), std::mem::replace(&mut latest.is_queued, true)))
            };
            if let Some((stub, was_queued)) = self.keys.update(record.key(), replace).flatten() {
                self.cache.cold_keys -= 1;
                self.replaced(revision, &stub, &record, true);
                if !was_queued {
                    self.cache.enqueue(Queue::Unread, stub);
                }
            }
        }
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
