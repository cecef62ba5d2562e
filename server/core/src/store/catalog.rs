//! All generations of the database in revision order: appends records, finds them, and marks them as dead.

use super::checkpoint::Checkpoint;
use super::entry::{Entry, Head, Summary};
use super::generation::{Frame, Generation, frame_of};
use super::merge::Merge;
use super::tally::Tally;
use super::writer::Writer;
use super::{Store, Values};
use crate::limits::{BLOCK_BYTES_MAX, GENERATION_BYTES_MAX, GENERATION_BYTES_MIN, GENERATION_FRACTION};
use crate::outcome::Fatal;
use crate::record::Record;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;
use std::collections::{BTreeMap, BTreeSet};

/// A block counts as at least this part of a frame (1/n), since many small flushes fill sled's page table, too.
const BLOCK_FRACTION: u64 = 8;

/// The open generation is sealed for a merge once its dead records are this part of the smallest generation (1/n).
const DEAD_FRACTION: u64 = 32;

/// The sizes of the layout; tests make them small.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Bytes of a frame before compression; a larger record gets a frame of its own.
    pub frame_bytes: usize,
    /// Bytes of a full generation while the database is small.
    pub generation_bytes: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Self { frame_bytes: BLOCK_BYTES_MAX, generation_bytes: GENERATION_BYTES_MIN }
    }
}

/// The directory of the database.
#[derive(Debug)]
pub struct Catalog {
    pub(super) sizes: Sizes,
    /// The generations that take no more records.
    pub(super) closed: Vec<Generation>,
    /// The generation that takes new records; it has at least one.
    open: Option<Writer>,
    pub(super) merge: Option<Merge>,
    /// The closed generations that the next checkpoint seals.
    pub(super) unsealed: Vec<u64>,
    /// Bytes of the generations that merges have replaced, which the next checkpoint removes.
    pub(super) replaced_bytes: u64,
    next_id: u64,
}

impl Catalog {
    /// Makes the catalog of an empty store.
    pub fn new(sizes: Sizes) -> Self {
        Self::of(sizes, Vec::new())
    }

    /// Makes the catalog of a store that has exactly these sealed generations.
    pub fn of(sizes: Sizes, closed: Vec<Generation>) -> Self {
        let next_id = closed.iter().map(Generation::id).max().unwrap_or(0) + 1;
        Self { sizes, closed, open: None, merge: None, unsealed: Vec::new(), replaced_bytes: 0, next_id }
    }

    /// All generations, oldest records first.
    pub fn generations(&self) -> impl DoubleEndedIterator<Item = &Generation> {
        self.closed.iter().chain(self.open.as_ref().map(|writer| &writer.generation))
    }

    /// Adds records above all earlier ones. They can be read after [`Catalog::end_frames`].
    pub fn append(&mut self, store: &impl Store, entries: &[Entry]) -> Result<(), Fatal> {
        if entries.is_empty() {
            return Ok(());
        }
        // Usually a checkpoint has closed it long before.
        if self.open_bytes() >= 2 * self.full_bytes() {
            self.close(store)?;
        }
        let writer = self.open.take().unwrap_or_else(|| self.writer());
        self.open.insert(writer).append(store, entries)
    }

    /// Writes the unfinished frames.
    pub fn end_frames(&mut self, store: &impl Store) -> Result<(), Fatal> {
        self.open.as_mut().map_or(Ok(()), |writer| writer.end_frames(store))
    }

    /// Seals the closed generations at once, instead of at the next checkpoint.
    pub fn seal_closed(&mut self, store: &impl Store) -> Result<(), Fatal> {
        self.unsealed.drain(..).try_for_each(|id| store.seal(id))
    }

    /// Marks records as dead that a sweep has removed from the index. Those that were never flushed are ignored.
    pub fn remove(&mut self, records: &[Summary]) {
        for record in records {
            let at = self.closed.partition_point(|generation| generation.last() < record.revision);
            let open = self.open.as_mut().map(|writer| &mut writer.generation);
            let copy = self.merge.as_mut().map(|merge| &mut merge.writer.generation);
            self.closed.get_mut(at).or(open).into_iter().chain(copy).for_each(|generation| generation.remove(record));
        }
    }

    /// Whether a checkpoint is due: the open generation is full or mostly dead, or merges have left generations to remove.
    pub fn wants_checkpoint(&self) -> bool {
        let dead_min = self.sizes.generation_bytes / DEAD_FRACTION;
        let is_mostly_dead = |open: &Generation| open.dead_bytes() > open.live_bytes().max(dead_min);
        self.open_bytes() >= self.full_bytes()
            || self.open.as_ref().is_some_and(|writer| is_mostly_dead(&writer.generation))
            || self.replaced_bytes > 0 && self.closed.iter().all(|generation| generation.live_records() > 0)
    }

