//! Merges: the live records of neighbouring generations are copied into a new one, which replaces them.
//!
//! The store keeps the replaced generations until the next checkpoint, so a crash during a merge changes nothing.

use super::Store;
use super::catalog::Catalog;
use super::checkpoint::Scan;
use super::generation::Generation;
use super::writer::Writer;
use crate::outcome::Fatal;
use std::collections::BTreeSet;
use std::ops::Range;

/// A generation is small below this part of the smallest full one (1/n); as many small neighbours are merged.
const SMALL_FRACTION: usize = 4;

/// Below this part (1/n) even two are merged: each start adds a generation, and an empty one takes 0.5 MB.
const TINY_FRACTION: u64 = 32;

/// A merge in progress.
#[derive(Debug)]
pub(super) struct Merge {
    /// Positions among the closed generations.
    sources: Range<usize>,
    scan: Scan,
    pub(super) writer: Writer,
}

impl Catalog {
    /// Whether a merge is in progress, or is due and `may_begin`.
    pub fn wants_merge(&self, may_begin: bool, damaged: &BTreeSet<u64>) -> bool {
        self.merge.is_some() || may_begin && self.next_merge(damaged).is_some()
    }

    /// Begins a merge if one is due. Returns whether one is in progress, and the disk `has_room` for its remaining bytes.
    ///
    /// Generations that are `damaged` are merged, too.
    pub fn begin_merge(&mut self, damaged: &BTreeSet<u64>, has_room: impl FnOnce(u64) -> bool) -> bool {
        if let Some(merge) = &self.merge {
            let live: u64 = self.closed[merge.sources.clone()].iter().map(Generation::live_bytes).sum();
            return has_room(live.saturating_sub(merge.writer.generation.live_bytes()));
        }
        if let Some(sources) = self.next_merge(damaged)
            && has_room(self.closed[sources.clone()].iter().map(Generation::live_bytes).sum())
        {
            self.merge = Some(Merge { sources, scan: Scan::default(), writer: self.writer() });
        }
        self.merge.is_some()
    }

    /// Copies one slice of the merge in progress; after the last one, the copy replaces its sources.
    ///
    /// No [`Scan`] of a checkpoint may be in progress: the next checkpoint would remove its generations.
    pub fn step_merge(&mut self, store: &impl Store) -> Result<(), Fatal> {
        let Some(merge) = &mut self.merge else { return Ok(()) };
        if let Some(entries) = merge.scan.next_slice(&self.closed[merge.sources.clone()], store)? {
            return merge.writer.append(store, &entries);
        }
        merge.writer.end_frames(store)?;
        let Some(Merge { sources, writer, .. }) = self.merge.take() else { return Ok(()) };
        let copy = Some(writer.generation).filter(|copy| copy.records() > 0);
        self.unsealed.extend(copy.as_ref().map(Generation::id));
        for source in self.closed.splice(sources, copy) {
            self.replaced_bytes += source.stored_bytes();
            self.unsealed.retain(|id| *id != source.id());
        }
        Ok(())
    }

    /// The generations to merge next. Those without a live record go first, since removing them needs no disk space.
    fn next_merge(&self, damaged: &BTreeSet<u64>) -> Option<Range<usize>> {
        if let Some(at) = self.closed.iter().position(|generation| generation.live_records() == 0) {
            return Some(at..at + 1);
        }
        let must_go = |one: &Generation| one.dead_bytes() > one.live_bytes() || damaged.contains(&one.id());
        let is_small = |one: &Generation| one.live_bytes() < self.sizes.generation_bytes / SMALL_FRACTION as u64;
        let full = self.full_bytes();
        (0..self.closed.len()).find_map(|start| {
            let mut live = 0;
            let joins = |one: &&Generation| {
                let fits = live == 0 || live + one.live_bytes() <= full;
                live += one.live_bytes();
                fits && (must_go(one) || is_small(one))
            };
            let run = start..start + self.closed[start..].iter().take_while(joins).count();
            let sources = &self.closed[run.clone()];
            let bytes: u64 = sources.iter().map(Generation::live_bytes).sum();
            let enough = if bytes < self.sizes.generation_bytes / TINY_FRACTION { 2 } else { SMALL_FRACTION };
            (sources.len() >= enough || sources.iter().any(must_go)).then_some(run)
        })
    }
}
