//! The file `vouched` beside the segments, which records how far the WAL is durable.
//!
//! Each batch header also records the durable position. But damage to the end of the newest segment can destroy both a
//! synced batch and the later header that vouches for it, and the damage then looks like a torn tail. So after each
//! sync of the WAL, the position is also written to this file. The file has two slots, which are written in turn.
//!
//! No write waits for a sync of this file. After a power cut it may contain an older position, but never one that is
//! too high.

use super::position::Position;
use crate::disk::{self, Disk, File};
use crate::outcome::Fatal;
use std::io::{self, ErrorKind};

/// The file's name.
pub const NAME: &str = "vouched";

/// The distance between the slots. They are in different pages, so that one damaged page cannot destroy both.
const SLOT_BYTES: u64 = 4096;

const SLOTS: u64 = 2;

/// Bytes of a slot's content: magic, CRC and position. The rest of the slot is zeros.
const CONTENT_BYTES: usize = 24;

const MAGIC: [u8; 4] = *b"MWV1";

/// The open file.
pub(super) struct VouchedFile<F> {
    /// `None` if the disk had no space for the file. Then only the WAL's headers record the position.
    file: Option<F>,
    next_slot: u64,
    /// The position that this process has written last.
    recorded: Position,
}

impl<F: File> VouchedFile<F> {
    /// Opens or creates the file. Its name is durable after the next sync of the directory.
    pub(super) fn open<D: Disk<File = F>>(disk: &D, dir: &str) -> Result<Self, Fatal> {
        let file = match open_or_create(disk, &disk::join(dir, NAME)) {
            Ok(file) => file,
            Err(error) if disk::is_full(&error) => {
                return Ok(Self { file: None, next_slot: 0, recorded: Position::default() });
            }
            Err(error) => return Err(disk::fatal("open the WAL's file `vouched`")(error)),
        };

        // The next write goes to a slot without a position, or else to the one with the lower position.
        let next_slot = (0..SLOTS).min_by_key(|slot| read_slot(&file, *slot).position()).unwrap_or_default();
        Ok(Self { file: Some(file), next_slot, recorded: Position::default() })
    }

    /// Records that everything before `durable` is durable, which must be true already.
    pub(super) fn record(&mut self, durable: Position) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        if durable <= self.recorded {
            return Ok(());
        }

        file.write_at(&encode(durable), self.next_slot * SLOT_BYTES)?;
        self.next_slot = (self.next_slot + 1) % SLOTS;
        self.recorded = durable;
        Ok(())
    }

    /// Makes the recorded position durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), F::sync)
    }

    /// The position that this process has recorded last; `None` if there is no file.
    pub(super) fn last_recorded(&self) -> Option<Position> {
        self.file.is_some().then_some(self.recorded)
    }

    /// Replaces the file by one with `durable` in both slots.
    pub(super) fn rewrite<D: Disk<File = F>>(&mut self, disk: &D, dir: &str, durable: Position) -> io::Result<()> {
        let mut slot = encode(durable).to_vec();
        slot.resize(SLOT_BYTES as usize, 0);

        let path = disk::join(dir, NAME);
        disk::write_atomic(disk, &path, &slot.repeat(SLOTS as usize))?;
        *self = Self { file: Some(disk.open(&path)?), next_slot: 0, recorded: durable };
        Ok(())
    }
}

fn open_or_create<D: Disk>(disk: &D, path: &str) -> io::Result<D::File> {
    let file = match disk.open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => disk.create(path)?,
        opened => opened?,
    };
    file.allocate(SLOTS * SLOT_BYTES)?;
    Ok(file)
}

/// Checks that each slot is intact or blank, and that one has the `wanted` position or a later one.
pub(super) fn check<D: Disk>(disk: &D, dir: &str, wanted: Position) -> Result<(), Fatal> {
    let corrupt = |offset, detail| Fatal::Corrupt { what: "WAL", file: NAME.into(), offset, detail };

    let mut bytes = [0; (SLOTS * SLOT_BYTES) as usize];
    let read_result = disk.open(&disk::join(dir, NAME)).and_then(|file| file.read_at(&mut bytes, 0));
    let length = read_result.map_err(disk::fatal("read the WAL's file `vouched`"))?;
    if length < bytes.len() {
        return Err(corrupt(
            length as u64,
            format!("wanted a file of {} bytes, found one that ends here", bytes.len()),
        ));
    }

    let mut highest = Position::default();
    for (number, slot) in (0..).zip(bytes.as_chunks::<{ SLOT_BYTES as usize }>().0) {
        let position = slot.first_chunk().and_then(decode);
        let padding = if position.is_some() { &slot[CONTENT_BYTES..] } else { slot };
        if padding.iter().any(|byte| *byte != 0) {
            return Err(corrupt(number * SLOT_BYTES, "wanted an intact slot, found other bytes".into()));
        }
        highest = highest.max(position.unwrap_or_default());
    }

    if highest < wanted {
        return Err(corrupt(0, format!("wanted the place {wanted}, found {highest}")));
    }
    Ok(())
}

