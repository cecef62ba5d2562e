//! The database: every retained revision, in append-only generations. The server keeps each generation in sled.
//!
//! A *generation* contains the records of a range of revisions. New records go to the single *open* generation. When it
//! is full it is *closed*, and the next checkpoint *seals* it: it is synced and read back, and never changes again.
//! Compaction only marks records as *dead*. A *merge* frees their space, by copying the live records into a new
//! generation.
//!
//! Invariants:
//!
//! - A starting member trusts only the checkpoint and the sealed generations that it lists. So it does not matter which
//!   other data sled preserves in a crash.
//! - A checkpoint lists a generation only after all its frames were read back from the disk.
//! - A merge replaces its sources only by a copy with the tally of their live records.
//! - The checkpoint and the WAL after it are the member's only copy of its state. So a generation is removed only once
//!   no stored checkpoint lists it.
//!
//! The modules are listed in reading order.

pub mod entry;
pub mod tally;
pub(crate) mod frame;
pub mod generation;
mod writer;
pub mod checkpoint;
pub mod copy;
pub mod catalog;
pub mod reader;
mod merge;
pub(crate) mod carve;
pub mod in_memory;

pub use frame::Buffers;

use crate::outcome::Fatal;
use crate::types::Revision;
use crate::types::record::Record;
use std::collections::BTreeMap;
use std::ops::Range;

/// Stores generations of numbered blocks, and one checkpoint. Only sealed generations and the checkpoint are guaranteed
/// to survive the end of the process.
///
/// Every error is [`Fatal::EngineLost`], or [`Fatal::Io`] for a full disk or a file that is only out of reach.
pub trait Store {
    /// Appends blocks to a generation, numbered from `first` on. Block 0 creates the generation.
    fn append(&self, generation: u64, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal>;

    /// Reads the blocks into the empty buffer `bytes`, concatenated. Returns false if one is missing or unreadable.
    fn read_into(&self, generation: u64, blocks: Range<u32>, bytes: &mut Vec<u8>) -> Result<bool, Fatal>;

    /// Like [`Store::read_into`], with a new buffer.
    fn read(&self, generation: u64, blocks: Range<u32>) -> Result<Option<Vec<u8>>, Fatal> {
        let mut bytes = Vec::new();
        Ok(self.read_into(generation, blocks, &mut bytes)?.then_some(bytes))
    }

    /// Announces a read of these blocks, so that the disk can fetch them meanwhile. This is only a hint.
    fn read_ahead(&self, _generation: u64, _blocks: Range<u32>) {}

    /// Passes the buffered blocks of a generation to the operating system, without an fsync.
    fn flush(&self, _generation: u64) -> Result<(), Fatal> {
        Ok(())
    }

    /// Makes a generation durable. Nothing is appended to it afterwards, and later reads return what the disk has.
    fn seal(&self, generation: u64) -> Result<(), Fatal>;

    /// Removes all generations except `kept`.
    fn retain(&self, kept: &[u64]) -> Result<(), Fatal>;

    /// Returns the checkpoint, if there is one.
    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal>;

    /// Replaces the checkpoint, atomically and durably.
    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal>;

    /// Repairs a sealed generation of `block_count` blocks from its own parity. Returns whether it is whole now.
    fn heal(&self, _generation: u64, _block_count: u32) -> bool {
        false
    }

    /// Notes that a read has met damage in a generation, so that the keeper reports and repairs it.
    fn note_damage(&self, _generation: u64) {}
}

/// Takes the position of a revision in the caller's list, and its record in wire form.
pub type Visit<'a> = &'a mut dyn FnMut(usize, &[u8]);

/// Loads values that are not in memory.
pub trait Values {
    /// Visits each record written at `revisions` once, in any order. It skips those that a compaction has removed.
    fn visit(&self, revisions: &[Revision], visit: Visit<'_>) -> Result<(), Fatal>;

    /// The last revision in the run of `revision`. The records of a run share their frames, so a caller that reads in
    /// the order of revisions should read on to there.
    fn run_end(&self, revision: Revision) -> Revision {
        revision
    }

    /// Like [`Values::visit`], for records that must exist. Fails with [`Fatal::EngineLost`] if any is missing.
    fn visit_all(&self, revisions: &[Revision], visit: Visit<'_>) -> Result<(), Fatal> {
        let mut is_found = vec![false; revisions.len()];
        self.visit(revisions, &mut |position, wire| {
            is_found[position] = true;
            visit(position, wire);
        })?;
        is_found.iter().position(|is_found| !is_found).map_or(Ok(()), |position| Err(missing(revisions[position])))
    }

    /// Returns the records written at `revisions`, in the same order, with `None` for each compacted record.
    fn find_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Record>>, Fatal> {
        let mut records = vec![None; revisions.len()];
        self.visit(revisions, &mut |position, wire| records[position] = Some(Record::from_wire(wire)))?;
        Ok(records)
    }

    /// Loads one retained record.
    fn load(&self, revision: Revision) -> Result<Record, Fatal> {
        self.find_all(&[revision])?.pop().flatten().ok_or_else(|| missing(revision))
    }
}

/// The error for a retained record that the database lacks.
pub(crate) fn missing(revision: Revision) -> Fatal {
    Fatal::EngineLost(format!("record {revision} is missing"))
}

/// The source of values for a state that is entirely in memory. Any attempt to load a value from it is a bug.
pub struct AllInMemory;

impl Values for AllInMemory {
    fn visit(&self, revisions: &[Revision], _: Visit<'_>) -> Result<(), Fatal> {
        match revisions {
            [] => Ok(()),
            [revision, ..] => Err(Fatal::Bug(format!("value of revision {revision} is not in memory"))),
        }
    }
}

/// Values that were loaded before the state was locked. [`Values::load`] gets any other one from `source`.
pub struct Prefetched<'a> {
    records: BTreeMap<Revision, Record>,
    source: &'a dyn Values,
}

impl<'a> Prefetched<'a> {
    /// Loads `revisions` from `source`.
    pub fn new(source: &'a dyn Values, revisions: &[Revision]) -> Result<Self, Fatal> {
        let found = revisions.iter().zip(source.find_all(revisions)?);
        let records = found.filter_map(|(revision, record)| Some((*revision, record?))).collect();
        Ok(Self { records, source })
    }
}

impl Values for Prefetched<'_> {
    fn visit(&self, revisions: &[Revision], visit: Visit<'_>) -> Result<(), Fatal> {
        self.source.visit(revisions, visit)
    }

    fn load(&self, revision: Revision) -> Result<Record, Fatal> {
        self.records.get(&revision).map_or_else(|| self.source.load(revision), |record| Ok(record.clone()))
    }
}

/// Records in a map, for tests.
impl Values for BTreeMap<Revision, Record> {
    fn visit(&self, revisions: &[Revision], visit: Visit<'_>) -> Result<(), Fatal> {
        for (position, revision) in revisions.iter().enumerate() {
            if let Some(record) = self.get(revision) {
                visit(position, record.wire());
            }
        }
        Ok(())
    }
}
