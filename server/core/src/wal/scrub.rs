//! Checks the files of an open WAL, and takes a damaged segment out of it.
//!
//! A segment is never repaired in place. The WAL goes on in a new one, which gets the hard state and a copy of the entries that
//! are not committed yet. A snapshot stands for all other entries, and then the older segments are trimmed. No step removes
//! anything before its replacement is durable.

use super::record::Record;
use super::recover::corrupt;
use super::segment::{self, HEADER_BYTES, Header, Position};
use super::{Error, Wal, vouch};
use crate::disk::{self, Disk, File, SECTOR_BYTES};
use crate::entry::Entry;
use crate::limits::FILE_PIECE_BYTES;
use crate::outcome::Fatal;
use crate::types::Index;
use std::io;

/// Checks one segment piece by piece. Its batches never change while it is part of the WAL, so writes may go on meanwhile.
#[derive(Clone, Debug)]
pub struct SegmentCheck {
    /// The next sector.
    at: Position,
    /// The offset at which the segment's batches end.
    end: u64,
    /// The length that the file must have.
    length: u64,
    /// The batch that `at` is in, and the sum of its payload so far.
    batch: Option<(Header, crc32fast::Hasher)>,
    /// The chain sum of the batch before.
    chain: Option<u32>,
}

impl SegmentCheck {
    /// The segment's number.
    pub fn segment(&self) -> u64 {
        self.at.segment
    }

    /// The segment's file name.
    pub fn name(&self) -> String {
        segment::name(self.at.segment)
    }

    /// Bytes that are not checked yet.
    pub fn bytes_left(&self) -> u64 {
        self.end.saturating_sub(self.at.offset)
    }

    /// Checks the file's length and its next [`FILE_PIECE_BYTES`].
    ///
    /// - Errors: [`Fatal::Corrupt`], [`Fatal::Io`]. If the segment was trimmed meanwhile, that is no damage.
    pub fn step(&mut self, file: &impl File) -> Result<(), Fatal> {
        let mut piece = vec![0; self.bytes_left().min(FILE_PIECE_BYTES as u64) as usize];
        let read = file.read_at(&mut piece, self.at.offset).map_err(disk::fatal("read WAL"))?;
        let length = file.len().map_err(disk::fatal("read WAL"))?;
        if length < self.length || read < piece.len() {
            let detail = format!("wanted a file of {} bytes or more, found one that ends here", self.length);
            return Err(corrupt(Position { offset: length, ..self.at }, detail));
        }
        piece.chunks_exact(SECTOR_BYTES).try_for_each(|sector| self.sector(sector))
    }

    fn sector(&mut self, sector: &[u8]) -> Result<(), Fatal> {
        let (header, mut sum, body) = match self.batch.take() {
            Some((header, sum)) => (header, sum, sector),
            None => {
                let header = Header::decode(sector, self.at);
                let header = header.filter(|header| self.chain.is_none_or(|chain| chain == header.previous));
                let header = header
                    .ok_or_else(|| corrupt(self.at, "wanted a batch header, found none that is intact".into()))?;
                (header, segment::chain_after(header.previous), &sector[HEADER_BYTES..])
            }
        };
        self.at.offset += SECTOR_BYTES as u64;
        let payload_end = header.at.offset + HEADER_BYTES as u64 + u64::from(header.length);
        let padding_bytes = self.at.offset.saturating_sub(payload_end) as usize;
        let (payload, padding) = body.split_at(body.len() - padding_bytes);
        sum.update(payload);
        if self.at < header.end() {
            self.batch = Some((header, sum));
        } else if sum.finalize() != header.chain || padding.iter().any(|byte| *byte != 0) {
            let detail = format!("wanted {} bytes with sum {:08x}, found others", header.length, header.chain);
            return Err(corrupt(header.at, detail));
        } else {
            self.chain = Some(header.chain);
        }
        Ok(())
    }
}

impl<D: Disk> Wal<D> {
    /// Returns a check of all that is written so far, for each segment.
    pub fn checks(&self) -> Vec<SegmentCheck> {
        let older = self.older.iter().map(|segment| (segment, segment.end));
        let all = older.chain([(&self.head, self.end.offset)]);
        all.map(|(segment, end)| SegmentCheck {
            at: Position { segment: segment.id, offset: 0 },
            end,
            length: segment.length,
            batch: None,
            chain: None,
        })
        .collect()
    }

