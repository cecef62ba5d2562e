//! Decides which of the known records belong to a *base*: the state of a checkpoint or a manifest.
//!
//! The member's files also contain records that had been compacted by the time of the base, so not every known record
//! belongs to it. But the base states how many records each of its frames or chunks contained, which gives one [`Slot`]
//! for each record. An intact frame or chunk tells the revisions of its slots. For a damaged frame or chunk, we take
//! the revision range between its intact neighbours, and fill its slots with the known records in that range.
//!
//! The result is a guess, which [`whole::check`] verifies against the base's checksums.

use super::intact_copies::Copies;
use crate::mvcc::{Mvcc, Restored};
use crate::outcome::Fatal;
use crate::recovery::whole;
use crate::snapshot::chunk::Chunk;
use crate::snapshot::manifest::Manifest;
use crate::store::carve::Slot;
use crate::store::generation::Generation;
use crate::store::tally::Tally;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;
use std::ops::RangeInclusive;

/// A state whose checkpoint or manifest is intact.
pub(super) struct Base {
    pub(super) meta: StateMeta,
    /// The tally that was recorded with the state.
    pub(super) tally: Tally,
    /// The member that made the checkpoint or manifest.
    pub(super) author: u64,
    pub(super) files: Files,
}

/// The files in which the records of a base were stored.
pub(super) enum Files {
    Generations(Vec<Generation>),
    Chunks(Vec<Chunk>),
}

/// The records of a base, as far as they are known.
///
/// Invariant: if `doubts` is empty, the `revisions` are proven to be exactly those that the base retains.
#[derive(Default)]
pub(super) struct Selection {
    /// Ascending. The key and checksum (the *head*) of each of these records is known, but its value may be lost.
    pub(super) revisions: Vec<Revision>,
    /// Ascending ranges of main revisions in which records may be missing, or may not belong to the base.
    pub(super) doubts: Vec<RangeInclusive<i64>>,
    /// The parts of `doubts` for which no file has a record.
    pub(super) gaps: Vec<RangeInclusive<i64>>,
}

impl From<Manifest> for Base {
    fn from(Manifest { meta, tally, author, chunks }: Manifest) -> Self {
        Self { meta, tally, author, files: Files::Chunks(chunks) }
    }
}

impl Base {
    /// The revisions of the base's records, if the list is proven to be complete and each record has an intact copy.
    pub(super) fn whole_revisions(&self, copies: &Copies) -> Option<Vec<Revision>> {
        let Selection { revisions, doubts, .. } = self.select(copies);
        let is_whole = doubts.is_empty() && revisions.iter().all(|revision| copies.has_value(*revision));
        is_whole.then_some(revisions)
    }

    /// Selects the records of the base among the known ones.
    pub(super) fn select(&self, copies: &Copies) -> Selection {
        let Guess { likely, fallback: mut selection } = self.guess(copies);
        if let Ok(indexed) = build_index(&self.meta, likely, copies)
            && whole::check(&self.meta, self.tally, &indexed.restored).is_ok()
        {
            return Selection { revisions: indexed.retained, ..Selection::default() };
        }

        // An intact frame may be a leftover from an earlier generation with the same id. So the revisions may be out of
        // range or out of order.
        selection.revisions.retain(|revision| revision.main <= self.meta.revision);
        selection.revisions.sort_unstable();
        selection.revisions.dedup();

        // The check has failed. If no damaged part explains that, any record may be wrong.
        if selection.doubts.is_empty() {
            selection.doubts.push(1..=self.meta.revision);
        }
        selection
    }

    fn guess(&self, copies: &Copies) -> Guess {
        // A run is either one slot with a known revision, or all adjacent slots without one.
        let slots = self.slots(copies);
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
                let end_of_base = Revision::new(self.meta.revision + 1, 0);
                let next_known = runs.peek().and_then(|next| next[0].revision).unwrap_or(end_of_base);
                guess.add_unknown(run, last_known, next_known, copies);
            }
        }
        guess
    }

    /// A slot for each record that the base's files had, in revision order.
    fn slots(&self, copies: &Copies) -> Vec<Slot> {
        match &self.files {
            Files::Generations(generations) => {
                generations.iter().flat_map(|generation| generation.slots(copies.frames_of(generation.id()))).collect()
            }
            Files::Chunks(chunks) => chunks.iter().flat_map(|chunk| chunk_slots(chunk, copies)).collect(),
        }
    }
}

/// The slots of a chunk. Their revisions are known if the chunk's tally matches either the records that were decoded
/// from its file, or all known records in its range.
fn chunk_slots(chunk: &Chunk, copies: &Copies) -> Vec<Slot> {
    let in_file = copies.revisions_in_chunk(&chunk.name());
    let in_range = copies.revisions_in(chunk.first..=chunk.last);

    for revisions in [in_file, Some(in_range.as_slice())].into_iter().flatten() {
        if copies.tally(revisions) == Some(chunk.tally) {
            return revisions.iter().map(|revision| Slot { revision: Some(*revision), is_live: true }).collect();
        }
    }
    vec![Slot { revision: None, is_live: true }; chunk.tally.records as usize]
}

/// A first and a second choice for the records of a base.
#[derive(Default)]
struct Guess {
    /// The most likely records.
    likely: Vec<Revision>,
    /// All records that may belong to the base. They are used if `likely` fails the check.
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
        self.fallback.gaps.extend(find_gaps(lower, &candidates, upper));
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
