//! The revision log: all changes in revision order.
//!
//! The log has a row for each change in the history, so a row must be small, and growing must not copy the log. The
//! rows therefore lie in chunks of bounded size. A chunk stores its first revision in full, and its rows store only
//! small offsets from that.
//!
//! The log also keeps a running total of *garbage*. Each change adds the bytes that compacting it would free: the size
//! of the version that it replaces and, for a tombstone, its own size. A compaction subtracts two totals to learn how
//! much it frees, without visiting any key. If a change adds no garbage, it has replaced no value, so sweeps and
//! eviction can skip it.
//!
//! # Invariants
//!
//! - Revisions ascend, and the total of garbage never falls.
//! - No chunk is empty.

use super::{Change, recent_first};
use crate::types::Revision;
use crate::types::record::Record;
use std::collections::VecDeque;

/// The most rows in one chunk.
const CHUNK_ROWS: usize = 256;

/// Skipping a row is about this many times cheaper than looking up its key in the index.
const SKIPPED_ROWS_PER_LOOKUP: usize = 16;

/// The changes in revision order.
#[derive(Default)]
pub(super) struct Log {
    chunks: VecDeque<Chunk>,
    /// The number of rows in all chunks.
    len: usize,
    /// The total of garbage before the first row.
    garbage_trimmed: u64,
    /// The total of garbage up to and including the last row.
    garbage: u64,
}

/// Consecutive changes whose offsets fit into a [`Row`].
struct Chunk {
    /// The revision of the first row that was added to the chunk. That row may have been trimmed since.
    base: Revision,
    /// The total of garbage before the row at `base`.
    garbage_before: u64,
    rows: VecDeque<Row>,
}

/// One change in 16 bytes. `garbage`, `main` and `sub` are its [`Offsets`], unpacked here to avoid padding.
pub(super) struct Row {
    head: Record,
    garbage: u32,
    main: u8,
    sub: u8,
    tombstone: bool,
    resident: bool,
}

/// The revision of a row and the total of garbage up to it, relative to the beginning of its chunk.
struct Offsets {
    garbage: u32,
    main: u8,
    sub: u8,
}

/// The place of a row in the log. `row` may be one past the end of its chunk.
struct Position {
    chunk: usize,
    row: usize,
}

/// The result of [`Log::overwrites`].
pub(super) struct Overwrites {
    /// The revision and the record (or stub) of each change, ascending.
    pub(super) changes: Vec<(Revision, Record)>,
    /// The change at which the search continues; `None` if it has reached its end.
    pub(super) next: Option<Revision>,
}

impl Log {
    /// Appends a change that adds `garbage` bytes to the total.
    pub(super) fn push(&mut self, change: Change, garbage: u64) {
        let Change { revision, tombstone, head, resident } = change;
        debug_assert!(self.rows_from(revision).next().is_none(), "revisions ascend");

        let total_garbage = self.garbage + garbage;
        let offsets = match self.chunks.back().and_then(|chunk| chunk.next_offsets(revision, total_garbage)) {
            Some(offsets) => offsets,
            None => {
                self.begin_chunk(revision);
                Offsets { garbage: u32::try_from(garbage).expect("a record is far below 2 GiB"), main: 0, sub: 0 }
            }
        };

        let row = Row { head, garbage: offsets.garbage, main: offsets.main, sub: offsets.sub, tombstone, resident };
        self.chunks.back_mut().expect("the last chunk has room, or is new").rows.push_back(row);
        self.garbage = total_garbage;
        self.len += 1;
    }

