//! Which records belong to the state of a checkpoint or a manifest.
//!
//! Other files also have records that a compaction had removed by then. So a state takes from them only what its own
//! damaged parts held. That is a guess, and [`whole::check`] decides whether the result is that state.

use super::copies::Copies;
use crate::mvcc::{Mvcc, Restored};
use crate::outcome::Fatal;
use crate::snapshot::chunk::Chunk;
use crate::snapshot::manifest::Manifest;
use crate::store::generation::Generation;
use crate::store::tally::Tally;
use crate::types::Revision;
use crate::whole;
use mechi_proto::mechipb::StateMeta;
use std::ops::RangeInclusive;

/// A state whose checkpoint or manifest is intact.
pub(super) struct Base {
    pub(super) meta: StateMeta,
    /// The tally that was recorded with it.
    pub(super) tally: Tally,
    /// The member that made it.
    pub(super) author: u64,
    pub(super) files: Files,
}

/// Where its records were.
pub(super) enum Files {
    Generations(Vec<Generation>),
    Chunks(Vec<Chunk>),
}

/// The records of a base, as far as they are known. Without `doubts`, they are proven to be exactly those that it
/// retains.
#[derive(Default)]
pub(super) struct Selection {
    /// Ascending. Each has a head, and perhaps a value.
    pub(super) revisions: Vec<Revision>,
    /// Main revisions, ascending, among which records may be missing, or may not belong to the base.
    pub(super) doubts: Vec<RangeInclusive<i64>>,
    /// The main revisions among those of which no file has a record.
    pub(super) gaps: Vec<RangeInclusive<i64>>,
}

impl From<Manifest> for Base {
    fn from(Manifest { meta, tally, author, chunks }: Manifest) -> Self {
        Self { meta, tally, author, files: Files::Chunks(chunks) }
    }
}

impl Base {
    pub(super) fn select(&self, copies: &Copies) -> Selection {
        let (guess, mut selection) = self.guess(copies);
        if let Ok((restored, revisions)) = index(&self.meta, guess, copies)
            && whole::check(&self.meta, self.tally, &restored).is_ok()
        {
            return Selection { revisions, ..Selection::default() };
        }

        // Intact frames can be of another generation that once had the same number.
        selection.revisions.retain(|revision| revision.main <= self.meta.revision);
        selection.revisions.sort_unstable();
        selection.revisions.dedup();
        if selection.doubts.is_empty() {
            selection.doubts.push(1..=self.meta.revision);
        }
        selection
    }

    /// Returns the most likely records, and the selection in case they are not whole.
    fn guess(&self, copies: &Copies) -> (Vec<Revision>, Selection) {
        let slots = self.slots(copies);
        let mut runs = slots.chunk_by(|one, next| one.0.is_none() && next.0.is_none()).peekable();
        let mut guess = Vec::new();
        let mut selection = Selection::default();
        let mut after = Revision::new(1, 0);

        while let Some(run) = runs.next() {
            if let [(Some(revision), is_live)] = *run {
                if is_live {
                    guess.push(revision);
                    selection.revisions.push(revision);
                }
                after = revision;
                continue;
            }
            if run.iter().all(|(_, is_live)| !is_live) {
                continue;
            }

            let before = runs.peek().and_then(|next| next[0].0).unwrap_or(Revision::new(self.meta.revision + 1, 0));
            let found: Vec<Revision> = copies.between(after, before).collect();
            if found.len() == run.len() {
                guess.extend(found.iter().zip(run).filter(|(_, slot)| slot.1).map(|(revision, _)| *revision));
            } else {
                guess.extend(&found);
            }

            // The run may begin and end within a transaction.
            selection.doubts.push(after.main..=after.main.max(before.main - i64::from(before.sub == 0)));
            selection.gaps.extend(gaps(after, &found, before));
            selection.revisions.extend(found);
        }
        (guess, selection)
    }

    /// For each of its records: the revision if that is known, and whether it is live.
    fn slots(&self, copies: &Copies) -> Vec<(Option<Revision>, bool)> {
        let of_chunk = |chunk: &Chunk| {
            let listed = copies.chunks.get(&chunk.name()).map(|(revisions, _)| revisions.clone());
            let in_range = copies.heads_among(chunk.first..=chunk.last).map(|head| head.summary.revision).collect();
            let mut candidates = listed.into_iter().chain([in_range]);
            match candidates.find(|revisions| copies.tally(revisions) == Some(chunk.tally)) {
                Some(revisions) => revisions.into_iter().map(|revision| (Some(revision), true)).collect(),
                None => vec![(None, true); chunk.tally.records as usize],
            }
        };
        match &self.files {
            Files::Generations(all) => all.iter().flat_map(|one| one.slots(copies.frames.get(&one.id()))).collect(),
            Files::Chunks(chunks) => chunks.iter().flat_map(of_chunk).collect(),
        }
    }

    /// The revisions of its records, if they are whole, and all of them have an intact copy.
    pub(super) fn complete(&self, copies: &Copies) -> Option<Vec<Revision>> {
        let Selection { revisions, doubts, .. } = self.select(copies);
        (doubts.is_empty() && revisions.iter().all(|revision| copies.has_value(*revision))).then_some(revisions)
    }
}

/// Indexes these records at the revisions of `meta`. Also returns those that its compaction retains.
///
/// - Errors: no history can have had exactly these records.
pub(super) fn index(
    meta: &StateMeta,
    mut revisions: Vec<Revision>,
    copies: &Copies,
) -> Result<(Restored, Vec<Revision>), Fatal> {
    let heads = revisions.iter().filter_map(|revision| copies.head(*revision)).cloned();
    let mut restored = Mvcc::restore(meta.revision, meta.compact_revision, heads)?;
    restored.compacted.sort_unstable_by_key(|record| record.revision);
    revisions.retain(|revision| restored.compacted.binary_search_by_key(revision, |record| record.revision).is_err());
    Ok((restored, revisions))
}

/// The main revisions between `after` and `before` of which records are evidently missing in `found`.
pub(super) fn gaps(after: Revision, found: &[Revision], before: Revision) -> Vec<RangeInclusive<i64>> {
    let all: Vec<Revision> = [after].into_iter().chain(found.iter().copied()).chain([before]).collect();
    let gap = |pair: &[Revision]| {
        let (one, next) = (pair[0], pair[1]);
        let follows = next.sub == 0 || (next.main, next.sub) == (one.main, one.sub + 1);
        let last = if follows { next.main - 1 } else { next.main };
        Some((one.main + 1).min(next.main)..=last).filter(|gap| !gap.is_empty())
    };
    all.windows(2).filter_map(gap).collect()
}
