//! The log as raft reads it: the newest entries in memory, and the terms of older ones that are only in the WAL.
//!
//! It holds the entries that were handed to the write-ahead log, durable or not; raft itself tracks which are durable.
//! Applied entries are *dropped* from memory, and later *forgotten*. raft gets a dropped entry only after it was read
//! from the WAL. It treats a forgotten one as compacted, and sends a snapshot to a member that needs it.

use crate::types::{Index, MemberId, Term};
use crate::wal::Wanted;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

/// Bytes that an entry costs beside its data.
const ENTRY_OVERHEAD_BYTES: usize = 48;

/// The newest entries, without a gap.
pub(super) struct Log {
    /// Some of the dropped entries, ascending: the last forgotten one, the last of each term, one after every
    /// `mark_bytes`, and the one just before `entries`.
    marks: VecDeque<Mark>,
    mark_bytes: u64,
    /// Entries from the WAL, for the append that raft is making.
    loaded: RefCell<Option<Vec<Entry>>>,
    entries: VecDeque<Entry>,
    /// The [offset](Log::offset) of the last dropped entry, and then that of each of the `entries`.
    offsets: VecDeque<u64>,
    /// The sum of [`memory_bytes`] over `entries`.
    bytes: usize,
    initial_state: RaftState,
    /// The last entry of the newest durable snapshot. Its index is 0 if there is none.
    snapshot: EntryId,
    /// The members for which raft has asked for a snapshot when no suitable one existed. It is a `RefCell` because raft
    /// asks through `&self`.
    awaiting_snapshot: RefCell<BTreeSet<MemberId>>,
}

/// Identifies an entry. Ids are ordered by index first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct EntryId {
    index: Index,
    term: Term,
}

/// A dropped entry. All entries since the previous mark have its term.
#[derive(Clone, Copy)]
struct Mark {
    index: Index,
    term: Term,
    offset: u64,
}

impl Log {
    /// Makes a log of `entries`. They must follow the entry with `before_index` and `before_term` without a gap. The
    /// [offsets](Log::offset) of dropped entries will be accurate to `mark_bytes`.
    pub(super) fn new(
        (before_index, before_term): (Index, Term),
        entries: Vec<Entry>,
        hard_state: HardState,
        conf_state: ConfState,
        mark_bytes: u64,
    ) -> Self {
        let mut log = Self {
            marks: VecDeque::from([Mark { index: before_index, term: before_term, offset: 0 }]),
            mark_bytes,
            loaded: RefCell::default(),
            entries: VecDeque::with_capacity(entries.len()),
            offsets: VecDeque::from([0]),
            bytes: 0,
            initial_state: RaftState { hard_state, conf_state },
            snapshot: EntryId::default(),
            awaiting_snapshot: RefCell::default(),
        };
        for entry in entries {
            log.push(entry);
        }
        log
    }

    /// Notes a durable snapshot that ends with this entry.
    pub(super) fn snapshot_made(&mut self, index: Index, term: Term) {
        self.snapshot = self.snapshot.max(EntryId { index, term });
        self.awaiting_snapshot.get_mut().clear();
    }

    /// The members for which raft has asked for a snapshot since the last call, when no suitable one existed.
    pub(super) fn take_awaiting_snapshot(&self) -> BTreeSet<MemberId> {
        self.awaiting_snapshot.take()
    }

    /// The bytes that the entries take in memory.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes of data in all entries up to `index`, counted from the first entry that this process has had.
    ///
    /// The difference of two offsets is the data between two entries. An `index` outside the log counts as the nearer
    /// end of the log.
    pub(super) fn offset(&self, index: Index) -> u64 {
        if index < self.before_memory() {
            return self.marks[self.marks.partition_point(|mark| mark.index <= index).saturating_sub(1)].offset;
        }
        let entry_count = index.min(self.last()) - self.before_memory();
        self.offsets[usize::try_from(entry_count).expect("the tail fits in memory")]
    }

    /// The last entry that is forgotten.
    pub(super) fn forgotten(&self) -> Index {
        self.marks[0].index
    }

    /// The last entry that is not in memory.
    pub(super) fn before_memory(&self) -> Index {
        self.marks[self.marks.len() - 1].index
    }

