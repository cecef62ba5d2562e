//! The catalog lists all generations of the database. It appends records, finds them, and marks them as dead.
//!
//! Generations have disjoint ranges of revisions, and are kept in that order. So a binary search leads from a revision
//! to its generation, and the database needs no index of its own.
//!
//! The catalog also knows the stored checkpoint, since generations are sealed and removed at checkpoints. Whoever holds
//! a checkpoint *pins* it: its generations stay in the store, however the database changes meanwhile.

use super::Store;
use super::checkpoint::Checkpoint;
use super::entry::{Entry, Head, Summary};
use super::generation::{Generation, frame_of};
use super::merge::Merge;
use super::tally::Tally;
use super::writer::Writer;
use crate::limits::{BLOCK_BYTES_MAX, GENERATION_BYTES_MAX, GENERATION_BYTES_MIN, GENERATION_FRACTION, RUN_BYTES};
use crate::outcome::Fatal;
use crate::types::Revision;
use mechi_proto::mechipb::StateMeta;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

/// Even a tiny block counts as 1/n of `frame_bytes` towards filling its generation. Many small flushes write few bytes,
/// but each of their blocks takes an entry in sled's page table.
const BLOCK_FRACTION: u64 = 8;

/// The open generation is sealed early for a merge only if its dead bytes exceed 1/n of `generation_bytes`.
const DEAD_FRACTION: u64 = 32;

/// The sizes of the layout; tests make them small.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Bytes of a frame before compression; a larger record gets a frame of its own.
    pub frame_bytes: usize,
    /// Bytes of a run, whose records are sorted by key; a larger record gets a run of its own. It must not
    /// exceed 100 times `frame_bytes`, since one byte numbers the frames of a run.
    pub run_bytes: usize,
    /// Bytes of a full generation while the database is small.
    pub generation_bytes: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Self { frame_bytes: BLOCK_BYTES_MAX, run_bytes: RUN_BYTES, generation_bytes: GENERATION_BYTES_MIN }
    }
}

/// The size of a full generation in a database of `live_bytes`, if that is larger than [`Sizes::generation_bytes`].
pub(crate) fn large_generation_bytes(live_bytes: u64) -> u64 {
    (live_bytes / GENERATION_FRACTION).min(GENERATION_BYTES_MAX)
}

/// The size of some generations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Blocks {
    /// Bytes of their blocks.
    pub bytes: u64,
    /// Their number.
    pub generations: u64,
}

impl Blocks {
    pub(super) fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.generations += u64::from(bytes > 0);
    }
}

/// What the store holds.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoredBlocks {
    /// The catalog's generations, and those that merges have replaced since the checkpoint.
    pub all: Blocks,
    /// The share of the live records in these.
    pub live: Blocks,
    /// The generations that only pins keep.
    pub pinned: Blocks,
}

/// The list of the database's generations.
///
/// Invariant: every generation contains at least one record, and its revisions are all higher than the previous
/// generation's.
#[derive(Debug)]
pub struct Catalog {
    pub(super) sizes: Sizes,
    /// The generations that take no more records.
    pub(super) closed: Vec<Generation>,
    /// The generation that takes new records.
    open: Option<Writer>,
    pub(super) merge: Option<Merge>,
    /// The closed generations that the next checkpoint seals.
    pub(super) unsealed: Vec<u64>,
    /// The generations that merges have replaced, which the next checkpoint removes.
    pub(super) replaced: Blocks,
    /// Whether disk space is so scarce that generations with few dead records are merged, too.
    pub(super) is_frugal: bool,
    /// No generation is to be larger, however large the database is.
    generation_bytes_max: u64,
    next_id: u64,
    /// The checkpoint in the store, if the catalog was told of it.
    stored: Option<Arc<Checkpoint>>,
    /// Earlier checkpoints that were pinned when the store last removed generations.
    earlier: Vec<Weak<Checkpoint>>,
}

