//! Reads at a revision: one key, a range, the totals of a range, and the changes since that revision.
//!
//! A parameter `at` is the revision to read at. The caller has checked it with [`Mvcc::readable`], or holds a view that
//! keeps the versions at that revision from being swept.

use super::key_index::{KeyEntry, Version};
use super::tree_leaf::Entry;
use super::{Change, Item, Mvcc, Totals};
use crate::limits::{COUNT_CORRECTION_MAX, SLICE_KEYS_MAX};
use crate::outcome::Error;
use crate::types::stamp::Stamp;
use crate::types::{Bound, KeyRange, Revision};
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeSet;

impl Mvcc {
    /// Returns the revision at which a request for revision `at` reads; 0 or less means the newest.
    ///
    /// # Errors
    ///
    /// [`Error::FutureRevision`] or [`Error::Compacted`] if that revision is not retained.
    pub fn readable(&self, at: i64) -> Result<i64, Error> {
        match at {
            ..=0 => Ok(self.revision),
            _ if at > self.revision => Err(Error::FutureRevision),
            _ if at < self.compact_revision => Err(Error::Compacted),
            _ => Ok(at),
        }
    }

    /// The version of `key` at revision `at`; `None` if the key does not exist there.
    pub fn get(&self, key: &[u8], at: i64) -> Option<Item> {
        Some(self.keys.get(key)?.at(at)?.item())
    }

    /// Visits the live versions of `range` at `at`, ascending, until `visit` returns false.
    pub fn scan(&self, range: &KeyRange, at: i64, visit: &mut dyn FnMut(Item) -> bool) {
        for entry in self.entries(range) {
            if let Some(version) = entry.at(at)
                && !visit(version.item())
            {
                return;
            }
        }
    }

    /// Like [`Mvcc::scan`], but visits at most `max_keys` keys, live or not.
    ///
    /// Returns the first key of the next slice; `None` if the range is complete or `visit` returned false.
    pub fn scan_slice(
        &self,
        range: &KeyRange,
        at: i64,
        max_keys: usize,
        visit: &mut dyn FnMut(Item) -> bool,
    ) -> Option<Bytes> {
        for (visited, entry) in self.entries(range).enumerate() {
            if visited == max_keys {
                return Some(Bytes::copy_from_slice(entry.key()));
            }
            if let Some(version) = entry.at(at)
                && !visit(version.item())
            {
                return None;
            }
        }
        None
    }

    /// Measures one slice of `range` as it was at revision `at`, leaving out the versions that are garbage at
    /// `compact_revision`.
    ///
    /// `visit` gets each key, the bytes of its live version, and the bytes of its other retained versions. Returns the
    /// first key of the next slice.
    pub fn measure_slice(
        &self,
        range: &KeyRange,
        at: i64,
        compact_revision: i64,
        mut visit: impl FnMut(&[u8], u64, u64),
    ) -> Option<Bytes> {
        let mut versions_visited = 0;
        for entry in self.entries(range) {
            if versions_visited >= SLICE_KEYS_MAX {
                return Some(Bytes::copy_from_slice(entry.key()));
            }

            let mut retained_bytes = 0;
            let mut successor = None;
            for version in entry.versions().rev() {
                if version.main <= at && !version.is_garbage(successor, compact_revision) {
                    retained_bytes += version.size();
                }
                successor = Some(version);
                versions_visited += 1;
            }

            if retained_bytes > 0 {
                let live_bytes = entry.at(at).map_or(0, Version::size);
                visit(entry.key(), live_bytes, retained_bytes - live_bytes);
            }
        }
        None
    }

    /// The totals of `range` at the newest revision, in O(log n).
    pub fn totals(&self, range: &KeyRange) -> Totals {
        if range.is_empty() {
            return Totals::default();
        }
        match &range.to {
            Bound::Single => self.keys.get(&range.from).map(KeyEntry::weight).unwrap_or_default(),
            Bound::Before(to) => self.keys.weight_below(to) - self.keys.weight_below(&range.from),
            Bound::Open => self.keys.total() - self.keys.weight_below(&range.from),
        }
    }

