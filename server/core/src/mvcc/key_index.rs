//! One key of the index, with all its versions.
//!
//! A key's versions form *generations*, as in etcd: a generation begins with the put that creates the key, and ends
//! with a tombstone. Most keys have a single version, and most reads want the newest. So a [`KeyEntry`] holds the
//! newest version inline, and allocates a list only for older versions.

use super::recent_first;
use super::tree_leaf::Entry;
use super::{Change, Item, Totals};
use crate::checksum::digest;
use crate::store::entry::Summary;
use crate::types::Revision;
use crate::types::record::Record;
use crate::types::shared_bytes::HEADER_BYTES;
use crate::types::stamp::Stamp;
use std::collections::VecDeque;

/// The length of etcd's revision key on disk: an 8-byte main revision, `_`, and an 8-byte sub revision.
const REVISION_KEY_BYTES: u64 = 17;

/// One put or delete of a key.
#[derive(Clone, Debug)]
pub(super) struct Version {
    /// The whole record, or its [stub](Record::stub). The index reads the key from here, instead of storing a copy.
    pub(super) head: Record,
    /// The two parts of its [`Revision`].
    pub(super) main: i64,
    pub(super) sub: u32,
    /// The CRC-32C and the length of the whole record, which stay known after an eviction.
    pub(super) crc: u32,
    pub(super) wire_len: u32,
    pub(super) stamp: Stamp,
    /// Whether `head` is the whole record.
    pub(super) resident: bool,
    /// Whether it deletes the key.
    pub(super) tombstone: bool,
    /// Whether the key is in one of the cache's eviction queues. This is meaningful only in the key's newest version.
    pub(super) is_queued: bool,
}

/// The place of a put in its generation. Both fields are 0 for a tombstone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Generation {
    /// The revision of the generation's first put.
    pub(super) create_revision: i64,
    /// The number of puts in the generation, up to and including this one.
    pub(super) version: i64,
}

impl Generation {
    /// The place of a put that creates its key at `revision`.
    pub(super) fn first(revision: i64) -> Self {
        Self { create_revision: revision, version: 1 }
    }

    /// The place of the put that follows this one.
    pub(super) fn next(self) -> Self {
        Self { version: self.version + 1, ..self }
    }
}

impl Version {
    pub(super) fn revision(&self) -> Revision {
        Revision::new(self.main, self.sub)
    }

    /// Its place in its generation. This is decoded from the record, since storing it would cost 16 bytes per version.
    pub(super) fn generation(&self) -> Generation {
        match self.head.fields() {
            Some(fields) => Generation { create_revision: fields.create_revision, version: fields.version },
            None => Generation::default(),
        }
    }

    /// Whether it is a put whose value is in memory.
    pub(super) fn has_resident_value(&self) -> bool {
        self.resident && !self.tombstone
    }

    /// Its size as etcd counts it; see [`revision_bytes`].
    pub(super) fn size(&self) -> u64 {
        revision_bytes(self.wire_len as usize, self.tombstone)
    }

    pub(super) fn change(&self) -> Change {
        Change {
            revision: self.revision(),
            tombstone: self.tombstone,
            head: self.head.clone(),
            resident: self.resident,
        }
    }

    pub(super) fn summary(&self) -> Summary {
        Summary { revision: self.revision(), tombstone: self.tombstone, crc: self.crc, wire_len: self.wire_len }
    }

    /// Replaces the record by its stub, or the stub by its record. Returns the previous head.
    pub(super) fn replace(&mut self, head: Record, resident: bool) -> Record {
        self.resident = resident;
        std::mem::replace(&mut self.head, head)
    }

    /// Its contribution to the content sum.
    pub(super) fn content(&self) -> u64 {
        digest::content(self.revision(), self.crc)
    }

    /// Its share of a range's totals: one key, and its size in a `RangeResponse`. A tombstone has no share.
    pub(super) fn weight(&self) -> Totals {
        if self.tombstone {
            return Totals::default();
        }

        // A record is framed by a tag of one byte, and by its length as a varint with seven bits in each byte.
        let length_bytes = u64::from(self.wire_len.max(1).ilog2() / 7 + 1);
        Totals { keys: 1, framed_bytes: 1 + length_bytes + u64::from(self.wire_len) }
    }

    pub(super) fn item(&self) -> Item {
        let Generation { create_revision, version } = self.generation();
        Item {
            head: self.head.clone(),
            resident: self.resident,
            create_revision,
            mod_revision: self.revision(),
            version,
            crc: self.crc,
            wire_len: self.wire_len,
        }
    }

    /// The memory that `head` takes.
    pub(super) fn record_bytes(&self) -> u64 {
        allocated_bytes(&self.head)
    }

    /// Whether a compaction to `compact_revision` makes it garbage. `next` is the key's next version.
    pub(super) fn is_garbage(&self, next: Option<&Version>, compact_revision: i64) -> bool {
        if self.tombstone {
            self.main < compact_revision
        } else {
            next.is_some_and(|next| next.main <= compact_revision)
        }
    }
}

