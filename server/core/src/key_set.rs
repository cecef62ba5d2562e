//! Sets of keys as merged intervals.

use crate::types::{Bound, KeyRange};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

/// A set of keys: first key to end.
///
/// Invariant: the intervals are not empty and do not touch, so that a range in the set lies in one of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet(BTreeMap<Bytes, End>);

/// The exclusive end of an interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// All keys below this one.
    Before(Bytes),
    /// No end.
    Open,
}

impl End {
    fn is_above(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < &end[..],
            Self::Open => true,
        }
    }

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
            Bound::Single => End::Before([&range.from[..], b"\0"].concat().into()),
            Bound::Before(end) => End::Before(end.clone()),
            Bound::Open => End::Open,
        };
        self.insert(range.from.clone(), end);
    }

    /// Adds the interval that begins with `from`; one that ends at or below it is empty.
    pub fn insert(&mut self, mut from: Bytes, mut to: End) {
        if !to.is_above(&from) {
            return;
        }
        // The new interval absorbs all that overlap or touch it. Since those in the set are disjoint, they are the last
        // ones that begin at or below `to`.
        loop {
            let last = match &to {
                End::Before(to) => self.0.range::<Bytes, _>(..=to).next_back(),
                End::Open => self.0.iter().next_back(),
            };
            let Some((begin, end)) = last.filter(|(_, end)| end.reaches(&from)) else { break };
            let (begin, end) = (begin.clone(), end.clone());
            self.0.remove(&begin);
            from = from.min(begin);
            if let End::Before(old) = &to
                && end.is_above(old)
            {
                to = end;
            }
        }
        self.0.insert(from, to);
    }

    /// Adds all keys of another set.
    pub fn union(&mut self, other: Self) {
        other.0.into_iter().for_each(|(from, to)| self.insert(from, to));
    }

    /// Whether the set has this key.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.interval(key).is_some()
    }

    /// Whether the set has every key of a range. For a range that ends below its begin, the interval must span both.
    pub fn covers(&self, range: &KeyRange) -> bool {
        self.interval(&range.from).is_some_and(|(begin, end)| match &range.to {
            Bound::Single => true,
            Bound::Before(to) => begin < to && end.reaches(to),
            Bound::Open => *end == End::Open,
        })
    }

    /// Whether the set has every key of a sorted collection; `next` returns its first key at or above the argument. The
    /// cost depends on the number of intervals, not on that of keys.
    pub fn covers_all<'a>(&'a self, next: impl Fn(&'a [u8]) -> Option<&'a Bytes>) -> bool {
        let mut from: &[u8] = b"";
        while let Some(key) = next(from) {
            match self.interval(key) {
                None => return false,
                Some((_, End::Open)) => return true,
                Some((_, End::Before(end))) => from = end,
            }
        }
        true
    }

    /// The first range of the set's keys at or above `from`.
    pub fn first_from(&self, from: &Bytes) -> Option<KeyRange> {
        let (begin, end) = self.interval(from).or_else(|| self.0.range::<Bytes, _>(from..).next())?;
        let to = match end {
            End::Before(end) => Bound::Before(end.clone()),
            End::Open => Bound::Open,
        };
        Some(KeyRange { from: begin.max(from).clone(), to })
    }

    /// The interval that has this key.
    fn interval(&self, key: &[u8]) -> Option<(&Bytes, &End)> {
        self.0.range::<[u8], _>((Unbounded, Included(key))).next_back().filter(|(_, end)| end.is_above(key))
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
