//! Merges: the live records of neighbouring generations are copied into a new one, which replaces them.
//!
//! A generation never shrinks, so only a merge frees the space of *dead* records, which compaction has removed. Merges
//! also join small generations, and replace damaged ones. One merge runs at a time, in slices. If a record dies during
//! a merge, it is marked as dead in the copy, too.
//!
//! The store keeps the replaced generations until the next checkpoint, so a crash during a merge changes nothing.
//!
//! While disk space is scarce, the catalog is *frugal*: it also merges generations with few dead records.

use super::Store;
use super::catalog::Catalog;
use super::checkpoint::Scan;
use super::generation::Generation;
use super::tally::Tally;
use super::writer::Writer;
use crate::outcome::Fatal;
use std::collections::BTreeSet;
use std::ops::Range;

/// A generation is *small* if its live bytes are below `generation_bytes` divided by this number.
const SMALL_FRACTION: u64 = 4;

/// Small neighbours are merged once there are this many.
const SMALL_ROW_MIN: usize = 4;

/// A row of neighbours is *tiny* if their total live bytes are below `generation_bytes` divided by this number.
const TINY_FRACTION: u64 = 32;

/// A tiny row is merged once it has this many generations. The threshold is low because each start of the member adds a
/// generation, and even an empty generation takes 0.5 MB.
const TINY_ROW_MIN: usize = 2;

/// A frugal catalog merges a generation once its dead bytes exceed its live bytes divided by this number.
const FRUGAL_FRACTION: u64 = 8;

/// A merge in progress.
#[derive(Debug)]
pub(super) struct Merge {
    /// The indexes in `Catalog::closed` of the generations that are being merged. They stay valid during the merge,
    /// since new generations are only added at the end.
    sources: Range<usize>,
    scan: Scan,
    /// The writer of the copy.
    pub(super) writer: Writer,
}

impl Catalog {
    /// Whether [`Catalog::set_frugal`] is in force.
    pub fn is_frugal(&self) -> bool {
        self.is_frugal
    }

    /// Sets whether disk space is scarce. Generations with few dead records are then merged too, one at a time. The
    /// generation with the least live data goes first, so that each merge frees space for the next.
    pub fn set_frugal(&mut self, is_frugal: bool) {
        self.is_frugal = is_frugal;
    }

    /// Whether there is merge work to do. A merge that is due but has not begun is considered only if `may_begin` is
    /// set. A merge is always due for the `damaged` generations.
    pub fn wants_merge(&self, may_begin: bool, damaged: &BTreeSet<u64>) -> bool {
        if self.merge.is_some() {
            return true;
        }
        may_begin && self.next_merge(damaged).is_some()
    }

    /// Begins a merge if one is due and none is in progress. A merge is always due for the `damaged` generations.
    ///
    /// Returns whether [`Catalog::step_merge`] may be called: there is a merge, and `has_room` accepts the bytes that
    /// are left to copy.
    pub fn begin_merge(&mut self, damaged: &BTreeSet<u64>, has_room: impl FnOnce(u64) -> bool) -> bool {
        if let Some(merge) = &self.merge {
            let source_bytes = live_bytes(&self.closed[merge.sources.clone()]);
            let unread_bytes = source_bytes.saturating_sub(merge.writer.generation.live_bytes());
            return has_room(unread_bytes + merge.writer.unwritten_bytes());
        }

        let Some(sources) = self.next_merge(damaged) else { return false };
        debug_assert!(!sources.is_empty(), "a merge has a source");
        if !has_room(live_bytes(&self.closed[sources.clone()])) {
            return false;
        }
        self.merge = Some(Merge { sources, scan: Scan::default(), writer: self.new_writer() });
        true
    }