impl Catalog {
    /// Makes the catalog of an empty store.
    pub fn new(sizes: Sizes) -> Self {
        Self::of(sizes, Vec::new())
    }

    /// Makes the catalog of a store that has exactly these sealed generations.
    pub fn of(sizes: Sizes, closed: Vec<Generation>) -> Self {
        let next_id = closed.iter().map(Generation::id).max().unwrap_or(0) + 1;
        Self {
            sizes,
            closed,
            open: None,
            merge: None,
            unsealed: Vec::new(),
            replaced: Blocks::default(),
            is_frugal: false,
            generation_bytes_max: u64::MAX,
            next_id,
            stored: None,
            earlier: Vec::new(),
        }
    }

    /// Limits the size at which a generation is full.
    pub fn set_generation_bytes_max(&mut self, bytes: u64) {
        self.generation_bytes_max = bytes;
    }

    /// The size at which a generation of a small database is full.
    pub(super) fn generation_bytes(&self) -> u64 {
        self.sizes.generation_bytes.min(self.generation_bytes_max)
    }

    /// All generations, oldest records first.
    pub fn generations(&self) -> impl DoubleEndedIterator<Item = &Generation> {
        self.closed.iter().chain(self.open.as_ref().map(|writer| &writer.generation))
    }

    /// The tally of the live records.
    pub fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        self.generations().for_each(|generation| tally.merge(&generation.tally));
        tally
    }

    /// The generation with this number, unless a merge has replaced it.
    pub fn generation(&self, id: u64) -> Option<&Generation> {
        self.generations().find(|generation| generation.id() == id)
    }

    /// Whether the catalog's generation `id` is sealed, or a checkpoint in progress seals it.
    pub fn is_sealed(&self, id: u64) -> bool {
        !self.is_open(id) && !self.unsealed.contains(&id)
    }

    /// Appends records, whose revisions must be higher than all earlier ones. They can be read after
    /// [`Catalog::end_run`].
    pub fn append(&mut self, store: &impl Store, entries: &[Entry]) -> Result<(), Fatal> {
        if entries.is_empty() {
            return Ok(());
        }

        // Usually a checkpoint closes a generation when it is full. If no checkpoint comes, close it at twice that
        // size.
        if self.open_bytes() >= 2 * self.full_bytes() {
            self.close(store)?;
        }

        let writer = self.open.take().unwrap_or_else(|| self.new_writer());
        self.open.insert(writer).append(store, entries)
    }

    /// Bytes of the records that were appended, and are not written yet.
    pub fn unwritten_bytes(&self) -> u64 {
        self.open.as_ref().map_or(0, Writer::unwritten_bytes)
    }

    /// Writes the records that were appended, so that they can be read.
    pub fn end_run(&mut self, store: &impl Store) -> Result<(), Fatal> {
        self.open.as_mut().map_or(Ok(()), |writer| writer.end_run(store))
    }

    /// Closes the open generation if it is full, and seals the closed ones without waiting for a checkpoint.
    pub fn seal_full(&mut self, store: &impl Store) -> Result<(), Fatal> {
        if self.open_bytes() >= self.full_bytes() {
            self.close(store)?;
        }
        let unsealed = std::mem::take(&mut self.unsealed);
        unsealed.into_iter().filter_map(|id| self.generation(id)).try_for_each(|generation| generation.seal(store))
    }

    /// The checkpoint in the store. A clone pins it.
    pub fn stored_checkpoint(&self) -> Option<&Arc<Checkpoint>> {
        self.stored.as_ref()
    }

    /// Notes that the store has this `checkpoint` now.
    pub fn set_stored_checkpoint(&mut self, checkpoint: Checkpoint) {
        self.earlier.extend(self.stored.replace(Arc::new(checkpoint)).as_ref().map(Arc::downgrade));
    }

    /// Whether an earlier checkpoint is pinned, or was until lately.
    pub fn has_pin(&self) -> bool {
        !self.earlier.is_empty()
    }

    /// Whether the last pin of an earlier checkpoint has ended, so that the store may have unneeded generations.
    pub fn has_ended_pin(&self) -> bool {
        self.earlier.iter().any(|checkpoint| checkpoint.strong_count() == 0)
    }

    /// Forgets the ended pins, and returns the generations that the store must keep.
    pub fn needed_generations(&mut self) -> Vec<u64> {
        self.earlier.retain(|checkpoint| checkpoint.strong_count() > 0);
        let checkpoints: Vec<_> = self.earlier.iter().filter_map(Weak::upgrade).chain(self.stored.clone()).collect();
        let listed = checkpoints.iter().flat_map(|checkpoint| &checkpoint.generations);
        let copy = self.merge.as_ref().map(|merge| &merge.writer.generation);
        self.generations().chain(listed).chain(copy).map(Generation::id).collect()
    }

    /// The generations that only pins keep.
    fn pinned_blocks(&self) -> Blocks {
        let mut bytes = BTreeMap::new();
        for checkpoint in self.earlier.iter().filter_map(Weak::upgrade) {
            bytes.extend(checkpoint.generations.iter().map(|generation| (generation.id(), generation.stored_bytes())));
        }
        for generation in self.generations().chain(self.stored.iter().flat_map(|stored| &stored.generations)) {
            bytes.remove(&generation.id());
        }
        Blocks { bytes: bytes.values().sum(), generations: bytes.len() as u64 }
    }

    /// Marks `records` as dead, after a sweep has removed them from the index. Ignores records that were never flushed.
    pub fn remove(&mut self, records: &[Summary]) {
        for record in records {
            let place = self.place_of(record.revision);
            if let Some(generation) = self.closed.get_mut(place) {
                generation.remove(record);
            } else if let Some(writer) = &mut self.open {
                writer.generation.remove(record);
            }

            // A merge may have copied the record already.
            let copy = self.merge.as_mut().map(|merge| &mut merge.writer.generation);
            if let Some(copy) = copy {
                copy.remove(record);
            }
        }
    }

    /// Whether a checkpoint is due, either to close the open generation or to remove generations that merges replaced.
    pub fn wants_checkpoint(&self) -> bool {
        let is_open_full = self.open_bytes() >= self.full_bytes();
        let is_open_worth_merging = self.open.as_ref().is_some_and(|writer| self.is_worth_merging(&writer.generation));

        // Generations without a live record are merged away first, so that one checkpoint removes them all.
        let can_free_space =
            self.replaced.bytes > 0 && self.closed.iter().all(|generation| generation.live_records() > 0);
        is_open_full || is_open_worth_merging || can_free_space
    }

    fn is_worth_merging(&self, open: &Generation) -> bool {
        let is_mostly_dead = open.dead_bytes() > open.live_bytes().max(self.dead_bytes_min());
        is_mostly_dead || self.is_wasteful(open)
    }

    /// The dead bytes that a generation must exceed before it is sealed early, or merged because disk space is scarce.
    pub(super) fn dead_bytes_min(&self) -> u64 {
        self.generation_bytes() / DEAD_FRACTION
    }

    /// Measures the store, except for the copy of a merge in progress.
    pub fn blocks(&self) -> StoredBlocks {
        let mut blocks = StoredBlocks { all: self.replaced, live: Blocks::default(), pinned: self.pinned_blocks() };
        for generation in self.generations() {
            blocks.all.add(generation.stored_bytes());
            blocks.live.add(generation.stored_live_bytes());
        }
        blocks
    }

    /// Whether generation `id` still takes records. If so, a checkpoint must close it before a merge can replace it.
    pub fn is_open(&self, id: u64) -> bool {
        self.open.as_ref().is_some_and(|writer| writer.generation.id() == id)
    }

    /// Closes the open generation, and returns the checkpoint to commit.
    ///
    /// `meta` and `tally` must describe a state that contains exactly the catalog's live records.
    pub fn checkpoint(&mut self, store: &impl Store, meta: StateMeta, tally: Tally) -> Result<Checkpoint, Fatal> {
        self.close(store)?;
        self.replaced = Blocks::default();
        Ok(Checkpoint {
            meta,
            tally,
            generations: self.closed.clone(),
            unsealed: std::mem::take(&mut self.unsealed),
            merging: self.merge.as_ref().map(|merge| merge.writer.generation.id()),
        })
    }

    /// Finds the first live record at or above `from`, and reads the heads (records without their values) of the live
    /// records from there to the end of the frame. Returns an empty list if there is no such record.
    pub fn heads_from(&self, store: &impl Store, from: Revision) -> Result<Vec<Head>, Fatal> {
        let Some((generation, first)) = self.first_live_from(from) else { return Ok(Vec::new()) };

        if let Some(frame) = frame_of(&generation.keys, first)
            && let Some((heads, _)) = generation.read_keys(store, frame)?
        {
            let numbered = frame.records.clone().zip(heads);
            let wanted = numbered.filter(|(number, _)| *number >= first && !generation.is_dead(*number));
            return Ok(wanted.map(|(_, head)| head).collect());
        }

        // The key frame is damaged or not written yet, so try the value frames. The scrubber repairs damage.
        let (entries, _) = generation.read_run(store, first)?.unwrap_or_default();
        Ok(entries.into_iter().map(Head::from).collect())
    }

    /// The generation and the number of the first live record at or above `from`.
    fn first_live_from(&self, from: Revision) -> Option<(&Generation, u32)> {
        self.generations().find_map(|generation| {
            let mut numbers = generation.count_below(from)..generation.records();
            let first_live = numbers.find(|number| !generation.is_dead(*number))?;
            Some((generation, first_live))
        })
    }

    /// The last revision in the run of `revision`; that revision itself if no written run has it.
    pub fn run_end(&self, revision: Revision) -> Revision {
        self.locate(revision).map_or(revision, |(generation, records)| generation.revision(records.end - 1))
    }

    /// Finds the generation and the records of the run with the record at `revision`, if that run is written.
    pub(super) fn locate(&self, revision: Revision) -> Option<(&Generation, Range<u32>)> {
        let generation = self.generations().nth(self.place_of(revision))?;
        let (records, _) = generation.run_of(generation.find(revision)?)?;
        Some((generation, records))
    }

    /// The index in [`Catalog::generations`] of the only generation that can contain `revision`.
    fn place_of(&self, revision: Revision) -> usize {
        self.closed.partition_point(|generation| generation.last() < revision)
    }

    /// The size at which a generation is full. It grows with the database, which keeps the number of generations low.
    pub(crate) fn full_bytes(&self) -> u64 {
        let live_bytes: u64 = self.closed.iter().map(Generation::live_bytes).sum();
        large_generation_bytes(live_bytes).max(self.sizes.generation_bytes).min(self.generation_bytes_max)
    }

    /// Begins a generation with a new number.
    pub(super) fn new_writer(&mut self) -> Writer {
        let id = self.next_id;
        self.next_id += 1;
        Writer::new(id, self.sizes)
    }

    /// How full the open generation is: the size of its records, or the charge for its blocks if that is higher.
    fn open_bytes(&self) -> u64 {
        let Some(Writer { generation, .. }) = &self.open else { return 0 };
        let record_bytes = generation.live_bytes() + generation.dead_bytes();
        let block_bytes = u64::from(generation.blocks()) * self.sizes.frame_bytes as u64 / BLOCK_FRACTION;
        record_bytes.max(block_bytes)
    }

    fn close(&mut self, store: &impl Store) -> Result<(), Fatal> {
        self.end_run(store)?;
        if let Some(Writer { generation, .. }) = self.open.take() {
            debug_assert!(generation.records() > 0, "a generation is opened for a record");
            self.unsealed.push(generation.id());
            self.closed.push(generation);
        }
        Ok(())
    }
}