    /// Describes the next message's dropped entries from index `first` on, for a read of the WAL.
    pub(super) fn wanted_from(&self, first: Index, bytes_max: u64) -> Wanted {
        assert!(self.forgotten() < first && first <= self.before_memory(), "entry {first} is only in the WAL");
        let term = self.mark_of(first).term;
        let last = self.marks[self.marks.partition_point(|mark| mark.term <= term) - 1].index;
        Wanted { first, last, term, bytes_max }
    }

    /// Sets what raft gets when it next asks for dropped entries. With `None`, it sends no append.
    pub(super) fn set_loaded(&self, entries: Option<Vec<Entry>>) {
        self.loaded.replace(entries);
    }

    /// The first mark at or after the dropped entry at `index`.
    fn mark_of(&self, index: Index) -> Mark {
        self.marks[self.marks.partition_point(|mark| mark.index < index)]
    }

    /// The first entry in memory.
    fn first(&self) -> Index {
        self.before_memory() + 1
    }

    fn last(&self) -> Index {
        self.before_memory() + self.entries.len() as u64
    }

    /// Appends entries. An entry with a known index replaces the old one and all after it.
    ///
    /// # Panics
    ///
    /// If the entries leave a gap, or begin before the first entry in memory. Either would be a bug in raft.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            self.first() <= first.index && first.index <= self.last() + 1,
            "append at {} to a log of {}..={}",
            first.index,
            self.first(),
            self.last()
        );

        self.truncate(first.index);
        for entry in entries {
            self.push(entry.clone());
        }
    }

    fn push(&mut self, entry: Entry) {
        assert_eq!(entry.index, self.last() + 1, "the log has no gap");

        self.offsets.push_back(self.offset(self.last()) + entry.data.len() as u64);
        self.bytes += memory_bytes(&entry);
        self.entries.push_back(entry);
    }

    /// Drops the entry at `from` and all after it.
    fn truncate(&mut self, from: Index) {
        while self.last() >= from {
            let dropped = self.entries.pop_back().expect("last() counts the entries");
            self.offsets.pop_back();
            self.bytes -= memory_bytes(&dropped);
        }
    }

    /// Drops the oldest entries until the memory holds at most `bytes_max` bytes. Entries after `last_droppable`
    /// always stay.
    pub(super) fn shrink(&mut self, last_droppable: Index, bytes_max: usize) {
        while self.bytes > bytes_max && self.first() <= last_droppable {
            let Some(dropped) = self.entries.pop_front() else { break };
            self.offsets.pop_front();
            self.bytes -= memory_bytes(&dropped);

            let mut newest = self.marks.iter().rev();
            if let (Some(last), Some(previous)) = (newest.next(), newest.next())
                && last.term == dropped.term
                && last.offset - previous.offset < self.mark_bytes
            {
                self.marks.pop_back();
            }
            self.marks.push_back(Mark { index: dropped.index, term: dropped.term, offset: self.offsets[0] });
        }
    }

    /// Forgets the dropped entries up to `index`.
    pub(super) fn forget(&mut self, index: Index) {
        let index = index.min(self.before_memory());
        if index > self.forgotten() {
            let mark = Mark { index, term: self.mark_of(index).term, offset: self.offset(index) };
            self.marks.drain(..self.marks.partition_point(|mark| mark.index <= index));
            self.marks.push_front(mark);
        }
    }

    /// Forgets the dropped entries that at least `window_bytes` of data follow, but none after `last_forgettable`.
    pub(super) fn forget_beyond(&mut self, last_forgettable: Index, window_bytes: u64) {
        let end = self.offset(self.last());
        let count = self.marks.partition_point(|mark| end - mark.offset >= window_bytes);
        if let Some(newest) = count.checked_sub(1) {
            self.forget(self.marks[newest].index.min(last_forgettable));
        }
    }

    /// The position in `entries` of the entry at `index`.
    fn slot(&self, index: Index) -> usize {
        usize::try_from(index - self.first()).expect("the tail fits in memory")
    }
}

