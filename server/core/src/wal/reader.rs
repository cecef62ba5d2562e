//! Reads old entries of an open WAL, for a member that lags.
//!
//! Written batches never change, so another thread can read them while the WAL goes on. If a segment is trimmed or
//! reused meanwhile, its batches fail their checks, and the read ends early.

use super::Wal;
use super::position::Position;
use super::record::{Logged, Record};
use super::segment::{self, Header};
use crate::disk::{Disk, File};
use crate::limits::FILE_PIECE_BYTES;
use crate::types::entry::Entry;
use crate::types::{Index, Term};
use std::ops::ControlFlow;

/// Consecutive entries of one term. The WAL may also contain replaced entries at these indexes, but with other terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The index of the first entry.
    pub first: Index,
    /// The index of the last entry.
    pub last: Index,
    /// Their term.
    pub term: Term,
    /// The read ends before the entry that would exceed this size. The first entry may have any size.
    pub bytes_max: u64,
}

/// One read of the WAL, which needs nothing of the open WAL any more.
#[derive(Debug)]
pub struct Reader<D> {
    disk: D,
    wanted: Wanted,
    /// The parts of the segments that may have the entries, in order.
    parts: Vec<Part>,
    entries: Vec<Entry>,
    bytes: u64,
}

#[derive(Debug)]
struct Part {
    path: String,
    start: Position,
    end: u64,
}

impl<D: Disk> Wal<D> {
    /// Prepares a read of entries that are already written.
    pub fn reader(&self, wanted: Wanted) -> Reader<D> {
        let start = self.logged_bytes.position_before(wanted.first).unwrap_or_default();
        let ends = self.older.iter().map(|segment| (segment.id, segment.end)).chain([(self.head.id, self.end.offset)]);
        let parts = ends.filter(|(id, _)| *id >= start.segment).map(|(id, end)| Part {
            path: self.segment_path(id),
            start: start.max(Position::start_of(id)),
            end,
        });
        Reader { disk: self.disk.clone(), wanted, parts: parts.collect(), entries: Vec::new(), bytes: 0 }
    }
}

impl<D: Disk> Reader<D> {
    /// Returns the first wanted entries; none if the first one is trimmed, damaged or unreadable.
    pub fn read(mut self) -> Vec<Entry> {
        for part in std::mem::take(&mut self.parts) {
            if self.read_part(&part).is_none_or(|flow| flow.is_break()) {
                break;
            }
        }
        self.entries
    }

    /// Returns `None` at the first batch that is not intact. The scrubber reports such damage.
    fn read_part(&mut self, part: &Part) -> Option<ControlFlow<()>> {
        let file = self.disk.open(&part.path).ok()?;
        let mut at = part.start;
        let mut piece_bytes = FILE_PIECE_BYTES as u64;
        while at.offset < part.end {
            let mut piece = vec![0; piece_bytes.min(part.end - at.offset) as usize];
            file.read_at(&mut piece, at.offset).ok().filter(|bytes| *bytes == piece.len())?;

            let mut rest = &piece[..];
            while !rest.is_empty() {
                let header = Header::decode(rest, at).filter(|header| header.end().offset <= part.end)?;
                let Some((batch, later)) = rest.split_at_checked(header.batch_bytes() as usize) else {
                    // The next piece begins with this batch, and must hold all of it.
                    piece_bytes = piece_bytes.max(header.batch_bytes());
                    break;
                };
                if self.take(segment::records(&header, batch)?).is_break() {
                    return Some(ControlFlow::Break(()));
                }
                (at, rest) = (header.end(), later);
            }
        }
        Some(ControlFlow::Continue(()))
    }

