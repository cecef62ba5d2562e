//! Checks the files of an open WAL, and retires damaged segments.
//!
//! A member needs to read its WAL only when it starts, and by then it has no state in memory from which to repair
//! damage. So the keeper checks the segments while the member runs, with a [`SegmentCheck`] for each.
//!
//! A damaged segment is never repaired in place, but *retired*. The WAL goes on in a new segment, which gets the hard
//! state and a copy of the uncommitted entries. A new snapshot covers all other entries, and then the older segments
//! are trimmed. No step removes anything before its replacement is durable.

use super::position::Position;
use super::record::Record;
use super::recover::Segment;
use super::segment::{self, HEADER_BYTES, Header, MARK_BYTES, corrupt};
use super::{Error, Wal, vouched_file};
use crate::disk::{self, Disk, File, SECTOR_BYTES};
use crate::limits::FILE_PIECE_BYTES;
use crate::outcome::Fatal;
use crate::types::Index;
use crate::types::entry::Entry;
use std::io;

/// Checks one segment piece by piece. Written batches never change, so the WAL may go on writing meanwhile.
#[derive(Clone, Debug)]
pub struct SegmentCheck {
    /// The next sector to check.
    at: Position,
    /// The offset at which the segment's batches end.
    end: u64,
    /// The length that the file must have.
    length: u64,
    /// The batch that `at` is in the middle of.
    batch: Option<PartialBatch>,
    /// The checksum of the last complete batch, which the next batch's header must repeat.
    chain: Option<u32>,
}

/// A batch of which only the first sectors have been checked.
#[derive(Clone, Debug)]
struct PartialBatch {
    header: Header,
    /// The checksum of the payload so far.
    hasher: crc32fast::Hasher,
}

impl SegmentCheck {
    fn new(segment: &Segment, end: u64) -> Self {
        Self { at: Position::start_of(segment.id), end, length: segment.length, batch: None, chain: None }
    }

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
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] or [`Fatal::Io`]. If the segment was trimmed meanwhile, an error does not indicate damage.
    pub fn step(&mut self, file: &impl File) -> Result<(), Fatal> {
        let mut piece = vec![0; self.bytes_left().min(FILE_PIECE_BYTES as u64) as usize];
        let read_bytes = file.read_at(&mut piece, self.at.offset).map_err(disk::fatal("read WAL"))?;
        let length = file.len().map_err(disk::fatal("read WAL"))?;
        if length < self.length || read_bytes < piece.len() {
            let detail = format!("wanted a file of {} bytes or more, found one that ends here", self.length);
            return Err(corrupt(Position { offset: length, ..self.at }, detail));
        }

        for sector in piece.as_chunks::<SECTOR_BYTES>().0 {
            self.check_sector(sector)?;
        }
        Ok(())
    }

    fn check_sector(&mut self, sector: &[u8]) -> Result<(), Fatal> {
        let body = if self.batch.is_some() { sector } else { &sector[HEADER_BYTES..] };
        let PartialBatch { header, mut hasher } = match self.batch.take() {
            Some(batch) => batch,
            None => self.begin_batch(sector)?,
        };
        self.at.offset += SECTOR_BYTES as u64;

        // Only the last sector of a batch has padding.
        let payload_end = header.at.offset + HEADER_BYTES as u64 + u64::from(header.length);
        let padding_bytes = self.at.offset.saturating_sub(payload_end) as usize;
        let (payload, padding) = body.split_at(body.len() - padding_bytes);
        hasher.update(payload);
        if self.at < header.end() {
            self.batch = Some(PartialBatch { header, hasher });
            return Ok(());
        }

        if hasher.finalize() != header.chain || padding.iter().any(|byte| *byte != 0) {
            let detail = format!("wanted {} bytes with sum {:08x}, found others", header.length, header.chain);
            return Err(corrupt(header.at, detail));
        }
        self.chain = Some(header.chain);
        Ok(())
    }

    /// Checks that `sector` begins with an intact header that contains the previous batch's checksum.
    fn begin_batch(&self, sector: &[u8]) -> Result<PartialBatch, Fatal> {
        match Header::decode(sector, self.at) {
            Some(header) if self.chain.is_none_or(|chain| chain == header.previous) => {
                Ok(PartialBatch { header, hasher: segment::chain_hasher(header.previous) })
            }
            _ => Err(corrupt(self.at, "wanted a batch header, found none that is intact".into())),
        }
    }
}

