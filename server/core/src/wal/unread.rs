//! The entries of a WAL that is larger than memory: opening it checks the older segments, and each is read again when its
//! entries are applied.

use super::record::{Logged, Record};
use super::recover::{Kept, Scanned};
use super::segment::{self, Position};
use crate::disk::{self, Disk};
use crate::entry::Entry;
use crate::outcome::Fatal;
use crate::types::{Index, Term};
use bytes::Bytes;
use std::collections::VecDeque;

/// Drops the data of the oldest entries, segment by segment. About `memory_bytes` of newer ones stay.
///
/// Segments that are not known to be durable as a whole stay in memory, since opening the WAL copies them.
pub(super) fn leave(found: &mut [Scanned], memory_bytes: u64) {
    if memory_bytes == u64::MAX {
        return;
    }
    let headers = found.iter().flat_map(|scanned| &scanned.batches).map(|batch| &batch.header);
    let durable = headers.map(|header| header.durable.segment).max().unwrap_or_default();
    let mut behind = 0;
    for scanned in found.iter_mut().rev().filter(|scanned| scanned.kept == Kept::All) {
        if behind < memory_bytes || scanned.id >= durable {
            behind += scanned.batches.iter().map(|batch| u64::from(batch.header.length)).sum::<u64>();
            continue;
        }
        for logged in scanned.batches.iter_mut().filter_map(|batch| batch.logged.as_mut()).flatten() {
            if let Logged::Record(Record::Entry(entry)) = logged {
                entry.data = Bytes::new();
            }
        }
        scanned.kept = Kept::Places;
    }
}

/// Entries whose data is on disk only, without a gap.
#[derive(Clone, Debug, Default)]
pub struct Unread {
    dir: String,
    places: VecDeque<Place>,
}

#[derive(Clone, Copy, Debug)]
struct Place {
    index: Index,
    term: Term,
    /// The place of its batch.
    at: Position,
}

impl Unread {
    /// Takes those of the WAL's `entries` whose data is on disk only.
    pub(super) fn take(dir: &str, found: &[Scanned], entries: &mut Vec<(Entry, Position)>) -> Self {
        let left = found.iter().filter(|scanned| scanned.kept == Kept::Places).map(|scanned| scanned.id).max();
        // Entries are in the order in which they were written.
        let unread = entries.partition_point(|(_, at)| Some(at.segment) <= left);
        let places = entries.drain(..unread).map(|(Entry { index, term, .. }, at)| Place { index, term, at }).collect();
        entries.shrink_to_fit();
        Self { dir: dir.to_owned(), places }
    }

    /// Whether nothing is left.
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// The term of the entry at `index`, if it is among these.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        let first = self.places.front()?.index;
        let place = usize::try_from(index.checked_sub(first)?).ok()?;
        self.places.get(place).map(|place| place.term)
    }

    /// Forgets the entries up to `index`.
    pub fn skip(&mut self, index: Index) {
        let behind = self.places.partition_point(|place| place.index <= index);
        self.places.drain(..behind);
    }

    /// Reads the entries of the next segment; none if all were read.
    ///
    /// - Errors: [`Fatal::Io`]; [`Fatal::Corrupt`] if the segment has changed since the WAL was opened.
    pub fn read_some<D: Disk>(&mut self, disk: &D) -> Result<Vec<Entry>, Fatal> {
        let Some(first) = self.places.front().copied() else { return Ok(Vec::new()) };
        let path = disk::join(&self.dir, &segment::name(first.at.segment));
        let (bytes, _) = disk::read_around_holes(disk, &path).map_err(disk::fatal("read WAL"))?;
        let mut entries = Vec::new();
        for batch in segment::scan(first.at.segment, &bytes) {
            for logged in batch.logged.into_iter().flatten() {
                let Logged::Record(Record::Entry(entry)) = logged else { continue };
                let wanted =
                    |place: &Place| (place.index, place.term, place.at) == (entry.index, entry.term, batch.header.at);
                if self.places.front().is_some_and(wanted) {
                    self.places.pop_front();
                    entries.push(entry);
                }
            }
        }
        match self.places.front().filter(|place| place.at.segment == first.at.segment) {
            None => Ok(entries),
            Some(Place { index, at, .. }) => Err(Fatal::Corrupt {
                what: "WAL",
                file: segment::name(at.segment),
                offset: at.offset,
                detail: format!("entry {index} was there when the WAL was opened, and is gone"),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Wal, WalOptions};
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::entry::EntryKind;

    fn options(memory_bytes: u64) -> WalOptions {
        WalOptions { segment_bytes: 4096, reserve_segments: 0, memory_bytes }
    }

    fn entry(index: Index, term: Term) -> Entry {
        Entry { index, term, kind: EntryKind::Normal, data: vec![index as u8; 1_000].into() }
    }

    #[test]
    fn a_log_longer_than_its_memory_is_read_in_parts_and_holds_the_same() {
        let disk = SimDisk::new();
        let (mut wal, _) = Wal::open(disk.clone(), "wal", options(0), None).unwrap();
        let mut wanted = Vec::new();
        // Another leader replaces the last entries.
        for (index, term) in (1..=20).map(|index| (index, 1)).chain((15..=30).map(|index| (index, 2))) {
            wanted.truncate(index as usize - 1);
            wanted.push(entry(index, term));
            wal.append(&[Record::Entry(entry(index, term))]).unwrap();
            wal.sync().unwrap();
        }
        drop(wal);
        // Several times, since each open copies a part.
        for memory in [0, 8_000, 0, u64::MAX] {
            let (_, mut recovered) = Wal::open(disk.clone(), "wal", options(memory), None).unwrap();
            assert_eq!(recovered.unread.is_empty(), memory == u64::MAX);
            assert!(recovered.entries.iter().all(|entry| entry.data.len() == 1_000));
            assert_eq!((recovered.first_index, recovered.last_index), (1, 30));
            let (mut entries, mut parts) = (Vec::new(), 0);
            while !recovered.unread.is_empty() {
                let next = entries.len() as Index + 1;
                assert_eq!(recovered.unread.term_at(next), Some(if next < 15 { 1 } else { 2 }));
                entries.extend(recovered.unread.read_some(&disk).unwrap());
                parts += 1;
            }
            assert!(parts != 1, "a segment at a time");
            entries.extend(recovered.entries);
            assert!(entries == wanted);
        }
    }

    #[test]
    fn entries_that_are_skipped_are_not_read() {
        let disk = SimDisk::new();
        let (mut wal, _) = Wal::open(disk.clone(), "wal", options(0), None).unwrap();
        for index in 1..=20 {
            wal.append(&[Record::Entry(entry(index, 1))]).unwrap();
            wal.sync().unwrap();
        }
        drop(wal);
        let (_, mut recovered) = Wal::open(disk.clone(), "wal", options(0), None).unwrap();
        recovered.unread.skip(7);
        assert_eq!(recovered.unread.read_some(&disk).unwrap()[0], entry(8, 1));
    }
}
