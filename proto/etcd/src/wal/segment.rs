//! Reads the records of one segment of etcd's WAL, and distinguishes a torn write from corruption.
//!
//! A crash can interrupt only the last write, which is in the newest segment and was not acknowledged. It is safe to
//! drop that write, but dropping anything else might lose an acknowledged request. The reader therefore accepts an
//! offset as the end of the newest segment only if all of these conditions hold:
//!
//! - If a bad record begins there, it looks torn: a part of it is missing, or is a sector of zeros.
//! - The file still includes the space that etcd preallocates, so it is not a truncated copy.
//! - No later records prove that the data at this offset was fsynced.

use super::{CRC, ENTRY, Ending, HARD_STATE};
use crate::limits::SEGMENT_BYTES_MAX;
use crate::{Error, damaged};
use mechi_proto::etcdfilepb::Record;
use prost::Message;
use std::fs;
use std::path::Path;

/// etcd preallocates this many bytes for a segment, and starts a new segment when they are used up.
pub(super) const FULL_BYTES: usize = 64_000_000;

/// The size of a record's length prefix. Records are also padded to a multiple of this.
const LENGTH_BYTES: usize = 8;

/// The unit in which disks write. A crash may lose whole sectors.
const SECTOR_BYTES: usize = 512;

/// If this bit is set in the highest byte of a length prefix, the lowest three bits of that byte are the padding size.
pub(super) const HAS_PADDING: u64 = 0x80;

/// Passes the records of a segment to `on_record`. `ending` says how the newest segment must end, and is `None` for
/// older segments.
///
/// `crc` is the running CRC of all earlier segments, or `None` if this is the first segment read. It is updated to
/// include this segment.
pub(super) fn read(
    path: &Path,
    ending: Option<Ending>,
    crc: &mut Option<u32>,
    on_record: &mut dyn FnMut(Record) -> Result<(), Error>,
) -> Result<(), Error> {
    if fs::metadata(path)?.len() > SEGMENT_BYTES_MAX {
        return Err(damaged!("it has more than {SEGMENT_BYTES_MAX} bytes"));
    }
    let file = fs::read(path)?;

    let mut offset = 0;
    while let Some(frame) = Frame::at(&file, offset) {
        match frame.decode_record(&file) {
            Some(record) if advance_crc(crc, &record) => {
                on_record(record).map_err(|error| damaged!("the record at byte {offset}: {error}"))?;
            }
            _ if ending.is_some() && frame.is_torn(&file) => break,
            _ => return Err(damaged!("the record at byte {offset} is damaged")),
        }
        offset = frame.next;
    }

    match ending {
        Some(ending) => check_end(path, &file, offset, ending),
        // The CRC at the start of the next segment shows whether this one is complete.
        None => Ok(()),
    }
}

/// Checks that no acknowledged record can have followed `offset`, where the newest segment's intact records end.
fn check_end(path: &Path, file: &[u8], offset: usize, ending: Ending) -> Result<(), Error> {
    if offset >= FULL_BYTES && offset >= file.len() {
        return Err(damaged!("it is full, so the segment after it is missing"));
    }
    if ending == Ending::AnyRecord && offset == file.len() {
        return Ok(());
    }

    // A preallocated file is long enough to contain the whole torn record, or the zero length prefix that marks the
    // end.
    let needed_bytes = match Frame::at(file, offset) {
        Some(torn) => torn.end,
        None => offset + LENGTH_BYTES,
    };
    // When etcd repairs a torn record, it shortens the segment and keeps a copy under this name.
    let repair_copy = path.with_extension("wal.broken");
    if file.len() < needed_bytes.min(FULL_BYTES) && !repair_copy.try_exists()? {
        return Err(damaged!("it is truncated: it has {} bytes, and etcd makes it {FULL_BYTES} long", file.len()));
    }

    if has_later_fsync(file, offset) {
        return Err(damaged!("the record at byte {offset} is damaged, and later writes follow it"));
    }
    Ok(())
}

/// Whether later records prove that the data at `offset` was fsynced. etcd writes entries and then its hard state, and
/// fsyncs both before it writes more. So if we find an entry, then a hard state, and then another entry, an fsync must
/// have completed.
fn has_later_fsync(file: &[u8], mut offset: usize) -> bool {
    let zero_sectors = file.rchunks_exact(SECTOR_BYTES).take_while(|sector| *sector == [0; SECTOR_BYTES]).count();
    let written = file.len() - zero_sectors * SECTOR_BYTES;

    let mut missing_types = [ENTRY, HARD_STATE, ENTRY].as_slice();
    while let Some((wanted_type, later_types)) = missing_types.split_first() {
        if offset >= written {
            return false;
        }

        if let Some(frame) = Frame::at(file, offset)
            && let Some(record) = frame.decode_record(file)
        {
            if record.r#type == *wanted_type {
                missing_types = later_types;
            }
            offset = frame.next;
        } else {
            // No valid record starts here. Records are aligned to 8 bytes, so try the next aligned offset.
            offset += LENGTH_BYTES;
        }
    }
    true
}

/// Adds a record to the running `crc`. Returns whether the result matches the CRC stored in the record.
fn advance_crc(crc: &mut Option<u32>, record: &Record) -> bool {
    let computed = match (record.r#type, *crc) {
        // We have not read any earlier segments, so we have to trust the initial CRC.
        (CRC, None) => record.crc,
        (CRC, Some(so_far)) => so_far,
        (_, so_far) => crc32c::crc32c_append(so_far.unwrap_or(0), &record.data),
    };

    *crc = Some(computed);
    computed == record.crc
}

/// The position of a record in the file, according to its length prefix. It may extend past the end of the file.
struct Frame {
    start: usize,
    end: usize,
    /// Where the next length is, after the padding.
    next: usize,
}

impl Frame {
    /// Reads the length at `offset`; `None` if it is zero or the file ends.
    fn at(file: &[u8], offset: usize) -> Option<Self> {
        let field = u64::from_le_bytes(*file.get(offset..)?.first_chunk()?);
        if field == 0 {
            return None;
        }

        // The lower seven bytes are the record's length.
        let record_bytes = usize::try_from(field & (u64::MAX >> 8)).unwrap_or(usize::MAX);
        let highest_byte = field >> 56;
        let padding_bytes = if highest_byte & HAS_PADDING != 0 { highest_byte & 7 } else { 0 };

        let start = offset + LENGTH_BYTES;
        let end = start.saturating_add(record_bytes);
        Some(Self { start, end, next: end.saturating_add(padding_bytes as usize) })
    }

    fn decode_record(&self, file: &[u8]) -> Option<Record> {
        Record::decode(file.get(self.start..self.end)?).ok()
    }

    /// Whether a bad record looks like a torn write: the file ends inside it, or all of its bytes in some sector are
    /// zero.
    fn is_torn(&self, file: &[u8]) -> bool {
        let mut part_start = self.start;
        while part_start < self.end {
            let part_end = (part_start + 1).next_multiple_of(SECTOR_BYTES).min(self.end);
            if file.get(part_start..part_end).is_none_or(|part| part.iter().all(|byte| *byte == 0)) {
                return true;
            }
            part_start = part_end;
        }
        false
    }
}
