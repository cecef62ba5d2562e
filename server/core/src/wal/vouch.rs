//! The file `vouched` beside the segments, which records how far the WAL is durable.
//!
//! The mark behind the last batch records the same. But damage to the end of the newest segment can destroy both the batch and
//! its mark, and the rest looks like a torn tail. So the place is also written to this file, in turns to two slots,
//! after each sync of the WAL. No write waits for a sync of the file itself: after a power cut it may contain an older
//! place, but never one that is too high.

use super::segment::Position;
use crate::disk::{self, Disk, File};
use crate::outcome::Fatal;
use std::io::{self, ErrorKind};

/// The file's name.
pub const NAME: &str = "vouched";

/// The distance between the slots: no page contains both.
const SLOT_BYTES: u64 = 4096;

const SLOTS: u64 = 2;

/// Bytes of a slot's content.
const SAID_BYTES: usize = 24;

const MAGIC: [u8; 4] = *b"MWV1";

/// The open file.
pub(super) struct Vouch<F> {
    /// `None` if the disk had no space for it: then only the WAL's headers record the place.
    file: Option<F>,
    slot: u64,
    said: Position,
}

impl<F: File> Vouch<F> {
    /// Opens or creates the file. Its name is durable after the next sync of the directory.
    pub(super) fn open<D: Disk<File = F>>(disk: &D, dir: &str) -> Result<Self, Fatal> {
        let path = disk::join(dir, NAME);
        let opened = match disk.open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => disk.create(&path),
            opened => opened,
        };
        let file = match opened.and_then(|file| file.allocate(SLOTS * SLOT_BYTES).map(|()| file)) {
            Ok(file) => Some(file),
            Err(error) if disk::is_full(&error) => None,
            Err(error) => return Err(disk::fatal("open the WAL's file `vouched`")(error)),
        };
        // The slot with the lower place is written next.
        let said = |slot: u64| file.as_ref().and_then(|file| read_slot(file, slot).ok()).flatten();
        let slot = (0..SLOTS).min_by_key(|slot| said(*slot)).unwrap_or_default();
        Ok(Self { file, slot, said: Position::default() })
    }

    /// Records that everything before `durable` is durable, which must be true already. Does nothing if that was recorded.
    pub(super) fn say(&mut self, durable: Position) -> io::Result<()> {
        let Some(file) = self.file.as_ref().filter(|_| self.said < durable) else { return Ok(()) };
        file.write_at(&encode(durable), self.slot * SLOT_BYTES)?;
        self.slot = (self.slot + 1) % SLOTS;
        self.said = durable;
        Ok(())
    }

    /// Makes the recorded place durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), F::sync)
    }

    /// The place that this process has recorded last; `None` if it has no file.
    pub(super) fn said(&self) -> Option<Position> {
        self.file.as_ref().map(|_| self.said)
    }

    /// Replaces the file by one with `durable` in both slots.
    pub(super) fn rewrite<D: Disk<File = F>>(&mut self, disk: &D, dir: &str, durable: Position) -> io::Result<()> {
        let mut slot = encode(durable).to_vec();
        slot.resize(SLOT_BYTES as usize, 0);
        let path = disk::join(dir, NAME);
        disk::write_atomic(disk, &path, &slot.repeat(SLOTS as usize))?;
        *self = Self { file: Some(disk.open(&path)?), slot: 0, said: durable };
        Ok(())
    }
}

/// Checks that each slot is intact or unused, and that one has `said` or a later place.
pub(super) fn check<D: Disk>(disk: &D, dir: &str, said: Position) -> Result<(), Fatal> {
    let corrupt = |offset, detail| Fatal::Corrupt { what: "WAL", file: NAME.into(), offset, detail };
    let mut bytes = [0; (SLOTS * SLOT_BYTES) as usize];
    let read = disk.open(&disk::join(dir, NAME)).and_then(|file| file.read_at(&mut bytes, 0));
    let read = read.map_err(disk::fatal("read the WAL's file `vouched`"))?;
    if read < bytes.len() {
        return Err(corrupt(read as u64, format!("wanted a file of {} bytes, found one that ends here", bytes.len())));
    }
    let mut highest = Position::default();
    for (number, slot) in (0..).zip(bytes.chunks_exact(SLOT_BYTES as usize)) {
        let place = slot.first_chunk().and_then(decode);
        let unused = if place.is_some() { &slot[SAID_BYTES..] } else { slot };
        if unused.iter().any(|byte| *byte != 0) {
            return Err(corrupt(number * SLOT_BYTES, "wanted an intact slot, found other bytes".into()));
        }
        highest = highest.max(place.unwrap_or_default());
    }
    if highest < said {
        return Err(corrupt(0, format!("wanted the place {said}, found {highest}")));
    }
    Ok(())
}