fn memory_bytes(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(self.initial_state.clone())
    }

    fn entries(
        &self,
        low: Index,
        high: Index,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low <= self.forgotten() {
            return Err(Error::Store(StorageError::Compacted));
        }
        if low < self.first() {
            let loaded = self.loaded.take().ok_or(Error::Store(StorageError::LogTemporarilyUnavailable))?;
            assert!(loaded.first().is_none_or(|entry| entry.index == low), "the wanted entries were loaded");
            return Ok(loaded);
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        if low >= high {
            return Ok(Vec::new());
        }

        let max_size = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0u64;
        let mut taken = Vec::new();
        for entry in self.entries.range(self.slot(low)..self.slot(high)) {
            bytes = bytes.saturating_add(memory_bytes(entry) as u64);
            // Always take the first entry. Otherwise, an entry larger than `max_size` could never be sent.
            if bytes > max_size && !taken.is_empty() {
                break;
            }
            taken.push(entry.clone());
        }
        Ok(taken)
    }

    fn term(&self, index: Index) -> Result<Term> {
        if index < self.forgotten() {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index < self.first() {
            return Ok(self.mark_of(index).term);
        }

        match self.entries.get(self.slot(index)) {
            Some(entry) => Ok(entry.term),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> Result<Index> {
        Ok(self.forgotten() + 1)
    }

    fn last_index(&self) -> Result<Index> {
        Ok(self.last())
    }

    /// Returns index and term of the newest snapshot, if the log continues after it. Data and configuration stay empty:
    /// the receiver fetches the files, and its raft never sees this `Snapshot`.
    fn snapshot(&self, request_index: Index, to: u64) -> Result<Snapshot> {
        let EntryId { index, term } = self.snapshot;
        if index == 0 || index < self.forgotten().max(request_index) {
            self.awaiting_snapshot.borrow_mut().insert(MemberId(to));
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }

        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = term;
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: Index, term: Term, bytes: usize) -> Entry {
        Entry { index, term, data: vec![b'x'; bytes].into(), ..Default::default() }
    }

    fn log(before: (Index, Term), entries: &[(Index, Term)]) -> Log {
        let entries = entries.iter().map(|(index, term)| entry(*index, *term, 10)).collect();
        Log::new(before, entries, HardState::default(), ConfState::default(), 30)
    }

    fn entries(log: &Log, low: Index, high: Index, max: u64) -> Result<Vec<Index>> {
        let taken = log.entries(low, high, max, GetEntriesContext::empty(false))?;
        Ok(taken.iter().map(|entry| entry.index).collect())
    }

    fn is_compacted<T: std::fmt::Debug>(answer: Result<T>) -> bool {
        matches!(answer, Err(Error::Store(StorageError::Compacted)))
    }

    fn is_unavailable<T: std::fmt::Debug>(answer: Result<T>) -> bool {
        matches!(answer, Err(Error::Store(StorageError::Unavailable)))
    }

    #[test]
    fn terms_are_known_from_the_entry_before_the_first_to_the_last() {
        let log = log((4, 2), &[(5, 2), (6, 3)]);
        assert!(is_compacted(log.term(3)));
        assert_eq!(log.term(4).unwrap(), 2);
        assert_eq!(log.term(5).unwrap(), 2);
        assert_eq!(log.term(6).unwrap(), 3);
        assert!(is_unavailable(log.term(7)));
    }

    #[test]
    fn older_entries_are_compacted_and_newer_ones_unavailable() {
        let log = log((4, 2), &[(5, 2), (6, 3)]);
        assert!(is_compacted(entries(&log, 4, 6, u64::MAX)));
        assert!(is_unavailable(entries(&log, 5, 8, u64::MAX)));
        assert_eq!(entries(&log, 5, 7, u64::MAX).unwrap(), [5, 6]);
        assert_eq!(entries(&log, 7, 7, u64::MAX).unwrap(), [0u64; 0]);
    }

    #[test]
    fn a_bound_on_bytes_returns_at_least_one_entry() {
        let log = log((0, 0), &[(1, 1), (2, 1), (3, 1)]);
        assert_eq!(entries(&log, 1, 4, 0).unwrap(), [1]);
        assert_eq!(entries(&log, 1, 4, 2 * (10 + ENTRY_OVERHEAD_BYTES) as u64).unwrap(), [1, 2]);
    }

    #[test]
    fn a_conflicting_entry_replaces_all_after_it() {
        let mut log = log((0, 0), &[(1, 1), (2, 1), (3, 1)]);
        log.append(&[entry(2, 2, 10)]);
        assert_eq!((log.last(), log.term(2).unwrap()), (2, 2));
        assert!(is_unavailable(log.term(3)));
        assert_eq!(log.bytes, 2 * (10 + ENTRY_OVERHEAD_BYTES));
    }

    #[test]
    fn offsets_count_the_data_of_the_entries_and_outlast_those_that_are_dropped() {
        let offsets = |log: &Log| [3, 4, 5, 6, 7, 8].map(|index| log.offset(index));

        let mut log = log((4, 2), &[(5, 2), (6, 2), (7, 2)]);
        assert_eq!(offsets(&log), [0, 0, 10, 20, 30, 30]);

        log.append(&[entry(6, 3, 1)]);
        assert_eq!(offsets(&log), [0, 0, 10, 11, 11, 11]);

        log.shrink(5, 0);
        log.append(&[entry(7, 3, 5)]);
        assert_eq!(offsets(&log), [0, 0, 10, 11, 16, 16]);

        log.forget(5);
        assert_eq!(offsets(&log), [10, 10, 10, 11, 16, 16]);
    }

    #[test]
    #[should_panic(expected = "append at 5")]
    fn a_gap_panics() {
        log((0, 0), &[(1, 1)]).append(&[entry(5, 1, 1)]);
    }

    #[test]
    fn the_oldest_entries_are_dropped_down_to_the_bound() {
        let mut log = log((0, 0), &[(1, 1), (2, 1), (3, 2), (4, 2)]);
        log.shrink(1, 0);
        assert_eq!((log.first(), log.term(1).unwrap()), (2, 1));
        log.shrink(3, 2 * (10 + ENTRY_OVERHEAD_BYTES));
        assert_eq!(log.first(), 3, "as many as fit stay");
        log.shrink(3, 0);
        assert_eq!((log.first(), log.last(), log.term(3).unwrap()), (4, 4, 2));
        log.shrink(9, 0);
        assert_eq!((log.first(), log.last(), log.bytes), (5, 4, 0));
    }

    #[test]
    fn dropped_entries_keep_their_terms_until_they_are_forgotten_and_are_given_only_when_loaded() {
        let term_of = |index: Index| 1 + index / 10;
        let mut log = log((0, 0), &Vec::from_iter((1..=30).map(|index| (index, term_of(index)))));
        log.shrink(28, 0);
        assert!(log.marks.len() < 15);
        for forgotten in [1, 5, 9, 10, 27] {
            log.forget(forgotten);
            assert!(is_compacted(log.term(forgotten - 1)) && is_compacted(entries(&log, forgotten, 31, 0)));
            assert!((forgotten..=30).all(|index| log.term(index).unwrap() == term_of(index)));

            let first = forgotten + 1;
            let last = (first / 10 * 10 + 9).min(28);
            assert_eq!(log.wanted_from(first, 7), Wanted { first, last, term: term_of(first), bytes_max: 7 });
            assert_eq!(entries(&log, first, 31, 0), Err(Error::Store(StorageError::LogTemporarilyUnavailable)));
            log.set_loaded(Some(vec![entry(first, term_of(first), 10)]));
            assert_eq!(entries(&log, first, 31, 0).unwrap(), [first]);
        }
    }

    #[test]
    fn entries_beyond_the_window_are_forgotten_unless_they_are_pinned_or_in_memory() {
        let mut log = log((0, 0), &Vec::from_iter((1..=30).map(|index| (index, 1))));
        log.shrink(25, 0);
        let forgotten = [(4, 100), (30, 100), (30, 0)].map(|(last_forgettable, window_bytes)| {
            log.forget_beyond(last_forgettable, window_bytes);
            log.forgotten()
        });
        assert_eq!(forgotten, [4, 18, 25]);
    }

    #[test]
    fn a_snapshot_is_offered_only_if_the_log_continues_after_it() {
        let mut log = log((4, 2), &[(5, 2), (6, 3)]);
        assert!(log.snapshot(0, 2).is_err() && log.snapshot(0, 3).is_err());
        assert_eq!(log.take_awaiting_snapshot(), [MemberId(2), MemberId(3)].into());
        assert!(log.take_awaiting_snapshot().is_empty());

        log.snapshot_made(3, 2);
        assert!(log.snapshot(0, 2).is_err(), "entry 4 is gone");
        assert_eq!(log.take_awaiting_snapshot(), [MemberId(2)].into());

        log.snapshot_made(4, 2);
        log.snapshot_made(3, 2);
        let named = log.snapshot(0, 0).unwrap();
        assert_eq!((named.get_metadata().index, named.get_metadata().term), (4, 2));
        assert!(log.take_awaiting_snapshot().is_empty());
    }
}
