//! The database: every retained revision, in append-only generations. The server keeps each generation in sled.
//!
//! A *generation* contains the records of a range of revisions. New records go to the single *open* generation. When it
//! is full it is *closed*, and the next checkpoint *seals* it: it is synced, and never changes again. Compaction only
//! marks records as *dead*. A *merge* frees their space, by copying the live records into a new generation.
//!
//! Invariants:
//!
//! - A starting member trusts only the checkpoint and the sealed generations that it lists. So it does not matter which
//!   other data sled preserves in a crash.
//! - The database can be rebuilt from snapshot and WAL at any time.
//!
//! The modules are listed in reading order.

pub mod entry;
pub mod tally;
pub(crate) mod frame;
pub mod generation;
mod writer;
pub mod checkpoint;
pub mod catalog;
mod merge;
pub mod usable_checkpoint;
pub(crate) mod carve;
pub mod in_memory;

use crate::outcome::Fatal;
use crate::types::Revision;
use crate::types::record::Record;
use entry::Entry;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

/// Stores generations of numbered blocks, and one checkpoint. Only sealed generations and the checkpoint are guaranteed
/// to survive the end of the process.
///
/// Every error is [`Fatal::EngineLost`].
pub trait Store {
    /// Appends blocks to a generation, numbered from `first` on. Block 0 creates the generation.
    fn append(&self, generation: u64, first: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal>;

    /// Returns the blocks, concatenated; `None` if one is missing or unreadable.
    fn read(&self, generation: u64, blocks: Range<u32>) -> Result<Option<Vec<u8>>, Fatal>;

    /// Announces a read of these blocks, so that the disk can fetch them meanwhile. This is only a hint.
    fn read_ahead(&self, _generation: u64, _blocks: Range<u32>) {}

    /// Passes the buffered blocks of a generation to the operating system, without an fsync.
    fn flush(&self, _generation: u64) -> Result<(), Fatal> {
        Ok(())
    }

    /// Makes a generation durable. Nothing is appended to it afterwards.
    fn seal(&self, generation: u64) -> Result<(), Fatal>;

    /// Removes all generations except `kept`.
    fn retain(&self, kept: &[u64]) -> Result<(), Fatal>;

    /// Returns the checkpoint, if there is one.
    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal>;

    /// Replaces the checkpoint, atomically and durably.
    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal>;

    /// Reports that a generation is damaged, and reads the records in `revisions` from a snapshot instead, if possible.
    fn salvage(&self, generation: u64, revisions: RangeInclusive<Revision>) -> Vec<Entry>;
}

/// Loads values that are not in memory.
pub trait Values {
    /// Returns the records written at `revisions`, in the same order, with `None` for each compacted record.
    fn find_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Record>>, Fatal>;

    /// Returns the record at `revision`, and the other records that can be had from the same disk read, so that the
    /// caller can cache them. An implementation may return nothing at all.
    fn neighbours(&self, _revision: Revision) -> Result<Vec<(Revision, Record)>, Fatal> {
        Ok(Vec::new())
    }

    /// Announces that the records at `revisions` will be loaded, so that the disk can fetch them all at once. This is
    /// only a hint.
    fn read_ahead(&self, _revisions: &[Revision]) {}

    /// Like [`Values::find_all`], for records that must exist. Fails with [`Fatal::EngineLost`] if any is missing.
    fn load_all(&self, revisions: &[Revision]) -> Result<Vec<Record>, Fatal> {
        let found = self.find_all(revisions)?.into_iter().zip(revisions);
        found.map(|(record, revision)| record.ok_or_else(|| missing(*revision))).collect()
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
    fn find_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Record>>, Fatal> {
        match revisions {
            [] => Ok(Vec::new()),
            [revision, ..] => Err(Fatal::Bug(format!("value of revision {revision} is not in memory"))),
        }
    }
}

/// Values that were loaded before the state was locked. A lookup falls back to `source` if any value is missing.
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

    /// The records that were loaded.
    pub fn into_records(self) -> impl Iterator<Item = (Revision, Record)> {
        self.records.into_iter()
    }
}

impl Values for Prefetched<'_> {
    fn find_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Record>>, Fatal> {
        let found: Vec<_> = revisions.iter().map(|revision| self.records.get(revision).cloned()).collect();
        if found.iter().all(Option::is_some) { Ok(found) } else { self.source.find_all(revisions) }
    }
}
