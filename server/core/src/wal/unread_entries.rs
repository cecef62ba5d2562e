//! Lets a member open a WAL that is larger than its memory.
//!
//! Opening must check every segment, but need not keep them all. It keeps only the index, term and position of the
//! entries in older segments. The replay then reads these segments a second time, one after the other.

use super::position::Position;
use super::record::{Logged, Record};
use super::recover::PlacedEntry;
use super::scanned::{Kept, Scanned};
use super::segment;
use crate::disk::{self, Disk};
use crate::outcome::Fatal;
use crate::types::entry::Entry;
use crate::types::{Index, Term};
use bytes::Bytes;
use std::collections::VecDeque;

/// Drops the data of the entries in the oldest segments. About `memory_bytes` of newer entries stay.
///
/// A segment keeps its data unless all of it is known to be durable, since opening the WAL must copy the entries that
/// may not be.
pub(super) fn drop_old_data(segments: &mut [Scanned], memory_bytes: u64) {
    if memory_bytes == u64::MAX {
        return;
    }
    let headers = segments.iter().flat_map(Scanned::headers);
    let durable_below = headers.map(|header| header.durable.segment).max().unwrap_or_default();

    let mut kept_bytes = 0;
    for scanned in segments.iter_mut().rev().filter(|scanned| scanned.kept == Kept::All) {
        if kept_bytes < memory_bytes || scanned.id >= durable_below {
            kept_bytes += scanned.headers().map(|header| u64::from(header.length)).sum::<u64>();
            continue;
        }

        for logged in scanned.payloads_mut().flatten() {
            if let Logged::Record(Record::Entry(entry)) = logged {
                entry.data = Bytes::new();
            }
        }
        scanned.kept = Kept::WithoutData;
    }
}

/// Consecutive entries whose data is on disk only.
#[derive(Clone, Debug, Default)]
pub struct Unread {
    dir: String,
    places: VecDeque<Place>,
}

/// Where to find one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    index: Index,
    term: Term,
    /// The position of the entry's batch.
    at: Position,
}

impl Place {
    fn new(entry: &Entry, at: Position) -> Self {
        Self { index: entry.index, term: entry.term, at }
    }
}

impl Unread {
    /// Takes the entries without data from the front of `entries`.
    pub(super) fn take(dir: &str, segments: &[Scanned], entries: &mut Vec<PlacedEntry>) -> Self {
        let newest_without_data = segments.iter().rfind(|scanned| scanned.kept == Kept::WithoutData);
        let count = match newest_without_data {
            Some(scanned) => entries.partition_point(|placed| placed.at.segment <= scanned.id),
            None => 0,
        };

        let places = entries.drain(..count).map(|placed| Place::new(&placed.entry, placed.at)).collect();
        entries.shrink_to_fit();
        Self { dir: dir.to_owned(), places }
    }

    /// Whether all entries have been read or skipped.
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// The term of the entry at `index`, if that entry is still unread.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.place(index).map(|place| place.term)
    }

    /// Reads the entry at `index`, if it is among the unread entries. It stays among them.
    ///
    /// # Errors
    ///
    /// Fails if [`Unread::read_next_segment`] fails.
    pub fn read(&self, disk: &impl Disk, index: Index) -> Result<Option<Entry>, Fatal> {
        let Some(place) = self.place(index) else { return Ok(None) };
        let mut only_this = Self { dir: self.dir.clone(), places: [place].into() };
        Ok(only_this.read_next_segment(disk)?.pop())
    }

    fn place(&self, index: Index) -> Option<Place> {
        let first = self.places.front()?.index;
        let offset = usize::try_from(index.checked_sub(first)?).ok()?;
        self.places.get(offset).copied()
    }

    /// Forgets the entries up to `index`.
    pub fn skip(&mut self, index: Index) {
        let count = self.places.partition_point(|place| place.index <= index);
        self.places.drain(..count);
    }

    /// Reads the entries of the next segment. Returns an empty list once all entries have been read.
    ///
    /// # Errors
    ///
    /// [`Fatal::Io`], or [`Fatal::Corrupt`] if the segment has changed since the WAL was opened.
    pub fn read_next_segment<D: Disk>(&mut self, disk: &D) -> Result<Vec<Entry>, Fatal> {
        let Some(first) = self.places.front() else { return Ok(Vec::new()) };
        let id = first.at.segment;
        let path = disk::join(&self.dir, &segment::name(id));
        let (bytes, _) = disk::read_around_holes(disk, &path).map_err(disk::fatal("read WAL"))?;

        // The segment may also contain entries that were skipped, replaced or written twice.
        let mut entries = Vec::new();
        for batch in segment::scan(id, &bytes) {
            for logged in batch.logged.into_iter().flatten() {
                let Logged::Record(Record::Entry(entry)) = logged else { continue };
                if self.places.front() == Some(&Place::new(&entry, batch.header.at)) {
                    self.places.pop_front();
                    entries.push(entry);
                }
            }
        }

        if let Some(missing) = self.places.front()
            && missing.at.segment == id
        {
            let detail = format!("entry {} was there when the WAL was opened, and is gone", missing.index);
            return Err(segment::corrupt(missing.at, detail));
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Wal, WalOptions};
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::types::entry::EntryKind;

    fn options(memory_bytes: u64) -> WalOptions {
        WalOptions { segment_bytes: 4096, reserve_segments: 0, memory_bytes, new_tag: None }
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
                entries.extend(recovered.unread.read_next_segment(&disk).unwrap());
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
        for index in 0..=21 {
            let wanted = (1..=20).contains(&index).then(|| entry(index, 1));
            assert_eq!(recovered.entry(&disk, index).unwrap(), wanted);
        }

        recovered.unread.skip(7);
        assert_eq!(recovered.unread.read_next_segment(&disk).unwrap()[0], entry(8, 1));
    }
}
