//! *Carves* a chunk: takes records out of a file that may be damaged, and whose manifest may be lost.
//!
//! No manifest is needed, because the file's name contains the first revision, the records' checksum and the file's
//! CRC.

use super::chunk::{self, CHECKED_FROM, COMPRESSION_AT, HEADER_BYTES, LZ4, PAYLOAD_BYTES_AT, RAW_BYTES_AT};
use crate::checksum::bit_flip;
use crate::disk::SECTOR_BYTES;
use crate::store::entry::{Entry, decode_entries};
use crate::store::frame;
use crate::store::tally::Tally;
use crate::types::Revision;

/// What is left of a chunk.
#[derive(Default)]
pub(crate) struct CarvedChunk {
    /// The records, as far as they can be decoded. Any of them may be wrong unless the chunk is intact.
    pub(crate) entries: Vec<Entry>,
    /// Whether the file's content matches the CRC in its name, and its format is known.
    pub(crate) is_intact: bool,
}

/// The numbers in a chunk's file name.
struct Name {
    first: Revision,
    sum: u64,
    crc: u32,
}

impl Name {
    fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split(['-', '.']);
        let main = u64::from_str_radix(parts.next()?, 16).ok()?;
        let sub = u32::from_str_radix(parts.next()?, 16).ok()?;
        let sum = u64::from_str_radix(parts.next()?, 16).ok()?;
        let crc = u32::from_str_radix(parts.next()?, 16).ok()?;
        Some(Self { first: Revision::new(main as i64, sub), sum, crc })
    }
}

/// Decodes as much as possible of the chunk with this file `name`.
pub(crate) fn decode_all(name: &str, file: &[u8]) -> CarvedChunk {
    let Some(name) = Name::parse(name) else { return CarvedChunk::default() };
    let Some((header, payload)) = file.split_at_checked(HEADER_BYTES) else { return CarvedChunk::default() };

    let raw = if header[COMPRESSION_AT] == LZ4 {
        frame::unpack_partly(payload, chunk::u32_at(header, RAW_BYTES_AT) as usize)
    } else {
        payload.to_vec()
    };
    CarvedChunk {
        entries: decode_entries(name.first, &raw, chunk::stamps(header)),
        is_intact: chunk::crc_of(file, || {}) == name.crc && chunk::has_known_format(header),
    }
}

/// Corrects one flipped bit in a chunk, and returns its records if they match the checksum in the file's name.
pub(crate) fn correct_bit_flip(name: &str, mut file: Vec<u8>) -> Option<Vec<Entry>> {
    let Name { sum, crc, .. } = Name::parse(name)?;
    if file.len() < HEADER_BYTES {
        return None;
    }

    let difference = chunk::crc_of(&file, || {}) ^ crc;
    let is_corrected = bit_flip::correct(&mut file[CHECKED_FROM..], bit_flip::CASTAGNOLI, difference);
    if !is_corrected {
        return None;
    }

    let entries = decode_all(name, &file).entries;
    let mut tally = Tally::default();
    for entry in &entries {
        tally.add(entry.summary());
    }
    (tally.sum == sum).then_some(entries)
}

/// Returns the records that precede the damage in a chunk, if the damage can be located. No checksum confirms them.
pub(crate) fn records_before_damage(name: &str, file: &[u8]) -> Vec<Entry> {
    let Some(end) = damage_offset(file) else { return Vec::new() };
    let mut entries = decode_all(name, &file[..end]).entries;

    // The last record may extend into the damage, in which case decompression has padded it with zeros.
    entries.pop();
    entries
}

/// The offset of the first sector of zeros, or else the length of a file that was truncated.
fn damage_offset(file: &[u8]) -> Option<usize> {
    if let Some(sector) = file.as_chunks().0.iter().position(|sector| *sector == [0; SECTOR_BYTES]) {
        return Some(sector * SECTOR_BYTES);
    }

    let (header, payload) = file.split_at_checked(HEADER_BYTES)?;
    let is_truncated = (payload.len() as u64) < chunk::u64_at(header, PAYLOAD_BYTES_AT);
    is_truncated.then_some(file.len())
}