    fn begin_chunk(&mut self, base: Revision) {
        // The last chunk may have ended early, because an offset did not fit.
        if let Some(last) = self.chunks.back_mut() {
            last.rows.shrink_to_fit();
        }
        self.chunks.push_back(Chunk { base, garbage_before: self.garbage, rows: VecDeque::with_capacity(CHUNK_ROWS) });
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The changes at or after `from`, ascending.
    pub(super) fn iter_from(&self, from: Revision) -> impl Iterator<Item = Change> {
        self.rows_from(from).map(|(chunk, row)| Change {
            revision: chunk.revision(row),
            tombstone: row.tombstone,
            head: row.head.clone(),
            resident: row.resident,
        })
    }

    /// The number of changes at or after `from`, or `count_max` if that is less.
    pub(super) fn count_from(&self, from: Revision, count_max: usize) -> usize {
        self.rows_from(from).take(count_max).count()
    }

    /// The keys of the changes at or after `from`.
    pub(super) fn keys_from(&self, from: Revision) -> impl Iterator<Item = &[u8]> {
        self.rows_from(from).map(|(_, row)| row.head.key())
    }

    /// Finds the first `changes_max` changes in `from..end` that have overwritten or deleted a key. To bound the time,
    /// it reads at most `changes_max` times [`SKIPPED_ROWS_PER_LOOKUP`] rows.
    pub(super) fn overwrites(&self, from: Revision, end: Revision, changes_max: usize) -> Overwrites {
        let mut changes = Vec::new();
        let mut previous_garbage = self.garbage_before(from);
        for (rows_read, (chunk, row)) in self.rows_from(from).enumerate() {
            let revision = chunk.revision(row);
            if revision >= end {
                break;
            }
            if changes.len() == changes_max || rows_read == changes_max * SKIPPED_ROWS_PER_LOOKUP {
                return Overwrites { changes, next: Some(revision) };
            }

            let garbage = chunk.total_garbage(row);
            if garbage > previous_garbage {
                changes.push((revision, row.head.clone()));
            }
            previous_garbage = garbage;
        }
        Overwrites { changes, next: None }
    }

    /// The total of garbage after a compaction to revision `main`.
    pub(super) fn garbage_at(&self, main: i64, tombstone_bytes: impl Fn(Change) -> u64) -> u64 {
        let end = Revision::new(main + 1, 0);

        // The total counts a tombstone at its own revision, but a compaction to that revision still retains it.
        let changes_at_main = self.iter_from(Revision::new(main, 0)).take_while(|change| change.revision < end);
        let retained_bytes: u64 = changes_at_main.filter(|change| change.tombstone).map(tombstone_bytes).sum();

        self.garbage_before(end) - retained_bytes
    }

    /// Replaces the record or stub of `revision`, if the log still has that change.
    pub(super) fn replace(&mut self, revision: Revision, head: &Record, resident: bool) {
        let position = self.seek(revision);
        let Some(chunk) = self.chunks.get_mut(position.chunk) else { return };

        if chunk.rows.get(position.row).is_some_and(|row| chunk.revision(row) == revision) {
            let row = &mut chunk.rows[position.row];
            row.head = head.clone();
            row.resident = resident;
        }
    }

    /// Drops up to `changes_max` of the oldest changes below revision `main`. Returns whether all of them are gone.
    pub(super) fn trim(&mut self, main: i64, changes_max: usize) -> bool {
        let begins_below = |chunk: &Chunk| chunk.revision(&chunk.rows[0]).main < main;

        for _ in 0..changes_max {
            let Some(chunk) = self.chunks.front_mut().filter(|chunk| begins_below(chunk)) else { return true };
            self.garbage_trimmed = chunk.total_garbage(&chunk.rows[0]);
            self.len -= 1;

            chunk.rows.pop_front();
            if chunk.rows.is_empty() {
                self.chunks.pop_front();
            }
        }
        !self.chunks.front().is_some_and(begins_below)
    }

    /// Finds the place of the first row at or after `revision`.
    fn seek(&self, revision: Revision) -> Position {
        let chunks_begun = recent_first::partition_point(&self.chunks, |chunk| chunk.base <= revision);

        let chunk = chunks_begun.saturating_sub(1);
        let row = self.chunks.get(chunk).map_or(0, |chunk| chunk.rows_before(revision));
        Position { chunk, row }
    }

    /// The rows at or after `from`, each with its chunk.
    fn rows_from(&self, from: Revision) -> impl Iterator<Item = (&Chunk, &Row)> {
        let start = self.seek(from);
        self.chunks.range(start.chunk..).enumerate().flat_map(move |(chunks_passed, chunk)| {
            let first_row = if chunks_passed == 0 { start.row } else { 0 };
            chunk.rows.range(first_row..).map(move |row| (chunk, row))
        })
    }

    /// The total of garbage of the changes before `revision`.
    fn garbage_before(&self, revision: Revision) -> u64 {
        match self.seek(revision) {
            Position { chunk: 0, row: 0 } => self.garbage_trimmed,
            Position { chunk, row: 0 } => self.chunks[chunk].garbage_before,
            Position { chunk, row } => {
                let chunk = &self.chunks[chunk];
                chunk.total_garbage(&chunk.rows[row - 1])
            }
        }
    }
}

impl Chunk {
    /// The offsets that another row would get; `None` if the chunk is full, or an offset does not fit.
    fn next_offsets(&self, revision: Revision, total_garbage: u64) -> Option<Offsets> {
        if self.rows.len() >= CHUNK_ROWS {
            return None;
        }

        let main = u8::try_from(revision.main - self.base.main).ok()?;
        let sub = u8::try_from(revision.sub - self.base_sub(main)).ok()?;
        let garbage = u32::try_from(total_garbage - self.garbage_before).ok()?;
        Some(Offsets { garbage, main, sub })
    }

    /// The base for the sub revisions of the rows with this main offset. It is 0, except in the chunk's first
    /// transaction, since a chunk may begin in the middle of a transaction.
    fn base_sub(&self, main_offset: u8) -> u32 {
        if main_offset == 0 { self.base.sub } else { 0 }
    }

    fn revision(&self, row: &Row) -> Revision {
        Revision::new(self.base.main + i64::from(row.main), self.base_sub(row.main) + u32::from(row.sub))
    }

    /// The log's total of garbage up to and including `row`.
    fn total_garbage(&self, row: &Row) -> u64 {
        self.garbage_before + u64::from(row.garbage)
    }

    fn rows_before(&self, revision: Revision) -> usize {
        self.rows.partition_point(|row| self.revision(row) < revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn long_transactions_gaps_and_much_garbage_are_read_back(
            transactions in prop::collection::vec(
                (prop_oneof![Just(1_i64), 250..260_i64], prop_oneof![1..3_u32, 250..600_u32], prop_oneof![0..2_u64, Just(1 << 30)]),
                1..12,
            ),
            trimmed in 0..700_usize,
        ) {
            let (mut log, mut all, mut main) = (Log::default(), Vec::new(), 1);
            for (gap, changes, garbage) in transactions {
                main += gap;
                for revision in (0..changes).map(|sub| Revision::new(main, sub)) {
                    all.push((revision, log.garbage));
                    log.push(Change { revision, tombstone: false, head: Record::key_only(b"k"), resident: true }, garbage);
                }
            }
            log.trim(i64::MAX, trimmed);
            let kept = all.get(trimmed..).unwrap_or_default();
            assert!(log.iter_from(Revision::default()).map(|change| change.revision).eq(kept.iter().map(|row| row.0)));
            for &(revision, garbage) in kept {
                log.replace(revision, &Record::key_only(b"k"), false);
                let found = log.iter_from(revision).next().unwrap();
                assert_eq!((found.revision, found.resident, log.garbage_before(revision)), (revision, false, garbage));
            }
        }
    }
}
