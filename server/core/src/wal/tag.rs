//! The tag of a WAL: a random number that tells its segments from those of any other WAL.
//!
//! Ids cannot do that, because two clusters with equal flags have equal ids. The tag is the upper half of each
//! segment's number, and the lower half counts the segments. So the file's name, the header of each batch and the file
//! `vouched` all name their WAL, and a segment cannot be renamed into another one.

use std::num::NonZeroU32;

/// The bits of a segment's number below the tag.
const COUNT_BITS: u32 = 32;

/// Tags have 31 bits, which keeps segment numbers below [`crate::limits::WAL_COUNTER_MAX`].
const TAG_MASK: u32 = u32::MAX >> 1;

/// Names one WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag(pub NonZeroU32);

impl Tag {
    /// Makes a tag from random bits.
    pub fn new(random: u32) -> Self {
        Self(NonZeroU32::new(random & TAG_MASK).unwrap_or(NonZeroU32::MIN))
    }

    /// The tag in a segment's number. Segments that were written by version 0.4.0 or earlier have none.
    pub fn of_segment(id: u64) -> Option<Self> {
        NonZeroU32::new((id >> COUNT_BITS) as u32).map(Self)
    }
}

/// The number of the segment after `newest`, which is 0 in an empty WAL. A WAL without a tag takes `new_tag`.
pub(super) fn next_segment(newest: u64, new_tag: Option<Tag>) -> u64 {
    match (Tag::of_segment(newest), new_tag) {
        (None, Some(Tag(tag))) => (u64::from(tag.get()) << COUNT_BITS) + newest + 1,
        _ => newest + 1,
    }
}

/// Returns one of the ascending `segments` that does not belong to the WAL with the tag `own`. If that tag is not
/// known, the segments must agree with each other.
pub fn find_foreign(segments: &[u64], own: Option<Tag>) -> Option<u64> {
    let newest = *segments.last()?;
    let own = own.or(Tag::of_segment(newest));

    // Segments without a tag may remain from before an upgrade, but only below one with the tag.
    let is_foreign = |id: u64| Tag::of_segment(id) != own && (Tag::of_segment(id).is_some() || id == newest);
    segments.iter().copied().find(|id| is_foreign(*id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::types::entry::HardState;
    use crate::wal::record::Record;
    use crate::wal::{Wal, WalOptions, inspect};

    #[test]
    fn a_wal_keeps_its_content_and_the_first_tag_that_it_gets() {
        let disk = SimDisk::new();
        let offers = [None, Some(Tag::new(7)), Some(Tag::new(3)), None];
        for (term, new_tag) in (0..).zip(offers) {
            let options = WalOptions { segment_bytes: 4096, new_tag, ..WalOptions::default() };
            let (mut wal, recovered) = Wal::open(disk.clone(), "wal", options, None).unwrap();
            assert_eq!(recovered.hard_state.term, term);
            wal.append(&[Record::HardState(HardState { term: term + 1, ..HardState::default() })]).unwrap();
            wal.sync().unwrap();

            let newest = inspect::segments(&disk, "wal").unwrap().pop().unwrap();
            assert_eq!(Tag::of_segment(newest), (term > 0).then(|| Tag::new(7)));
        }
    }

    #[test]
    fn a_segment_is_foreign_unless_it_has_the_tag_or_is_older_than_it() {
        let tag = Some(Tag::new(5));
        let [lower, own, higher] = [4, 5, 6].map(|random| next_segment(0, Some(Tag::new(random))));

        assert_eq!(find_foreign(&[1, 2, own, own + 1], tag), None);
        assert_eq!(find_foreign(&[1, 2], None), None);
        assert_eq!(find_foreign(&[1, 2], tag), Some(2));
        assert_eq!(find_foreign(&[lower, own], tag), Some(lower));
        assert_eq!(find_foreign(&[own, higher], tag), Some(higher));
        assert_eq!(find_foreign(&[own, higher], None), Some(own));
    }
}