    /// Copies one slice of the merge in progress. After the last slice, the copy replaces its sources, if it has the
    /// tally of their live records.
    pub fn step_merge(&mut self, store: &impl Store) -> Result<(), Fatal> {
        let Some(merge) = &mut self.merge else { return Ok(()) };
        if let Some(entries) = merge.scan.next_slice(&self.closed[merge.sources.clone()], store)? {
            return merge.writer.append(store, &entries);
        }

        merge.writer.end_run(store)?;
        let (mut wanted, found) = (Tally::default(), merge.writer.generation.tally);
        self.closed[merge.sources.clone()].iter().for_each(|source| wanted.merge(&source.tally));
        if found != wanted {
            return Err(Fatal::EngineLost(format!("a merge has copied {found:?} of {wanted:?}")));
        }

        let merge = self.merge.take().expect("a merge is in progress");
        self.replace_sources(merge);
        Ok(())
    }

    /// Gives up the merge in progress, if there is one. The next checkpoint removes its copy.
    pub fn abandon_merge(&mut self) {
        if let Some(merge) = self.merge.take() {
            self.replaced.add(merge.writer.generation.stored_bytes());
        }
    }

    /// Whether the catalog is frugal, and this generation has enough dead records for a frugal merge.
    pub(super) fn is_wasteful(&self, generation: &Generation) -> bool {
        let tolerated_bytes = (generation.live_bytes() / FRUGAL_FRACTION).max(self.dead_bytes_min());
        self.is_frugal && generation.dead_bytes() > tolerated_bytes
    }

    /// Puts the copy of a finished merge in the place of its sources. Sources without a live record leave no copy.
    fn replace_sources(&mut self, merge: Merge) {
        let first_place = merge.sources.start;
        for source in self.closed.drain(merge.sources) {
            self.replaced.add(source.stored_bytes());
            self.unsealed.retain(|id| *id != source.id());
        }

        let copy = merge.writer.generation;
        if copy.records() > 0 {
            self.unsealed.push(copy.id());
            self.closed.insert(first_place, copy);
        }
    }

    /// The indexes in `closed` of the generations to merge next.
    fn next_merge(&self, damaged: &BTreeSet<u64>) -> Option<Range<usize>> {
        // A generation without a live record goes first, since removing it needs no disk space.
        if let Some(place) = self.closed.iter().position(|generation| generation.live_records() == 0) {
            return Some(place..place + 1);
        }

        let wasteful = self.closed.iter().enumerate().filter(|(_, generation)| self.is_wasteful(generation));
        if let Some((place, _)) = wasteful.min_by_key(|(_, generation)| generation.live_bytes()) {
            return Some(place..place + 1);
        }

        let full_bytes = self.full_bytes();
        for start in 0..self.closed.len() {
            let row = start..start + self.count_mergeable(start, full_bytes, damaged);
            if self.is_row_due(&self.closed[row.clone()], damaged) {
                return Some(row);
            }
        }
        None
    }

    /// Counts the consecutive generations from index `start` that are small or must be replaced. It stops before their
    /// live bytes exceed `full_bytes`, but accepts the first generation at any size.
    fn count_mergeable(&self, start: usize, full_bytes: u64, damaged: &BTreeSet<u64>) -> usize {
        let mut count = 0;
        let mut bytes = 0;
        for generation in &self.closed[start..] {
            let is_small = generation.live_bytes() < self.generation_bytes() / SMALL_FRACTION;
            let is_candidate = is_small || must_be_replaced(generation, damaged);
            let fits = bytes == 0 || bytes + generation.live_bytes() <= full_bytes;
            if !is_candidate || !fits {
                break;
            }
            count += 1;
            bytes += generation.live_bytes();
        }
        count
    }

    /// Whether a row of mergeable generations is long enough, or contains a generation that must be replaced.
    fn is_row_due(&self, row: &[Generation], damaged: &BTreeSet<u64>) -> bool {
        let is_tiny = live_bytes(row) < self.generation_bytes() / TINY_FRACTION;
        let length_min = if is_tiny { TINY_ROW_MIN } else { SMALL_ROW_MIN };
        row.len() >= length_min || row.iter().any(|generation| must_be_replaced(generation, damaged))
    }
}

/// Whether a generation is mostly dead, or is damaged.
fn must_be_replaced(generation: &Generation, damaged: &BTreeSet<u64>) -> bool {
    generation.dead_bytes() > generation.live_bytes() || damaged.contains(&generation.id())
}

fn live_bytes(generations: &[Generation]) -> u64 {
    generations.iter().map(Generation::live_bytes).sum()
}
