//! Changes in revision order, in chunks, so that growing never copies what is there.

use super::Change;
use crate::record::Record;
use crate::types::Revision;
use std::collections::VecDeque;

/// Changes per chunk.
const CHUNK: usize = 256;

/// Skipping a change is about this much cheaper than looking up its key.
const PASSED_PER_MAKER: usize = 16;

/// A change in 16 bytes; its numbers count from the beginning of its chunk.
pub(super) struct Row {
    head: Record,
    /// The bytes of garbage that a compaction to this change makes.
    garbage: u32,
    main: u8,
    sub: u8,
    tombstone: bool,
    resident: bool,
}

/// Consecutive changes, as many as the numbers of a [`Row`] can count.
struct Chunk {
    /// The revision of the first row that was added.
    base: Revision,
    /// The total garbage before that row.
    garbage_before: u64,
    rows: VecDeque<Row>,
}

impl Chunk {
    /// The numbers of a next row; `None` if they do not fit.
    fn numbers(&self, revision: Revision, total_garbage: u64) -> Option<(u8, u8, u32)> {
        let main = u8::try_from(revision.main - self.base.main).ok()?;
        let sub = u8::try_from(revision.sub - self.first_sub(main)).ok()?;
        let garbage = u32::try_from(total_garbage - self.garbage_before).ok()?;
        (self.rows.len() < CHUNK).then_some((main, sub, garbage))
    }

    /// A chunk may begin within a transaction.
    fn first_sub(&self, main: u8) -> u32 {
        if main == 0 { self.base.sub } else { 0 }
    }

    fn revision(&self, row: &Row) -> Revision {
        Revision::new(self.base.main + i64::from(row.main), self.first_sub(row.main) + u32::from(row.sub))
    }

    fn total_garbage(&self, row: &Row) -> u64 {
        self.garbage_before + u64::from(row.garbage)
    }
}

/// The revision log. Invariants: revisions ascend; no chunk is empty.
#[derive(Default)]
pub(super) struct Log {
    chunks: VecDeque<Chunk>,
    len: usize,
    /// The total garbage before the first row.
    garbage_trimmed: u64,
    /// The total garbage up to the last row.
    garbage: u64,
}

impl Log {
    /// Appends a change. A compaction to it (for a tombstone: beyond it) makes `garbage` more bytes of garbage.
    pub(super) fn push(&mut self, change: Change, garbage: u64) {
        let Change { revision, tombstone, head, resident } = change;
        debug_assert!(self.rows_from(revision).next().is_none(), "revisions ascend");
        let garbage_before = self.garbage;
        self.garbage += garbage;
        let numbers = self.chunks.back().and_then(|chunk| chunk.numbers(revision, self.garbage));
        let (main, sub, garbage) = numbers.unwrap_or_else(|| {
            if let Some(last) = self.chunks.back_mut() {
                last.rows.shrink_to_fit();
            }
            self.chunks.push_back(Chunk { base: revision, garbage_before, rows: VecDeque::with_capacity(CHUNK) });
            (0, 0, u32::try_from(garbage).expect("a record is far below 2 GiB"))
        });
        let chunk = self.chunks.back_mut().expect("it was there or has been added");
        chunk.rows.push_back(Row { head, garbage, main, sub, tombstone, resident });
        self.len += 1;
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The last chunk that begins at or before `revision`, else the first; and the number of its rows before `revision`.
    fn find(&self, revision: Revision) -> (usize, usize) {
        let at = match self.chunks.back() {
            Some(last) if last.base <= revision => self.chunks.len(),
            _ => self.chunks.partition_point(|chunk| chunk.base <= revision),
        };
        let at = at.saturating_sub(1);
        (at, self.chunks.get(at).map_or(0, |chunk| chunk.rows.partition_point(|row| chunk.revision(row) < revision)))
    }

    fn rows_from(&self, from: Revision) -> impl Iterator<Item = (&Chunk, &Row)> {
        let (at, mut skipped) = self.find(from);
        let chunks = self.chunks.range(at..);
        chunks.flat_map(move |chunk| chunk.rows.range(std::mem::take(&mut skipped)..).map(move |row| (chunk, row)))
    }

    /// The total garbage of the changes before `revision`.
    fn garbage_before(&self, revision: Revision) -> u64 {
        match self.find(revision) {
            (0, 0) => self.garbage_trimmed,
            (at, 0) => self.chunks[at].garbage_before,
            (at, rows) => self.chunks[at].total_garbage(&self.chunks[at].rows[rows - 1]),
        }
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

    /// The keys of the changes at or after `from`.
    pub(super) fn keys_from(&self, from: Revision) -> impl Iterator<Item = &[u8]> {
        self.rows_from(from).map(|(_, row)| row.head.key())
    }

    /// Returns the first `max` changes in `from..end` that make garbage, with their records, and the next change. Skips
    /// at most [`PASSED_PER_MAKER`] times as many that make none.
    pub(super) fn makers(
        &self,
        from: Revision,
        end: Revision,
        max: usize,
    ) -> (Vec<(Revision, Record)>, Option<Revision>) {
        let (mut makers, mut before) = (Vec::new(), self.garbage_before(from));
        for (seen, (chunk, row)) in self.rows_from(from).enumerate() {
            let (revision, garbage) = (chunk.revision(row), chunk.total_garbage(row));
            if revision >= end {
                break;
            }
            if makers.len() == max || seen == max * PASSED_PER_MAKER {
                return (makers, Some(revision));
            }
            if garbage > std::mem::replace(&mut before, garbage) {
                makers.push((revision, row.head.clone()));
            }
        }
        (makers, None)
    }

    /// The total garbage up to revision `main`, without tombstones at `main` itself.
    pub(super) fn garbage_at(&self, main: i64, tombstone_bytes: impl Fn(Change) -> u64) -> u64 {
        let end = Revision::new(main + 1, 0);
        let at_main = self.iter_from(Revision::new(main, 0)).take_while(|change| change.revision < end);
        self.garbage_before(end) - at_main.filter(|change| change.tombstone).map(tombstone_bytes).sum::<u64>()
    }

    /// Replaces the record or stub of `revision`, if the log still has it.
    pub(super) fn replace(&mut self, revision: Revision, head: &Record, resident: bool) {
        let (at, row) = self.find(revision);
        let Some(chunk) = self.chunks.get_mut(at) else { return };
        if chunk.rows.get(row).is_some_and(|row| chunk.revision(row) == revision) {
            chunk.rows[row].head = head.clone();
            chunk.rows[row].resident = resident;
        }
    }

    /// Drops up to `max` of the oldest changes below revision `main`; returns whether none is left there.
    pub(super) fn trim(&mut self, main: i64, max: usize) -> bool {
        let has_older = |chunk: &Chunk| chunk.revision(&chunk.rows[0]).main < main;
        for _ in 0..max {
            let Some(chunk) = self.chunks.front_mut().filter(|chunk| has_older(chunk)) else { return true };
            self.garbage_trimmed = chunk.total_garbage(&chunk.rows[0]);
            self.len -= 1;
            chunk.rows.pop_front();
            if chunk.rows.is_empty() {
                self.chunks.pop_front();
            }
        }
        !self.chunks.front().is_some_and(has_older)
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
