//! Which records belong to the state of a checkpoint or a manifest.
//!
//! Other files also have records that a compaction had removed by then. So a state takes from them only what its own
//! damaged parts held, and the content sum decides whether the result is that state.

use super::copies::Copies;
use crate::mvcc::{Mvcc, Restored};
use crate::outcome::Fatal;
use crate::snapshot::chunk::Chunk;
use crate::store::generation::Generation;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;
use std::ops::RangeInclusive;

/// A state whose checkpoint or manifest is intact.
pub(super) struct Base {
    pub(super) meta: StateMeta,
    pub(super) files: Files,
}

/// Where its records were.
pub(super) enum Files {
    Generations(Vec<Generation>),
    Chunks(Vec<Chunk>),
}

/// The records of a base, as far as they are known.
#[derive(Default)]
pub(super) struct Selection {
    /// Ascending. Each has a head, and perhaps a value.
    pub(super) revisions: Vec<Revision>,
    /// Main revisions among which records are missing together with their heads.
    pub(super) gaps: Vec<RangeInclusive<i64>>,
}

impl Base {
    pub(super) fn select(&self, copies: &Copies) -> Selection {
        let slots = self.slots(copies);
        let mut runs = slots.chunk_by(|one, next| one.0.is_none() && next.0.is_none()).peekable();
        let (mut selection, mut after) = (Selection::default(), Revision::new(1, 0));
        while let Some(run) = runs.next() {
            if let [(Some(revision), is_live)] = *run {
                selection.revisions.extend(is_live.then_some(revision));
                after = revision;
                continue;
            }
            let before = runs.peek().and_then(|next| next[0].0).unwrap_or(Revision::new(self.meta.revision + 1, 0));
            let found: Vec<Revision> = copies.between(after, before).collect();
            let live = run.iter().filter(|(_, is_live)| *is_live).count();
            if found.len() == run.len() {
                selection.revisions.extend(found.iter().zip(run).filter(|(_, slot)| slot.1).map(|(at, _)| *at));
            } else if live > 0 {
                if found.len() < live {
                    let gaps = gaps(after, &found, before);
                    selection.gaps.extend(if gaps.is_empty() { vec![after.main..=before.main] } else { gaps });
                }
                selection.revisions.extend(found);
            }
        }
        selection
    }

    /// For each of its records: the revision if that is known, and whether it is live.
    fn slots(&self, copies: &Copies) -> Vec<(Option<Revision>, bool)> {
        let of_chunk = |chunk: &Chunk| {
            let count = chunk.tally.records as usize;
            // What a damaged chunk seems to hold counts if every record is confirmed to exist.
            let is_plausible = |revisions: &[Revision]| {
                revisions.is_sorted_by(|one, next| one < next)
                    && (revisions.first(), revisions.last()) == (Some(&chunk.first), Some(&chunk.last))
                    && revisions.iter().all(|revision| copies.head(*revision).is_some())
            };
            match copies.chunks.get(&chunk.name()) {
                Some((revisions, _)) if revisions.len() == count && is_plausible(revisions) => {
                    revisions.iter().map(|revision| (Some(*revision), true)).collect()
                }
                _ => vec![(None, true); count],
            }
        };
        match &self.files {
            Files::Generations(all) => all.iter().flat_map(|one| one.slots(copies.frames.get(&one.id()))).collect(),
            Files::Chunks(chunks) => chunks.iter().flat_map(of_chunk).collect(),
        }
    }

    /// The revisions of its records, if all of them have an intact copy.
    pub(super) fn complete(&self, copies: &Copies) -> Option<Vec<Revision>> {
        let Selection { revisions, gaps } = self.select(copies);
        let (mvcc, retained) = index(&self.meta, revisions, copies).ok()?;
        let is_complete = mvcc.content_sum() == self.meta.content_sum
            && gaps.iter().all(|gap| *gap.end() < self.meta.compact_revision)
            && retained.iter().all(|revision| copies.has_value(*revision));
        is_complete.then_some(retained)
    }
}

/// Indexes these records at the revisions of `meta`. Also returns those that its compaction retains.
///
/// - Errors: no history can have had exactly these records.
pub(super) fn index(
    meta: &StateMeta,
    mut revisions: Vec<Revision>,
    copies: &Copies,
) -> Result<(Mvcc, Vec<Revision>), Fatal> {
    let heads = revisions.iter().filter_map(|revision| copies.head(*revision)).cloned();
    let Restored { mvcc, mut compacted, .. } = Mvcc::restore(meta.revision, meta.compact_revision, heads)?;
    compacted.sort_unstable_by_key(|record| record.revision);
    revisions.retain(|revision| compacted.binary_search_by_key(revision, |record| record.revision).is_err());
    Ok((mvcc, revisions))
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