/// The highest position in the file, or the beginning of the WAL if there is no intact slot.
pub(super) fn read<D: Disk>(disk: &D, dir: &str) -> io::Result<Position> {
    let file = match disk.open(&disk::join(dir, NAME)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Position::default()),
        opened => opened?,
    };
    let positions = (0..SLOTS).filter_map(|slot| read_slot(&file, slot).position());
    Ok(positions.max().unwrap_or_default())
}

/// Whether the file may have lost its newest position: it is missing or blank, or one of its slots is damaged.
///
/// Once the file has been synced, a crash cannot cause any of these: it leaves each slot with its old or new content.
pub(super) fn may_understate<D: Disk>(disk: &D, dir: &str) -> io::Result<bool> {
    let file = match disk.open(&disk::join(dir, NAME)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        opened => opened?,
    };

    let mut has_position = false;
    for slot in 0..SLOTS {
        match read_slot(&file, slot) {
            Slot::Intact(_) => has_position = true,
            Slot::Blank => {}
            Slot::Damaged => return Ok(true),
        }
    }
    Ok(!has_position)
}

/// The content of one slot.
#[derive(Clone, Copy)]
enum Slot {
    Intact(Position),
    /// The slot contains only zeros, as before its first write.
    Blank,
    /// The slot is unreadable, truncated or invalid.
    Damaged,
}

impl Slot {
    fn position(self) -> Option<Position> {
        match self {
            Self::Intact(position) => Some(position),
            Self::Blank | Self::Damaged => None,
        }
    }
}

fn read_slot(file: &impl File, slot: u64) -> Slot {
    let mut bytes = [0; CONTENT_BYTES];
    let is_read = file.read_at(&mut bytes, slot * SLOT_BYTES).is_ok_and(|length| length == CONTENT_BYTES);
    if !is_read {
        return Slot::Damaged;
    }

    match decode(&bytes) {
        Some(position) => Slot::Intact(position),
        None if bytes == [0; CONTENT_BYTES] => Slot::Blank,
        None => Slot::Damaged,
    }
}

fn encode(durable: Position) -> [u8; CONTENT_BYTES] {
    let mut out = [0; CONTENT_BYTES];
    out[..4].copy_from_slice(&MAGIC);
    out[8..16].copy_from_slice(&durable.segment.to_le_bytes());
    out[16..24].copy_from_slice(&durable.offset.to_le_bytes());

    let crc = crc32fast::hash(&out[8..]);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    out
}

fn decode(bytes: &[u8; CONTENT_BYTES]) -> Option<Position> {
    let crc = u32::from_le_bytes(bytes[4..8].try_into().ok()?);
    if bytes[..4] != MAGIC || crc != crc32fast::hash(&bytes[8..]) {
        return None;
    }

    let segment = u64::from_le_bytes(bytes[8..16].try_into().ok()?);
    let offset = u64::from_le_bytes(bytes[16..24].try_into().ok()?);
    Some(Position { segment, offset })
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
        let mut vouch = VouchedFile::open(&disk, "wal").expect("opened");
        for offset in [512, 1024, 1024, 1536] {
            vouch.record(at(1, offset)).expect("said");
        }
        assert_eq!(read(&disk, "wal").expect("read"), at(1, 1536));
        // Only durable bytes can be damaged later.
        vouch.sync().expect("synced");
        // The newest slot is damaged. The other one is left, and is not the first to be overwritten.
        disk.damage("wal/vouched", 10, &[0xff]);
        assert_eq!(read(&disk, "wal").expect("read"), at(1, 1024));
        let mut vouch = VouchedFile::open(&disk, "wal").expect("opened");
        vouch.record(at(2, 512)).expect("said");
        assert_eq!(read(&disk, "wal").expect("read"), at(2, 512));
        disk.damage("wal/vouched", 10, &[0xff]);
        assert_eq!(read(&disk, "wal").expect("read"), at(1, 1024));
        disk.damage("wal/vouched", 4096, &[0xff]);
        assert_eq!(read(&disk, "wal").expect("read"), Position::default());
    }
}
