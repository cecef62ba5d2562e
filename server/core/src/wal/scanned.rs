//! A segment that was read from disk, before recovery has decided whether it belongs to the WAL.

use super::record::{Logged, Record, Start};
use super::segment::{self, Batch, Header};
use crate::disk::sectors::Holes;
use crate::types::entry::Entry;
use crate::types::{Index, Term};

/// A segment that was read.
#[derive(Debug)]
pub(super) struct Scanned {
    pub(super) id: u64,
    /// The file's length in bytes.
    pub(super) length: u64,
    /// Every batch with an intact header, ascending.
    pub(super) batches: Vec<Batch>,
    pub(super) kept: Kept,
    /// The parts of the file that could not be read.
    pub(super) holes: Holes,
}

/// How much of a segment's entries is kept in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kept {
    /// The whole entries.
    All,
    /// Index, term and kind of each entry. The data is read again when the entry is applied.
    WithoutData,
    /// No entry, since a snapshot covers them all.
    Nothing,
}

impl Scanned {
    /// The record that links the segment to an older one; `None` if the first batch is damaged.
    pub(super) fn start(&self) -> Option<Start> {
        segment::start(&self.batches)
    }

    /// The intact headers.
    pub(super) fn headers(&self) -> impl Iterator<Item = &Header> {
        self.batches.iter().map(|batch| &batch.header)
    }

    /// The entries of the intact batches that are still in memory; see [`Kept`].
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.records().filter_map(Logged::entry)
    }

    /// The records of each intact batch.
    pub(super) fn payloads_mut(&mut self) -> impl Iterator<Item = &mut Vec<Logged>> {
        self.batches.iter_mut().filter_map(|batch| batch.logged.as_mut())
    }

    /// Whether the batches take at least half of the file.
    pub(super) fn is_half_full(&self) -> bool {
        let used_bytes = self.batches.last().map_or(0, |last| last.header.end().offset);
        used_bytes >= self.length / 2
    }

    /// Frees all records but the [`Start`].
    pub(super) fn drop_records(&mut self) {
        for records in self.payloads_mut() {
            records.retain(|logged| matches!(logged, Logged::Start(_)));
            records.shrink_to_fit();
        }
    }

    fn records(&self) -> impl DoubleEndedIterator<Item = &Logged> {
        self.batches.iter().filter_map(|batch| batch.logged.as_ref()).flatten()
    }
}

/// The snapshot that was recorded last in any intact batch of the ascending `segments`.
pub(super) fn recorded_snapshot(segments: &[Scanned]) -> Option<(Index, Term)> {
    segments.iter().flat_map(Scanned::records).rev().find_map(|logged| match logged {
        Logged::Record(Record::Snapshot { index, term }) => Some((*index, *term)),
        _ => None,
    })
}