    /// Bytes of all blocks in the store, and of the copy that the current or the next merge adds.
    pub fn disk_bytes_max(&self) -> u64 {
        let sum = |of: fn(&Generation) -> u64| self.generations().map(of).sum::<u64>();
        sum(Generation::stored_bytes) + self.replaced_bytes + self.full_bytes().min(sum(Generation::live_bytes))
    }

    /// Whether this generation still takes records, so that only a checkpoint lets a merge replace it.
    pub fn is_open(&self, id: u64) -> bool {
        self.open.as_ref().is_some_and(|writer| writer.generation.id() == id)
    }

    /// Closes the open generation, and returns the checkpoint to commit. `meta` and `tally` belong to the state whose
    /// records are exactly the live ones.
    pub fn checkpoint(&mut self, store: &impl Store, meta: StateMeta, tally: Tally) -> Result<Checkpoint, Fatal> {
        self.close(store)?;
        self.replaced_bytes = 0;
        let (generations, unsealed) = (self.closed.clone(), std::mem::take(&mut self.unsealed));
        let merging = self.merge.as_ref().map(|merge| merge.writer.generation.id());
        Ok(Checkpoint { meta, tally, generations, unsealed, merging })
    }

    /// Reads the heads of the first live records at or above `from`; none if there are none.
    pub fn heads_from(&self, store: &impl Store, from: Revision) -> Result<Vec<Head>, Fatal> {
        let first_live = |generation: &Generation| {
            (generation.count_below(from)..generation.records()).find(|number| !generation.is_dead(*number))
        };
        let found = self.generations().find_map(|generation| Some((generation, first_live(generation)?)));
        let Some((generation, first)) = found else { return Ok(Vec::new()) };
        if let Some(frame) = frame_of(&generation.keys, first)
            && let Some(heads) = generation.read_keys(store, frame)?
        {
            let heads = frame.records.clone().zip(heads);
            return Ok(heads
                .filter(|(at, _)| *at >= first && !generation.is_dead(*at))
                .map(|(_, head)| head)
                .collect());
        }
        // The scrubber repairs a damaged key frame.
        let Some(frame) = frame_of(&generation.values, first) else { return Ok(Vec::new()) };
        Ok(generation.read_values(store, frame, |number| number >= first)?.into_iter().map(Head::from).collect())
    }

    /// The generation, the value frame and the number of the record at `revision`.
    fn locate(&self, revision: Revision) -> Option<(&Generation, &Frame, u32)> {
        let generation = self.generations().nth(self.closed.partition_point(|closed| closed.last() < revision))?;
        let number = generation.find(revision)?;
        Some((generation, frame_of(&generation.values, number)?, number))
    }

    /// The bytes at which a generation is full. They grow with the database, so that it has few generations.
    pub(super) fn full_bytes(&self) -> u64 {
        let live: u64 = self.closed.iter().map(Generation::live_bytes).sum();
        (live / GENERATION_FRACTION).min(GENERATION_BYTES_MAX).max(self.sizes.generation_bytes)
    }

    pub(super) fn writer(&mut self) -> Writer {
        self.next_id += 1;
        Writer::new(self.next_id - 1, self.sizes.frame_bytes)
    }

    fn open_bytes(&self) -> u64 {
        self.open.as_ref().map_or(0, |Writer { generation, .. }| {
            let blocks = u64::from(generation.blocks()) * self.sizes.frame_bytes as u64 / BLOCK_FRACTION;
            blocks.max(generation.live_bytes() + generation.dead_bytes())
        })
    }

    fn close(&mut self, store: &impl Store) -> Result<(), Fatal> {
        self.end_frames(store)?;
        if let Some(Writer { generation, .. }) = self.open.take() {
            self.unsealed.push(generation.id());
            self.closed.push(generation);
        }
        Ok(())
    }
}

/// The values in a store, found by its catalog.
pub struct Stored<'a, S>(pub &'a Catalog, pub &'a S);

impl<S: Store> Values for Stored<'_, S> {
    fn find_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Record>>, Fatal> {
        let Self(catalog, store) = *self;
        let mut frames = BTreeMap::new();
        for revision in revisions {
            let Some((generation, frame, number)) = catalog.locate(*revision) else { continue };
            let place = (generation.id(), frame.blocks.start);
            frames.entry(place).or_insert((generation, frame, BTreeSet::new())).2.insert(number);
        }
        let mut found = BTreeMap::new();
        for (generation, frame, numbers) in frames.into_values() {
            let entries = generation.read_values(store, frame, |number| numbers.contains(&number))?;
            found.extend(entries.into_iter().map(|entry| (entry.revision, entry.record)));
        }
        Ok(revisions.iter().map(|revision| found.get(revision).cloned()).collect())
    }

    fn neighbours(&self, revision: Revision) -> Result<Vec<(Revision, Record)>, Fatal> {
        let Some((generation, frame, _)) = self.0.locate(revision) else { return Ok(Vec::new()) };
        let entries = generation.read_values(self.1, frame, |_| true)?;
        Ok(entries.into_iter().map(|entry| (entry.revision, entry.record)).collect())
    }
}