/// The highest place in the file; the beginning of the WAL if there is no intact slot.
pub(super) fn read<D: Disk>(disk: &D, dir: &str) -> io::Result<Position> {
    let file = match disk.open(&disk::join(dir, NAME)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Position::default()),
        opened => opened?,
    };
    // An unreadable slot counts as a damaged one.
    let slots = (0..SLOTS).filter_map(|slot| read_slot(&file, slot).ok().flatten());
    Ok(slots.max().unwrap_or_default())
}

/// Whether a place that the file once had may be lost: the file is gone or blank, or one of its slots is damaged.
///
/// A crash leaves each slot as it was or as it was written, so it never causes that once the file has been synced.
pub(super) fn may_understate<D: Disk>(disk: &D, dir: &str) -> io::Result<bool> {
    let file = match disk.open(&disk::join(dir, NAME)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        opened => opened?,
    };

    let mut has_place = false;
    for slot in 0..SLOTS {
        let mut bytes = [0; SAID_BYTES];
        let is_read = file.read_at(&mut bytes, slot * SLOT_BYTES).is_ok_and(|read| read == SAID_BYTES);
        let is_intact = decode(&bytes).is_some();
        if !is_read || !is_intact && bytes != [0; SAID_BYTES] {
            return Ok(true);
        }
        has_place |= is_intact;
    }
    Ok(!has_place)
}

fn read_slot(file: &impl File, slot: u64) -> io::Result<Option<Position>> {
    let mut bytes = [0; SAID_BYTES];
    let read = file.read_at(&mut bytes, slot * SLOT_BYTES)?;
    Ok((read == SAID_BYTES).then(|| decode(&bytes)).flatten())
}

fn encode(durable: Position) -> [u8; SAID_BYTES] {
    let mut out = [0; SAID_BYTES];
    out[..4].copy_from_slice(&MAGIC);
    out[8..16].copy_from_slice(&durable.segment.to_le_bytes());
    out[16..24].copy_from_slice(&durable.offset.to_le_bytes());
    let sum = crc32fast::hash(&out[8..]);
    out[4..8].copy_from_slice(&sum.to_le_bytes());
    out
}

fn decode(bytes: &[u8; SAID_BYTES]) -> Option<Position> {
    let long = |from: usize| Some(u64::from_le_bytes(bytes[from..from + 8].try_into().ok()?));
    let sum = u32::from_le_bytes(bytes[4..8].try_into().ok()?);
    let is_intact = bytes[..4] == MAGIC && sum == crc32fast::hash(&bytes[8..]);
    Some(Position { segment: long(8)?, offset: long(16)? }).filter(|_| is_intact)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;

    #[test]
    fn the_highest_intact_slot_is_used() {
        let disk = SimDisk::new();
        disk.create_dir("wal").expect("made");
        assert_eq!(read(&disk, "wal").expect("read"), Position::default());
        let at = |segment, offset| Position { segment, offset };
        let mut vouch = Vouch::open(&disk, "wal").expect("opened");
        for offset in [512, 1024, 1024, 1536] {
            vouch.say(at(1, offset)).expect("said");
        }
        assert_eq!(read(&disk, "wal").expect("read"), at(1, 1536));
        // Only durable bytes can be damaged later.
        vouch.sync().expect("synced");
        // The newest slot is damaged. The other one is left, and is not the first to be overwritten.
        disk.damage("wal/vouched", 10, &[0xff]);
        assert_eq!(read(&disk, "wal").expect("read"), at(1, 1024));
        let mut vouch = Vouch::open(&disk, "wal").expect("opened");
        vouch.say(at(2, 512)).expect("said");
        assert_eq!(read(&disk, "wal").expect("read"), at(2, 512));
        disk.damage("wal/vouched", 10, &[0xff]);
        assert_eq!(read(&disk, "wal").expect("read"), at(1, 1024));
        disk.damage("wal/vouched", 4096, &[0xff]);
        assert_eq!(read(&disk, "wal").expect("read"), Position::default());
    }
}
