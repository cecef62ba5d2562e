//! The records of one segment, and whether it ends as etcd or a crash leaves it.

use super::{CRC, ENTRY, Ending, HARD_STATE};
use crate::limits::SEGMENT_BYTES_MAX;
use crate::{Error, damaged};
use mechi_proto::etcdfilepb::Record;
use prost::Message;
use std::fs;
use std::path::Path;

/// etcd allocates so many bytes for a segment, and begins the next one as soon as its records reach them.
pub(super) const FULL_BYTES: usize = 64_000_000;

/// Bytes of the length in front of a record, and the unit to which records are padded.
const LENGTH_BYTES: usize = 8;

/// The unit in which disks write; a crash may lose whole sectors.
const SECTOR_BYTES: usize = 512;

/// The flag in a length's highest byte that says that this byte holds the size of the padding.
pub(super) const IS_FILLED: u64 = 0x80;

/// Passes the records of a segment to `take`; `sum` is the CRC over those of the segments before. Only the newest
/// has an `ending`.
pub(super) fn read(
    path: &Path,
    ending: Option<Ending>,
    sum: &mut Option<u32>,
    take: &mut dyn FnMut(Record) -> Result<(), Error>,
) -> Result<(), Error> {
    if fs::metadata(path)?.len() > SEGMENT_BYTES_MAX {
        return Err(damaged!("it has more than {SEGMENT_BYTES_MAX} bytes"));
    }
    let (file, mut at) = (fs::read(path)?, 0);
    while let Some(frame) = Frame::at(&file, at) {
        let Some(record) = frame.record(&file).filter(|record| is_right(record, sum)) else {
            // Only the last write of a process can have been interrupted, and it was not acknowledged.
            if ending.is_some() && is_torn(&file, frame.from, frame.end) {
                break;
            }
            return Err(damaged!("the record at byte {at} is damaged"));
        };
        take(record).map_err(|why| damaged!("the record at byte {at}: {why}"))?;
        at = frame.next;
    }
    // The CRC at the start of the next segment shows whether an older one is complete.
    ending.map_or(Ok(()), |ending| check_end(path, &file, at, ending))
}

/// Checks that no acknowledged record can have followed byte `at` of the newest segment.
fn check_end(path: &Path, file: &[u8], at: usize, ending: Ending) -> Result<(), Error> {
    if at >= FULL_BYTES && at >= file.len() {
        return Err(damaged!("it is full, so the segment after it is missing"));
    }
    if ending == Ending::AnyRecord && at == file.len() {
        return Ok(());
    }
    let needed = Frame::at(file, at).map_or(at + LENGTH_BYTES, |torn| torn.end);
    // When etcd repairs a torn record, it shortens the segment and keeps a copy under this name.
    if file.len() < needed.min(FULL_BYTES) && !path.with_extension("wal.broken").try_exists()? {
        return Err(damaged!("it is truncated: it has {} bytes, and etcd makes it {FULL_BYTES} long", file.len()));
    }
    if has_later_fsync(file, at) {
        return Err(damaged!("the record at byte {at} is damaged, and later writes follow it"));
    }
    Ok(())
}

/// Whether records behind byte `at` prove that it was fsynced. etcd writes entries, then its hard state, and fsyncs both before
/// it writes the next entry.
fn has_later_fsync(file: &[u8], mut at: usize) -> bool {
    let mut wanted = [ENTRY, HARD_STATE, ENTRY].as_slice();
    let zeros = file.rchunks_exact(SECTOR_BYTES).take_while(|sector| *sector == [0; SECTOR_BYTES]).count();
    while let Some((next, rest)) = wanted.split_first() {
        if at >= file.len() - zeros * SECTOR_BYTES {
            return false;
        }
        let found = Frame::at(file, at).and_then(|frame| Some((frame.record(file)?.r#type, frame.next)));
        if found.is_some_and(|(kind, _)| kind == *next) {
            wanted = rest;
        }
        at = found.map_or(at + LENGTH_BYTES, |(_, next)| next);
    }
    true
}

/// Where a record is, by the length in front of it.
struct Frame {
    from: usize,
    end: usize,
    /// Where the next length is.
    next: usize,
}

impl Frame {
    /// Reads the length at byte `at`; `None` if it is zero or the file ends.
    fn at(file: &[u8], at: usize) -> Option<Self> {
        let field = Some(u64::from_le_bytes(*file.get(at..)?.first_chunk()?)).filter(|field| *field != 0)?;
        let highest = field >> 56;
        let filled = if highest & IS_FILLED != 0 { highest & 7 } else { 0 };
        let from = at + LENGTH_BYTES;
        let end = from.saturating_add(usize::try_from(field & (u64::MAX >> 8)).unwrap_or(usize::MAX));
        Some(Self { from, end, next: end.saturating_add(filled as usize) })
    }

    fn record(&self, file: &[u8]) -> Option<Record> {
        Record::decode(file.get(self.from..self.end)?).ok()
    }
}

/// Whether a record's CRC is right, which is then the CRC so far.
fn is_right(record: &Record, sum: &mut Option<u32>) -> bool {
    let found = match (record.r#type, *sum) {
        // The segments before the first one are removed, so its CRC is taken as it is.
        (CRC, None) => record.crc,
        (CRC, Some(sum)) => sum,
        (_, sum) => crc32c::crc32c_append(sum.unwrap_or(0), &record.data),
    };
    *sum = Some(found);
    found == record.crc
}

/// Whether a damaged record was interrupted by a crash: then a part of it is missing, or a whole sector was never written.
fn is_torn(file: &[u8], from: usize, end: usize) -> bool {
    let mut at = from;
    while at < end {
        let next = (at + 1).next_multiple_of(SECTOR_BYTES).min(end);
        if file.get(at..next).is_none_or(|sector| sector.iter().all(|byte| *byte == 0)) {
            return true;
        }
        at = next;
    }
    false
}