    /// Takes the next wanted entries among the records of a batch. Breaks once there are enough.
    fn take(&mut self, records: Vec<Logged>) -> ControlFlow<()> {
        let Wanted { first, last, term, bytes_max } = self.wanted;
        for logged in records {
            let Logged::Record(Record::Entry(entry)) = logged else { continue };
            let index = first + self.entries.len() as u64;
            if (entry.index, entry.term) != (index, term) {
                continue;
            }

            self.bytes += Record::entry_bytes(&entry) as u64;
            if self.bytes > bytes_max && index > first {
                return ControlFlow::Break(());
            }
            self.entries.push(entry);
            if index == last {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::WalOptions;
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::types::entry::EntryKind;
    use proptest::prelude::*;

    const OPTIONS: WalOptions =
        WalOptions { segment_bytes: 128 << 10, reserve_segments: 1, memory_bytes: u64::MAX, new_tag: None };

    fn entry(index: Index, term: Term, bytes: usize) -> Entry {
        Entry { index, term, kind: EntryKind::Normal, data: vec![(index + term) as u8; bytes].into() }
    }

    fn read(wal: &Wal<SimDisk>, first: Index, last: Index, term: Term, bytes_max: u64) -> Vec<Entry> {
        wal.reader(Wanted { first, last, term, bytes_max }).read()
    }

    fn filled() -> (SimDisk, Wal<SimDisk>) {
        let disk = SimDisk::new();
        let (mut wal, _) = Wal::open(disk.clone(), "wal", OPTIONS, None).unwrap();
        (1..=40).for_each(|index| wal.append(&[Record::Entry(entry(index, 1, 10_000))]).unwrap());
        (disk, wal)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]
        #[test]
        fn every_entry_is_found_after_replacements_and_restarts(
            steps in prop::collection::vec(
                (0..12u8, 1..4u64, prop_oneof![9 => 0..30_000usize, 1 => Just(300_000)]),
                1..40,
            ),
        ) {
            let disk = SimDisk::new();
            let (mut wal, _) = Wal::open(disk.clone(), "wal", OPTIONS, None).unwrap();
            let (mut log, mut term) = (Vec::<Entry>::new(), 1);
            for (kind, count, bytes) in steps {
                if kind == 0 {
                    drop(wal);
                    wal = Wal::open(disk.clone(), "wal", OPTIONS, None).unwrap().0;
                } else if kind < 3 {
                    term += 1;
                    log.truncate(log.len().saturating_sub(count as usize + 1));
                }
                let added = Vec::from_iter((1..=count).map(|number| entry(log.len() as u64 + number, term, bytes)));
                wal.append(&Vec::from_iter(added.iter().cloned().map(Record::Entry))).unwrap();
                wal.sync().unwrap();
                log.extend(added);
            }

            for run in log.chunk_by(|one, next| one.term == next.term) {
                let last = &run[run.len() - 1];
                for (skipped, first) in run.iter().enumerate() {
                    prop_assert!(read(&wal, first.index, last.index, last.term, u64::MAX) == run[skipped..]);
                }
            }
        }
    }

    #[test]
    fn a_read_has_at_least_one_entry_and_otherwise_keeps_to_its_bytes() {
        let (_, wal) = filled();
        assert_eq!([0, 25_000].map(|bytes_max| read(&wal, 7, 40, 1, bytes_max).len()), [1, 2]);
    }

    #[test]
    fn a_read_ends_at_damage_and_finds_no_trimmed_entry() {
        let (disk, mut wal) = filled();
        let early_reader = wal.reader(Wanted { first: 1, last: 40, term: 1, bytes_max: u64::MAX });
        disk.open(&wal.segment_path(wal.head.id)).unwrap().write_at(b"x", wal.end.offset - 1_000).unwrap();
        assert_eq!(read(&wal, 1, 40, 1, u64::MAX).len(), 39);

        wal.append(&[Record::Snapshot { index: 30, term: 1 }]).unwrap();
        wal.sync().and_then(|()| wal.trim(30)).unwrap();
        assert_eq!((early_reader.read().len(), read(&wal, 1, 40, 1, u64::MAX).len()), (0, 0));
        assert_eq!(read(&wal, 30, 39, 1, u64::MAX).len(), 10);
    }
}