    /// Makes the WAL independent of a `damaged` segment and all before it, but for committed entries.
    ///
    /// - Returns: the index that a snapshot must reach so that [`Wal::trim`] removes those segments; `None` if the segment is
    ///   no part of the WAL any more.
    /// - Errors: as of [`Wal::append`]; after [`Error::Full`] it may be called again.
    pub fn retire(&mut self, damaged: u64) -> Result<Option<Index>, Error> {
        self.check_usable()?;
        if damaged != self.head.id && self.older.iter().all(|segment| segment.id != damaged) {
            return Ok(None);
        }
        if damaged >= self.retired_below {
            self.move_on()?;
        }
        let retired = self.older.iter().filter(|segment| segment.id <= damaged);
        Ok(retired.map(|segment| segment.last_index).max())
    }

    /// Begins a new segment with a durable copy of the entries that are not committed.
    fn move_on(&mut self) -> Result<(), Error> {
        if self.uncommitted.back().is_some_and(|entry| (entry.index, entry.term) != self.last) {
            self.uncommitted.clear();
        }
        let committed = self.uncommitted.front().map_or(self.last.0, |entry| entry.index - 1);
        let copy: Vec<_> = self.uncommitted.iter().cloned().map(Record::Entry).collect();
        self.rotate(segment::batch_bytes(copy.iter().map(Record::encoded_bytes).sum()) + segment::batch_bytes(0))?;
        if !copy.is_empty() {
            // One batch, however large: after damage, recovery would take a part of the copy for the end of the WAL.
            self.append_batch(&copy)?;
            self.head.last_index = self.last.0;
        }
        self.sync()?;
        self.say_durable()?;
        self.older.iter_mut().for_each(|segment| segment.last_index = segment.last_index.min(committed));
        self.retired_below = self.head.id;
        Ok(())
    }

