//! The reader of whole files. It loses only the sectors that the drive cannot read.
//!
//! A drive reports a bad sector with EIO, and one such sector fails a read of any length. This reader then asks for
//! each sector alone, and puts zeros in place of the bad ones. Checksums find those like any other damage.

use super::{File, SECTOR_BYTES};
use crate::limits::{FILE_PIECE_BYTES, UNREADABLE_SECTORS_MAX};
use std::io::{self, ErrorKind};
use std::ops::Range;

/// The number of EIO on Linux and macOS.
const EIO: i32 = 5;

/// The parts of a file that could not be read.
#[derive(Debug, Default)]
pub struct Holes {
    /// Offsets, ascending.
    ranges: Vec<Range<u64>>,
    sectors: usize,
    first_error: Option<io::Error>,
}

impl Holes {
    /// Their offsets, ascending.
    pub fn ranges(&self) -> &[Range<u64>] {
        &self.ranges
    }

    /// Whether a hole has one of these offsets.
    pub fn overlap(&self, offsets: Range<u64>) -> bool {
        self.ranges.iter().any(|hole| hole.start < offsets.end && offsets.start < hole.end)
    }

    /// Returns the drive's error, if there is any hole.
    pub fn refuse(self) -> io::Result<()> {
        self.first_error.map_or(Ok(()), Err)
    }

    fn add(&mut self, sector: Range<u64>, error: io::Error) -> io::Result<()> {
        self.sectors += 1;
        if self.sectors > UNREADABLE_SECTORS_MAX {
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

/// Whether the drive itself has failed. Other errors, such as a lack of permission, say nothing about the data.
pub fn is_unreadable(error: &io::Error) -> bool {
    // The disk's errors have the system's text, but no longer its number.
    error.to_string().ends_with(&io::Error::from_raw_os_error(EIO).to_string())
}

/// Replaces `bytes` with those of an open file, and returns its holes. A buffer that is used again costs no page
/// faults.
///
/// - Errors: all but the drive's own; those too, if the file has more than [`UNREADABLE_SECTORS_MAX`].
pub fn read_into(file: &impl File, bytes: &mut Vec<u8>) -> io::Result<Holes> {
    let length = usize::try_from(file.len()?).map_err(|_| ErrorKind::FileTooLarge)?;
    bytes.reserve_exact(length.saturating_sub(bytes.len()));

    let mut holes = Holes::default();
    let mut at = 0;
    // In pieces, since no other thread gets the core while megabytes are filled with zeros.
    while at < length {
        let end = length.min(at + FILE_PIECE_BYTES);
        bytes.resize(end.max(bytes.len()), 0);
        match read_at(file, &mut bytes[at..end], at as u64, &mut holes)? {
            0 => break,
            read => at += read,
        }
    }
    bytes.truncate(at);
    Ok(holes)
}

/// Like [`File::read_at`], with zeros for the sectors that it adds to `holes`; errors: see [`read_into`].
pub fn read_at(file: &impl File, buffer: &mut [u8], offset: u64, holes: &mut Holes) -> io::Result<usize> {
    match file.read_at(buffer, offset) {
        Err(error) if is_unreadable(&error) => {}
        read => return read,
    }

    let end = file.len()?.clamp(offset, offset + buffer.len() as u64);
    let mut at = offset;
    while at < end {
        let sector = at..end.min((at + 1).next_multiple_of(SECTOR_BYTES as u64));
        let bytes = &mut buffer[(sector.start - offset) as usize..(sector.end - offset) as usize];
        match file.read_at(bytes, at) {
            Ok(read) if read < bytes.len() => return Ok((at - offset) as usize + read),
            Ok(_) => {}
            Err(error) if is_unreadable(&error) => {
                bytes.fill(0);
                holes.add(sector.clone(), error)?;
            }
            Err(error) => return Err(error),
        }
        at = sector.end;
    }
    Ok((end - offset) as usize)
}
