//! Sets of keys, stored as merged intervals.
//!
//! A user's permissions may be many adjacent or overlapping ranges, and a request may span several of them. The set
//! merges them as they are added. A range is then in the set exactly if it lies within one interval, which a single
//! search finds.

use crate::types::{Bound, KeyRange};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

/// A set of keys.
///
/// Invariant: no interval is empty, and no two intervals overlap or touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet {
    /// The end of each interval, by its first key.
    intervals: BTreeMap<Bytes, End>,
}

/// The exclusive end of an interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// All keys below this one.
    Before(Bytes),
    /// No end.
    Open,
}

impl End {
    /// Whether `key` comes before this end.
    fn is_above(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < &end[..],
            Self::Open => true,
        }
    }

    /// Whether `key` comes before this end, or is this end.
    fn reaches(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key <= &end[..],
            Self::Open => true,
        }
    }
}

impl KeySet {
    /// Adds the keys of a range.
    pub fn add(&mut self, range: &KeyRange) {
        let end = match &range.to {
            // The next possible key is this one with a zero byte appended.
            Bound::Single => End::Before([&range.from[..], b"\0"].concat().into()),
            Bound::Before(end) => End::Before(end.clone()),
            Bound::Open => End::Open,
        };
        self.insert(range.from.clone(), end);
    }

    /// Adds the keys from `from` up to `to`. An interval that ends at or below its first key is empty.
    pub fn insert(&mut self, mut from: Bytes, mut to: End) {
        if !to.is_above(&from) {
            return;
        }

        // The new interval absorbs all that overlap or touch it.
        while let Some((other_from, other_to)) = self.remove_last_touching(&from, &to) {
            from = from.min(other_from);
            if let End::Before(end) = &to
                && other_to.is_above(end)
            {
                to = other_to;
            }
        }
        self.intervals.insert(from, to);
    }

    /// Removes and returns the last interval that overlaps or touches `from..to`.
    fn remove_last_touching(&mut self, from: &Bytes, to: &End) -> Option<(Bytes, End)> {
        // The intervals are disjoint, so it suffices to check the last interval that begins at or below `to`. If it
        // ends before `from`, so do all earlier intervals.
        let (first_key, end) = match to {
            End::Before(to) => self.intervals.range::<Bytes, _>(..=to).next_back()?,
            End::Open => self.intervals.last_key_value()?,
        };
        if !end.reaches(from) {
            return None;
        }

        let first_key = first_key.clone();
        self.intervals.remove_entry(&first_key)
    }

    /// Adds all keys of another set.
    pub fn union(&mut self, other: Self) {
        for (from, to) in other.intervals {
            self.insert(from, to);
        }
    }

    /// Whether the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.interval_of(key).is_some()
    }

    /// Whether the set contains every key of `range`. An inverted range, whose end is below its first key, is covered
    /// only if one interval spans both its first key and its end.
    pub fn covers(&self, range: &KeyRange) -> bool {
        let Some((first_key, end)) = self.interval_of(&range.from) else { return false };
        match &range.to {
            Bound::Single => true,
            Bound::Before(to) => first_key < to && end.reaches(to),
            Bound::Open => *end == End::Open,
        }
    }

    /// Whether the set contains every key of a sorted collection. `key_from` returns the collection's first key at or
    /// above its argument.
    ///
    /// Each step skips to the end of an interval, so there is at most one step per interval, however many keys there
    /// are.
    pub fn covers_all<'a>(&'a self, key_from: impl Fn(&'a [u8]) -> Option<&'a Bytes>) -> bool {
        let mut from: &[u8] = b"";
        while let Some(key) = key_from(from) {
            match self.interval_of(key) {
                None => return false,
                Some((_, End::Open)) => return true,
                Some((_, End::Before(end))) => from = end,
            }
        }
        true
    }

    /// The first range of the set's keys at or above `from`.
    pub fn first_from(&self, from: &Bytes) -> Option<KeyRange> {
        let (first_key, end) = match self.interval_of(from) {
            Some((_, end)) => (from, end),
            None => self.intervals.range::<Bytes, _>(from..).next()?,
        };

        let to = match end {
            End::Before(end) => Bound::Before(end.clone()),
            End::Open => Bound::Open,
        };
        Some(KeyRange { from: first_key.clone(), to })
    }

    /// The first key and the end of the interval that contains `key`.
    fn interval_of(&self, key: &[u8]) -> Option<(&Bytes, &End)> {
        let last_begun = self.intervals.range::<[u8], _>((Unbounded, Included(key))).next_back();
        last_begun.filter(|(_, end)| end.is_above(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn range(from: &[u8], to: &[u8]) -> KeyRange {
        KeyRange::new(&Bytes::copy_from_slice(from), &Bytes::copy_from_slice(to))
    }

    fn set(ranges: &[(&[u8], &[u8])]) -> KeySet {
        let mut set = KeySet::default();
        ranges.iter().for_each(|(from, to)| set.add(&range(from, to)));
        set
    }

    #[test]
    fn adjacent_ranges_cover_a_range_that_spans_them() {
        let set = set(&[(b"a", b"b"), (b"b", b""), (b"b\0", b"c"), (b"x", b"\0")]);
        assert!(set.covers(&range(b"a", b"c")) && set.covers(&range(b"xy", b"\0")));
        assert!(!set.covers(&range(b"a", b"c\0")) && !set.covers(&range(b"a", b"\0")));
        assert!(!set.contains(b"c") && set.contains(b"bzz"));
    }

    #[test]
    fn a_range_that_ends_below_its_begin_needs_both_in_one_interval() {
        let set = set(&[(b"b", b"d")]);
        assert!(set.covers(&range(b"cc", b"c")));
        assert!(!set.covers(&range(b"cc", b"a")) && !set.covers(&range(b"e", b"c")));
    }

    proptest! {
        #[test]
        fn a_set_has_exactly_the_keys_of_its_ranges(
            ranges in prop::collection::vec((prop::collection::vec(0_u8..4, 1..3), prop::collection::vec(0_u8..4, 0..3)), 0..8),
            asked in (prop::collection::vec(0_u8..4, 1..3), prop::collection::vec(0_u8..4, 0..3)),
        ) {
            let ranges: Vec<_> = ranges.iter().map(|(from, to)| range(from, to)).collect();
            let mut set = KeySet::default();
            ranges.iter().for_each(|range| set.add(range));
            // Every key that could separate two ranges.
            let mut keys = BTreeSet::from([Bytes::new()]);
            for _ in 0..3 {
                let longer = |key: &Bytes| (0..5).map(|digit| [&key[..], &[digit]].concat().into()).collect::<Vec<Bytes>>();
                let longer: Vec<Bytes> = keys.iter().flat_map(longer).collect();
                keys.extend(longer);
            }
            keys.remove(&b""[..]);
            for key in &keys {
                prop_assert_eq!(set.contains(key), ranges.iter().any(|range| range.contains(key)), "{:?}", key);
            }
            let asked = range(&asked.0, &asked.1);
            let wanted: BTreeSet<Bytes> = keys.iter().filter(|key| asked.contains(key)).cloned().collect();
            if !asked.is_empty() {
                let all = wanted.iter().all(|key| set.contains(key));
                prop_assert_eq!(set.covers(&asked), all, "{:?} in {:?}", asked, set);
                let next = |from: &[u8]| wanted.range::<[u8], _>((Included(from), Unbounded)).next();
                prop_assert_eq!(set.covers_all(next), all);
            }
        }
    }
}