    /// The totals of `range` at revision `at`.
    ///
    /// The index knows only the current totals, so this corrects them for each key that has changed after `at`. It
    /// returns `None` if there are more than [`COUNT_CORRECTION_MAX`] such changes; the caller must then use
    /// [`Mvcc::totals_slice`].
    pub fn totals_at(&self, range: &KeyRange, at: i64) -> Option<Totals> {
        let first_change = Revision::new(at + 1, 0);
        let changes = self.log.count_from(first_change, COUNT_CORRECTION_MAX + 1);
        if changes == 0 {
            return Some(self.totals(range));
        }
        if changes > COUNT_CORRECTION_MAX {
            return None;
        }
        // Counting a key is cheaper than undoing a change.
        if let (totals, None) = self.totals_slice(range, at, changes) {
            return Some(totals);
        }

        let changed_keys: BTreeSet<_> = self.log.keys_from(first_change).filter(|key| range.contains(key)).collect();
        let mut totals = self.totals(range);
        for entry in changed_keys.into_iter().filter_map(|key| self.keys.get(key)) {
            let weight_then = entry.at(at).map(Version::weight).unwrap_or_default();
            totals = totals - entry.weight() + weight_then;
        }
        Some(totals)
    }

    /// The totals at revision `at` of the first `max_keys` keys of `range`, live or not. Also returns the first key of
    /// the next slice.
    pub fn totals_slice(&self, range: &KeyRange, at: i64, max_keys: usize) -> (Totals, Option<Bytes>) {
        let weight = |entry: &KeyEntry| entry.at(at).map(Version::weight).unwrap_or_default();

        // Each key lies in an allocation of its own. So look up the entry after the range, instead of comparing keys.
        let end = match &range.to {
            _ if range.is_empty() => return (Totals::default(), None),
            Bound::Single => return (self.keys.get(&range.from).map(weight).unwrap_or_default(), None),
            Bound::Before(to) => self.keys.iter_from(to).next(),
            Bound::Open => None,
        };
        let is_before_end = |entry: &&KeyEntry| end.is_none_or(|end| !std::ptr::eq(*entry, end));

        let mut entries = self.keys.iter_from(&range.from).take_while(is_before_end);
        let totals = entries.by_ref().take(max_keys).fold(Totals::default(), |sum, entry| sum + weight(entry));
        (totals, entries.next().map(|entry| Bytes::copy_from_slice(entry.key())))
    }

    /// The changes at or after revision `from`, ascending. The list is complete if `from` is at least
    /// [`Mvcc::history_from`].
    pub fn changes(&self, from: i64) -> impl Iterator<Item = Change> {
        self.changes_from(Revision::new(from, 0))
    }

    /// Like [`Mvcc::changes`], but can begin within a transaction.
    pub fn changes_from(&self, from: Revision) -> impl Iterator<Item = Change> {
        self.log.iter_from(from)
    }

    /// The author and time of a retained change.
    pub fn stamp(&self, change: &Change) -> Stamp {
        let version = self.keys.get(change.key()).and_then(|entry| entry.newest(change.revision.main));
        version.map(|version| version.stamp).unwrap_or_default()
    }

    /// All versions of `key` that are not swept, the newest last.
    pub fn versions(&self, key: &[u8]) -> Vec<(Item, Stamp)> {
        let versions = self.keys.get(key).into_iter().flat_map(KeyEntry::versions);
        versions.map(|version| (version.item(), version.stamp)).collect()
    }

    /// The entries of all keys in `range`, including deleted keys that are not swept.
    fn entries<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a KeyEntry> {
        self.keys.iter_from(&range.from).take_while(|entry| range.cmp_end(entry.key()) == Ordering::Less)
    }
}