impl<D: Disk> Wal<D> {
    /// Returns a check for each segment, which covers all that is written so far.
    pub fn checks(&self) -> Vec<SegmentCheck> {
        let mut checks: Vec<_> = self.older.iter().map(|segment| SegmentCheck::new(segment, segment.end)).collect();
        checks.push(SegmentCheck::new(&self.head, self.end.offset));
        checks
    }

    /// Retires a `damaged` segment and all before it. Afterwards the WAL needs them only for committed entries.
    ///
    /// Returns the index that a snapshot must reach so that [`Wal::trim`] removes those segments. Returns `None` if the
    /// segment is not part of the WAL any more.
    ///
    /// # Errors
    ///
    /// The same errors as [`Wal::append`]. After [`Error::Full`], the call may be repeated.
    pub fn retire(&mut self, damaged: u64) -> Result<Option<Index>, Error> {
        self.check_usable()?;
        if !self.has_segment(damaged) {
            return Ok(None);
        }

        if damaged >= self.retired_below {
            self.retire_all_segments()?;
        }
        assert!(damaged < self.head.id, "the head is not retired");

        let retired = self.older.iter().filter(|segment| segment.id <= damaged);
        Ok(retired.map(|segment| segment.last_index).max())
    }

    /// Begins a new segment with a durable copy of the uncommitted entries.
    fn retire_all_segments(&mut self) -> Result<(), Error> {
        // If the last uncommitted entry is not the log's last entry, a snapshot has replaced the log since.
        if self.uncommitted.back().is_some_and(|entry| (entry.index, entry.term) != self.log.last) {
            self.uncommitted.clear();
        }
        let last_committed = self.uncommitted.front().map_or(self.log.last_index(), |entry| entry.index - 1);

        let copy: Vec<_> = self.uncommitted.iter().cloned().map(Record::Entry).collect();
        self.rotate(segment::batch_bytes(segment::payload_bytes(&copy)) + MARK_BYTES)?;
        if !copy.is_empty() {
            // Write the copy as one batch, however large. If a crash left only the first of several batches, recovery
            // would skip the damaged segment and mistake the end of the partial copy for the end of the log.
            self.append_batch(&copy)?;
            self.head.last_index = self.log.last_index();
        }
        self.sync()?;
        self.vouch()?;

        // The head now has the uncommitted entries, so these no longer keep the older segments from being trimmed.
        for segment in &mut self.older {
            segment.last_index = segment.last_index.min(last_committed);
        }
        self.retired_below = self.head.id;
        Ok(())
    }

    /// Adds the newly written `entries` to `self.uncommitted`, and drops from it the entries that are now committed.
    pub(super) fn keep_uncommitted<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        let kept = &mut self.uncommitted;
        for entry in entries {
            let place = kept.partition_point(|old| old.index < entry.index);
            let is_repeated = kept.get(place).is_some_and(|old| old.index == entry.index && old.term == entry.term);
            if is_repeated {
                continue;
            }

            // The entry replaces all later entries. If it does not directly follow a kept entry, a snapshot has
            // replaced the earlier entries, too.
            let has_predecessor = place > 0 && kept[place - 1].index + 1 == entry.index;
            kept.truncate(if has_predecessor { place } else { 0 });
            kept.push_back(entry.clone());
        }

        let last_committed = self.log.hard_state.commit.max(self.log.snapshot_index());
        let committed_count = kept.partition_point(|entry| entry.index <= last_committed);
        kept.drain(..committed_count);
    }

    /// Checks the file `vouched`.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] or [`Fatal::Io`]. The WAL stays usable.
    pub fn check_vouched(&self) -> Result<(), Fatal> {
        match self.vouched_file.last_recorded() {
            Some(position) => vouched_file::check(&self.disk, &self.dir, position),
            None => Ok(()),
        }
    }

    /// Replaces the file `vouched` by a new one.
    ///
    /// # Errors
    ///
    /// Any I/O error. The WAL stays usable.
    pub fn rewrite_vouched(&mut self) -> io::Result<()> {
        self.vouched_file.rewrite(&self.disk, &self.dir, self.durable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::crash_images::{Numbers, power_cuts};
    use crate::disk::sim::SimDisk;
    use crate::types::entry::HardState;
    use crate::wal::WalOptions;

    const OPTIONS: WalOptions =
        WalOptions { segment_bytes: 8192, reserve_segments: 1, memory_bytes: u64::MAX, new_tag: None };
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
        // As after the system's next writeback. Before it, a power cut leaves no trace of a newest segment that was
        // deleted.
        wal.vouched_file.sync().unwrap();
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