/// The size that etcd gives a version whose record has `wire_len` bytes. A tombstone's revision key has one more byte.
pub(super) fn revision_bytes(wire_len: usize, tombstone: bool) -> u64 {
    wire_len as u64 + REVISION_KEY_BYTES + u64::from(tombstone)
}

/// The memory that a record or stub takes, rounded up as allocators do.
pub(super) fn allocated_bytes(record: &Record) -> u64 {
    ((record.wire().len() + HEADER_BYTES) as u64).next_multiple_of(16)
}

/// A key with all its versions that are not swept.
pub(super) struct KeyEntry {
    pub(super) latest: Version,
    /// The versions before `latest`, ascending; `None` rather than empty. With the box, a key that has one version
    /// spends 8 bytes here instead of 32. It is a deque because the sweep removes versions from the front.
    #[allow(clippy::box_collection)]
    older: Option<Box<VecDeque<Version>>>,
}

impl KeyEntry {
    /// Makes the entry of a key with one version.
    pub(super) fn new(latest: Version) -> Self {
        Self { latest, older: None }
    }

    /// The versions before the newest one, ascending.
    pub(super) fn older(&self) -> impl DoubleEndedIterator<Item = &Version> {
        self.older.iter().flat_map(|older| older.iter())
    }

    /// All versions, ascending.
    pub(super) fn versions(&self) -> impl DoubleEndedIterator<Item = &Version> {
        self.older().chain([&self.latest])
    }

    /// The version before the one at `revision`.
    pub(super) fn before_mut(&mut self, revision: Revision) -> Option<&mut Version> {
        let older = self.older.as_deref_mut()?;
        let count_before = recent_first::partition_point(older, |version| version.revision() < revision);
        older.get_mut(count_before.checked_sub(1)?)
    }

    /// The version at exactly `revision`.
    pub(super) fn exact_mut(&mut self, revision: Revision) -> Option<&mut Version> {
        if self.latest.revision() == revision {
            return Some(&mut self.latest);
        }

        let older = self.older.as_deref_mut()?;
        let position = older.binary_search_by_key(&revision, Version::revision).ok()?;
        older.get_mut(position)
    }

    /// The newest version at or below `revision`, which may be a tombstone.
    pub(super) fn newest(&self, revision: i64) -> Option<&Version> {
        if self.latest.main <= revision {
            return Some(&self.latest);
        }

        let older = self.older.as_deref()?;
        let count_up_to = recent_first::partition_point(older, |version| version.main <= revision);
        older.get(count_up_to.checked_sub(1)?)
    }

    /// The version that a reader at `revision` sees; `None` if the key does not exist there.
    pub(super) fn at(&self, revision: i64) -> Option<&Version> {
        self.newest(revision).filter(|version| !version.tombstone)
    }

    /// Adds a version, which becomes the newest.
    pub(super) fn push(&mut self, mut version: Version) {
        debug_assert!(version.revision() > self.latest.revision(), "the versions of a key ascend");
        version.is_queued |= self.latest.is_queued;

        let previous = std::mem::replace(&mut self.latest, version);
        self.older.get_or_insert_default().push_back(previous);
    }

    /// Moves up to `versions_max` versions that are garbage at `compact_revision` to `removed`. The newest
    /// version always stays; see [`KeyEntry::is_dead`].
    pub(super) fn prune(&mut self, compact_revision: i64, versions_max: usize, removed: &mut Vec<Version>) {
        let Some(older) = &mut self.older else { return };
        let is_garbage = |older: &VecDeque<Version>, position: usize| {
            let next = older.get(position + 1).unwrap_or(&self.latest);
            older[position].is_garbage(Some(next), compact_revision)
        };

        // Usually all garbage is at the front.
        let leading = (0..older.len().min(versions_max)).take_while(|&position| is_garbage(older, position)).count();
        removed.extend(older.drain(..leading));

        // Garbage can also come after a retained version, but only if one transaction has changed the key twice.
        let mut budget = versions_max - leading;
        let mut position = 0;
        while budget > 0 && older.get(position).is_some_and(|version| version.main <= compact_revision) {
            if is_garbage(older, position) {
                removed.push(older.remove(position).expect("the position is within the list"));
                budget -= 1;
            } else {
                position += 1;
            }
        }

        if older.is_empty() {
            self.older = None;
        } else if older.len() < older.capacity() / 4 {
            older.shrink_to(older.len() * 2);
        }
    }

    /// Whether the whole key is garbage: it has only a tombstone below `compact_revision`.
    pub(super) fn is_dead(&self, compact_revision: i64) -> bool {
        self.older.is_none() && self.latest.is_garbage(None, compact_revision)
    }
}

impl Entry for KeyEntry {
    fn key(&self) -> &[u8] {
        self.latest.head.key()
    }

    fn weight(&self) -> Totals {
        self.latest.weight()
    }
}
