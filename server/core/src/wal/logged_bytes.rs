//! Tells how many bytes the WAL has written since an entry, so that the keeper knows when a snapshot is due, and
//! where a read of an entry can begin.
//!
//! A byte count for every entry would need memory in proportion to the log. So the total is sampled only once per
//! [`WAL_SAMPLE_BYTES`], and a result may be off by about that amount.

use super::position::Position;
use crate::limits::WAL_SAMPLE_BYTES;
use crate::types::Index;
use std::collections::VecDeque;

/// A running total of bytes, with samples of its earlier values.
#[derive(Debug, Default)]
pub(super) struct LoggedBytes {
    /// Bytes of the batches that were found at the open, or written since.
    total: u64,
    /// Ascending, by index and by total.
    samples: VecDeque<Sample>,
}

/// The total at the time when `index` was the last entry.
#[derive(Debug)]
struct Sample {
    index: Index,
    total: u64,
    /// All later entries are in batches from this position on.
    next: Position,
}

impl LoggedBytes {
    /// Counts `bytes` that belong to no entry.
    pub(super) fn add_overhead(&mut self, bytes: u64) {
        self.total += bytes;
    }

    /// Counts a write of `bytes`. `last_index` is the log's last index after the write, and later entries follow
    /// from `next` on.
    pub(super) fn add(&mut self, bytes: u64, last_index: Index, next: Position) {
        self.total += bytes;

        // Replaced entries lose their samples, so that the indexes ascend.
        while self.samples.back().is_some_and(|sample| sample.index > last_index) {
            self.samples.pop_back();
        }
        if self.samples.back().is_none_or(|sample| self.total - sample.total >= WAL_SAMPLE_BYTES) {
            self.samples.push_back(Sample { index: last_index, total: self.total, next });
        }
    }

    /// Bytes that were written for the entries above `index`.
    pub(super) fn since(&self, index: Index) -> u64 {
        let count = self.samples.partition_point(|sample| sample.index <= index);
        let total_then = if count == 0 { 0 } else { self.samples[count - 1].total };
        self.total - total_then
    }

    /// The position of a batch shortly before the entry at `index`, if one is known.
    pub(super) fn position_before(&self, index: Index) -> Option<Position> {
        let count = self.samples.partition_point(|sample| sample.index < index);
        Some(self.samples[count.checked_sub(1)?].next)
    }

    /// Forgets the samples of trimmed entries, except the newest. `first_index` is the first entry that is not trimmed.
    pub(super) fn trim(&mut self, first_index: Index) {
        let count = self.samples.partition_point(|sample| sample.index + 1 < first_index);
        self.samples.drain(..count.saturating_sub(1));
    }
}