    /// Keeps `entries`, which were just written, until they are committed.
    pub(super) fn keep_uncommitted<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        let committed = self.hard_state.commit.max(self.snapshot.map_or(0, |(index, _)| index));
        let kept = &mut self.uncommitted;
        for entry in entries {
            let place = kept.partition_point(|kept| kept.index < entry.index);
            if kept.get(place).is_some_and(|kept| (kept.index, kept.term) == (entry.index, entry.term)) {
                continue;
            }
            let follows = place > 0 && kept[place - 1].index + 1 == entry.index;
            kept.truncate(if follows { place } else { 0 });
            kept.push_back(entry.clone());
        }
        kept.drain(..kept.partition_point(|entry| entry.index <= committed));
    }

    /// Checks the file `vouched`.
    ///
    /// - Errors: [`Fatal::Corrupt`], [`Fatal::Io`]; the WAL stays usable.
    pub fn check_vouched(&self) -> Result<(), Fatal> {
        self.vouch.said().map_or(Ok(()), |said| vouch::check(&self.disk, &self.dir, said))
    }

    /// Replaces the file `vouched` by a new one.
    ///
    /// - Errors: the disk's; the WAL stays usable.
    pub fn rewrite_vouched(&mut self) -> io::Result<()> {
        self.vouch.rewrite(&self.disk, &self.dir, self.durable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::images::{Numbers, power_cuts};
    use crate::disk::sim::SimDisk;
    use crate::entry::HardState;
    use crate::wal::WalOptions;

    const OPTIONS: WalOptions = WalOptions { segment_bytes: 8192, reserve_segments: 1, memory_bytes: u64::MAX };
    const HARD_STATE: HardState = HardState { term: 1, vote: 7, commit: 9 };

    fn entry(index: Index) -> Entry {
        Entry { index, term: 1, data: vec![index as u8; 1_000].into(), ..Entry::default() }
    }

    /// A WAL of twelve entries in several segments; the last three are not committed.
    fn written(disk: &SimDisk) -> Wal<SimDisk> {
        let (mut wal, _) = Wal::open(disk.clone(), "wal", OPTIONS, None).unwrap();
        for index in 1..=12 {
            let hard_state = HardState { commit: index.min(HARD_STATE.commit), ..HARD_STATE };
            wal.append(&[Record::Entry(entry(index)), Record::HardState(hard_state)]).unwrap();
            wal.sync().unwrap();
        }
        wal.mark().unwrap();
        // As after the system's next writeback. Before it, a power cut leaves no trace of a newest segment that was deleted.
        wal.vouch.sync().unwrap();
        wal
    }

    fn path(check: &SegmentCheck) -> String {
        disk::join("wal", &check.name())
    }

    fn damaged(wal: &Wal<SimDisk>) -> Vec<u64> {
        let fails = |check: &SegmentCheck| {
            let file = wal.disk.open(&path(check));
            !file.is_ok_and(|file| check.clone().step(&file).is_ok())
        };
        wal.checks().into_iter().filter(fails).map(|check| check.segment()).collect()
    }

    #[test]
    fn a_flipped_bit_in_any_written_byte_fails_the_check_of_its_segment() {
        let disk = SimDisk::new();
        drop(written(&disk));
        let (wal, _) = Wal::open(disk.clone(), "wal", OPTIONS, None).unwrap();
        assert!(wal.checks().len() > 2 && damaged(&wal).is_empty());
        for check in wal.checks() {
            let bytes = disk::read(&disk, &path(&check)).unwrap();
            for offset in (0..check.bytes_left() as usize).step_by(7) {
                disk.damage(&path(&check), offset, &[bytes[offset] ^ 1]);
                assert_eq!(damaged(&wal), [check.segment()], "byte {offset}");
                disk.damage(&path(&check), offset, &[bytes[offset]]);
            }
        }
    }

    #[test]
    fn a_power_cut_during_a_repair_leaves_the_whole_log_or_a_refusal() {
        let cases = (0..written(&SimDisk::new()).checks().len()).flat_map(|place| [(place, false), (place, true)]);
        for (place, is_deleted) in cases {
            for operations in 0.. {
                let disk = SimDisk::new();
                let mut wal = written(&disk);
                let check = wal.checks().remove(place);
                match is_deleted {
                    true => disk.unlink(&path(&check)).and_then(|()| disk.sync_dir("wal")).unwrap(),
                    false => disk.damage(&path(&check), 700, b"damage"),
                }
                disk.halt_at(disk.operations() + operations);
                let mut snapshot = None;
                let mut repair = || -> Result<(), Error> {
                    assert!(wal.retire(check.segment())?.unwrap() <= HARD_STATE.commit);
                    snapshot = Some((HARD_STATE.commit, 1));
                    wal.append(&[Record::Snapshot { index: HARD_STATE.commit, term: 1 }])?;
                    wal.sync()?;
                    Ok(wal.trim(HARD_STATE.commit + 1)?)
                };
                let is_done = repair().is_ok();
                power_cuts(&disk, &mut Numbers::new(operations), 16, 2, &mut |image| match Wal::open(
                    image, "wal", OPTIONS, snapshot,
                ) {
                    Ok((_, log)) => {
                        let is_whole = log.entries.ends_with(&[entry(10), entry(11), entry(12)]);
                        assert!(is_whole, "segment {place}, deleted {is_deleted}, {operations}: {}", log.last_index);
                        assert_eq!(log.hard_state, HARD_STATE);
                    }
                    Err(error) => assert!(snapshot.is_none(), "segment {place}, {operations}: {error}"),
                });
                if is_done {
                    assert!(damaged(&wal).is_empty() && wal.retire(check.segment()).unwrap().is_none());
                    break;
                }
            }
        }
    }

    #[test]
    fn the_log_goes_on_after_its_spare_files_were_deleted_or_emptied() {
        for is_emptied in [false, true] {
            let disk = SimDisk::new();
            let mut wal = written(&disk);
            for name in disk.list("wal").unwrap().iter().filter(|name| name.ends_with(".free")) {
                disk.unlink(&disk::join("wal", name)).unwrap();
                if is_emptied {
                    disk.create(&disk::join("wal", name)).unwrap();
                }
            }
            for index in 13..=24 {
                wal.append(&[Record::Entry(entry(index))]).unwrap();
                wal.sync().unwrap();
                assert_eq!(Wal::open(disk.fork(), "wal", OPTIONS, None).unwrap().1.last_index, index);
            }
        }
    }
}
