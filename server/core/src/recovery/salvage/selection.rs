//! Decides which of the known records belong to the checkpoint.
//!
//! The generations also contain records that had been compacted by then. But the checkpoint states how many records
//! each frame contained, which gives one [`Slot`] for each record. An intact frame tells the revisions of its slots.
//! For a damaged frame, we take the revision range between its intact neighbours, and fill its slots with the known
//! records in that range.
//!
//! The result is a guess, which [`whole::check`] verifies against the checkpoint's checksums.

use super::intact_copies::Copies;
use crate::mvcc::{Mvcc, Restored};
use crate::outcome::Fatal;
use crate::recovery::whole;
use crate::store::carve::Slot;
use crate::store::checkpoint::Checkpoint;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;
use std::ops::RangeInclusive;

/// The records of a checkpoint, as far as they are known.
///
/// Invariant: if `doubts` is empty, the `revisions` are proven to be exactly those that the checkpoint retains.
#[derive(Default)]
pub(super) struct Selection {
    /// Ascending. The key and checksum (the *head*) of each of these records is known, but its value may be lost.
    pub(super) revisions: Vec<Revision>,
    /// Ascending ranges of main revisions in which records may be missing, or may not belong to the checkpoint.
    pub(super) doubts: Vec<RangeInclusive<i64>>,
}

impl Selection {
    /// Selects the records of a `checkpoint` among the known ones.
    pub(super) fn of(checkpoint: &Checkpoint, copies: &Copies) -> Self {
        let meta = &checkpoint.meta;
        let Guess { likely, fallback: mut selection } = guess(checkpoint, copies);
        if let Ok(indexed) = build_index(meta, likely, copies)
            && whole::check(meta, checkpoint.tally, &indexed.restored).is_ok()
        {
            return Self { revisions: indexed.retained, doubts: Vec::new() };
        }

        // An intact frame may be a leftover from an earlier generation with the same id. So the revisions may be out of
        // range or out of order.
        selection.revisions.retain(|revision| revision.main <= meta.revision);
        selection.revisions.sort_unstable();
        selection.revisions.dedup();

        // The check has failed. If no damaged part explains that, any record may be wrong.
        if selection.doubts.is_empty() {
            selection.doubts.push(1..=meta.revision);
        }
        selection
    }

    /// Whether the list is proven to be complete, and each record has an intact copy.
    pub(super) fn is_whole(&self, copies: &Copies) -> bool {
        self.doubts.is_empty() && self.revisions.iter().all(|revision| copies.has_value(*revision))
    }
}

fn guess(checkpoint: &Checkpoint, copies: &Copies) -> Guess {
    let generations = checkpoint.generations.iter();
    let slots: Vec<Slot> =
        generations.flat_map(|generation| generation.slots(copies.frames_of(generation.id()))).collect();

    // A run is either one slot with a known revision, or all adjacent slots without one.
    let mut runs = slots.chunk_by(|one, next| one.revision.is_none() && next.revision.is_none()).peekable();
    let mut guess = Guess::default();
    let mut last_known = Revision::new(1, 0);

    while let Some(run) = runs.next() {
        if let Some(revision) = run[0].revision {
            if run[0].is_live {
                guess.add_known(revision);
            }
            last_known = revision;
        } else if run.iter().any(|slot| slot.is_live) {
            let end = Revision::new(checkpoint.meta.revision + 1, 0);
            let next_known = runs.peek().and_then(|next| next[0].revision).unwrap_or(end);
            guess.add_unknown(run, last_known, next_known, copies);
        }
    }
    guess
}

/// A first and a second choice for the records of a checkpoint.
#[derive(Default)]
struct Guess {
    /// The most likely records.
    likely: Vec<Revision>,
    /// All records that may belong to the checkpoint. They are used if `likely` fails the check.
    fallback: Selection,
}

impl Guess {
    fn add_known(&mut self, revision: Revision) {
        self.likely.push(revision);
        self.fallback.revisions.push(revision);
    }

    /// Adds the records for `slots` without a revision, which lie between the known revisions `lower` and `upper`.
    fn add_unknown(&mut self, slots: &[Slot], lower: Revision, upper: Revision, copies: &Copies) {
        let candidates = copies.revisions_between(lower, upper);

        // If there are exactly as many candidates as slots, they pair up in order, and we can skip the dead ones.
        let matches_slots = candidates.len() == slots.len();
        for (number, candidate) in candidates.iter().enumerate() {
            if !matches_slots || slots[number].is_live {
                self.likely.push(*candidate);
            }
        }

        // The slots may begin and end within a transaction, so the main revisions of the neighbours are in doubt, too.
        let first_doubtful = lower.main;
        let last_doubtful = if upper.sub == 0 { upper.main - 1 } else { upper.main };
        self.fallback.doubts.push(first_doubtful..=last_doubtful.max(first_doubtful));
        self.fallback.revisions.extend(candidates);
    }
}

/// A key index that was built from a selection of records.
pub(super) struct Indexed {
    pub(super) restored: Restored,
    /// The records that are not compacted.
    pub(super) retained: Vec<Revision>,
}

/// Builds the index of the state `meta` from the records at `revisions`.
///
/// # Errors
///
/// Fails if [`Mvcc::restore`] finds the records inconsistent.
pub(super) fn build_index(meta: &StateMeta, mut revisions: Vec<Revision>, copies: &Copies) -> Result<Indexed, Fatal> {
    let heads = revisions.iter().filter_map(|revision| copies.head(*revision)).cloned();
    let mut restored = Mvcc::restore(meta.revision, meta.compact_revision, heads)?;

    restored.compacted.sort_unstable_by_key(|record| record.revision);
    revisions.retain(|revision| restored.compacted.binary_search_by_key(revision, |record| record.revision).is_err());
    Ok(Indexed { restored, retained: revisions })
}

/// The main revisions between `lower` and `upper` whose records are missing from the sorted list `found`.
pub(super) fn find_gaps(lower: Revision, found: &[Revision], upper: Revision) -> Vec<RangeInclusive<i64>> {
    let mut gaps = Vec::new();
    let mut previous = lower;
    for next in found.iter().copied().chain([upper]) {
        if let Some(gap) = gap_between(previous, next) {
            gaps.push(gap);
        }
        previous = next;
    }
    gaps
}

/// The main revisions that lack records if `next` is the first record after `previous`.
fn gap_between(previous: Revision, next: Revision) -> Option<RangeInclusive<i64>> {
    let next_main = next.main;
    let is_same_transaction = next_main <= previous.main;
    let first = if is_same_transaction { next_main } else { previous.main + 1 };

    // Include the transaction of `next` in the gap if the change just before `next` in that transaction is missing.
    let lacks_earlier_change = next.sub > 0 && next != Revision::new(previous.main, previous.sub + 1);
    let last = if lacks_earlier_change { next_main } else { next_main - 1 };
    (first <= last).then_some(first..=last)
}

/// Whether one of the ascending `ranges` contains the main revision.
pub(super) fn ranges_contain(ranges: &[RangeInclusive<i64>], main: i64) -> bool {
    let place = ranges.partition_point(|range| *range.end() < main);
    ranges.get(place).is_some_and(|range| range.contains(&main))
}
