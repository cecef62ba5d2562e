//! Reads whole files, and skips the sectors that the drive cannot read.
//!
//! A drive reports a bad sector with EIO, and one such sector fails a read of any length. This reader then reads each
//! sector separately, and fills the bad ones with zeros. The caller's checksums detect the zeros like any other damage.

use super::{File, SECTOR_BYTES};
use crate::limits::{FILE_PIECE_BYTES, UNREADABLE_SECTORS_MAX};
use std::io::{self, ErrorKind};
use std::ops::Range;

/// The number of EIO on Linux and macOS.
const EIO: i32 = 5;

/// The *holes* of a file: the parts that could not be read.
#[derive(Debug, Default)]
pub struct Holes {
    /// Ascending, and not adjacent.
    ranges: Vec<Range<u64>>,
    sector_count: usize,
    first_error: Option<io::Error>,
}

impl Holes {
    /// The offsets of the holes, ascending.
    pub fn ranges(&self) -> &[Range<u64>] {
        &self.ranges
    }

    /// Whether any hole overlaps `offsets`.
    pub fn overlap(&self, offsets: Range<u64>) -> bool {
        self.ranges.iter().any(|hole| hole.start < offsets.end && offsets.start < hole.end)
    }

    /// Returns the drive's error, if there is any hole.
    pub fn check_empty(self) -> io::Result<()> {
        self.first_error.map_or(Ok(()), Err)
    }

    /// Adds an unreadable sector, which must come after all sectors added so far. Fails with `error` if the file now
    /// has too many unreadable sectors.
    fn add(&mut self, sector: Range<u64>, error: io::Error) -> io::Result<()> {
        self.sector_count += 1;
        if self.sector_count > UNREADABLE_SECTORS_MAX {
            return Err(error);
        }

        self.first_error.get_or_insert(error);
        match self.ranges.last_mut() {
            Some(last) if last.end >= sector.start => last.end = last.end.max(sector.end),
            _ => self.ranges.push(sector),
        }
        Ok(())
    }
}

/// Whether the drive has failed to read a sector. Other errors, such as a lack of permission, say nothing about the
/// data.
pub fn is_unreadable(error: &io::Error) -> bool {
    // Compare the text, because `disk::context` keeps the system's error message but drops the error number.
    error.to_string().ends_with(&io::Error::from_raw_os_error(EIO).to_string())
}

/// Reads the whole file into `bytes`, replacing their content, and returns the file's holes. The caller provides the
/// buffer because reusing it avoids page faults.
///
/// # Errors
///
/// Any read error. An unreadable sector is an error only if the file has more than [`UNREADABLE_SECTORS_MAX`] of them.
pub fn read_into(file: &impl File, bytes: &mut Vec<u8>) -> io::Result<Holes> {
    let length = usize::try_from(file.len()?).map_err(|_| ErrorKind::FileTooLarge)?;
    bytes.reserve_exact(length.saturating_sub(bytes.len()));

    // Grow the buffer in pieces, since zeroing megabytes at once would keep other threads from running on this CPU.
    let mut holes = Holes::default();
    let mut at = 0;
    while at < length {
        let end = length.min(at + FILE_PIECE_BYTES);
        bytes.resize(end.max(bytes.len()), 0);
        let read_bytes = read_at(file, &mut bytes[at..end], at as u64, &mut holes)?;
        if read_bytes == 0 {
            break;
        }
        at += read_bytes;
    }

    bytes.truncate(at);
    Ok(holes)
}

/// Like [`File::read_at`], but fills unreadable sectors with zeros, and adds them to `holes`.
///
/// # Errors
///
/// As for [`read_into`].
pub fn read_at(file: &impl File, buffer: &mut [u8], offset: u64, holes: &mut Holes) -> io::Result<usize> {
    match file.read_at(buffer, offset) {
        Err(error) if is_unreadable(&error) => read_by_sector(file, buffer, offset, holes),
        read => read,
    }
}

fn read_by_sector(file: &impl File, buffer: &mut [u8], offset: u64, holes: &mut Holes) -> io::Result<usize> {
    let end = file.len()?.clamp(offset, offset + buffer.len() as u64);

    let mut start = offset;
    while start < end {
        let sector_end = end.min((start + 1).next_multiple_of(SECTOR_BYTES as u64));
        let filled_bytes = (start - offset) as usize;
        let sector = &mut buffer[filled_bytes..(sector_end - offset) as usize];

        match file.read_at(sector, start) {
            Ok(read_bytes) if read_bytes < sector.len() => return Ok(filled_bytes + read_bytes),
            Ok(_) => {}
            Err(error) if is_unreadable(&error) => {
                sector.fill(0);
                holes.add(start..sector_end, error)?;
            }
            Err(error) => return Err(error),
        }
        start = sector_end;
    }
    Ok((end - offset) as usize)
}
