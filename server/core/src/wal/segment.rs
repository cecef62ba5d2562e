//! The bytes of a segment: a sequence of batches, each a header and a payload of records.
//!
//! A batch is padded to whole sectors, so writing it never touches a sector of an earlier batch. Its header has a CRC
//! of its own, so a reader can find the batches after a damaged area by trying each sector.
//!
//! Files are reused, so a file may still contain stale batches of an earlier segment. Two rules prevent a reader from
//! accepting them. First, a header is valid only if it contains this segment's number and its own offset. Second, the
//! CRC of a payload, the *chain sum*, also covers the chain sum of the previous batch.
//!
//! docs/reference/formats.md has the byte tables.

use super::position::Position;
use super::record::{self, Logged, Record, Start};
use crate::checksum::bit_flip;
use crate::disk::{SECTOR_BYTES, own_files};
use crate::limits::SALVAGE_CORRECTED_BYTES_MAX;
use crate::outcome::Fatal;
use crate::types::{Index, Term};

/// The header of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    /// The boot counter of the process that wrote the batch.
    pub(super) boot: u64,
    /// The position of the batch.
    pub(super) at: Position,
    /// Bytes of payload.
    pub(super) length: u32,
    /// The log's last entry after this batch.
    pub(super) last: (Index, Term),
    /// Everything before this position was durable when the batch was written.
    pub(super) durable: Position,
    /// The chain sum of the batch before this one.
    pub(super) previous: u32,
    /// The chain sum: CRC-32 of `previous` and the payload.
    pub(super) chain: u32,
}

/// A batch whose header is intact.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) header: Header,
    /// The records; `None` if the payload is damaged.
    pub(super) logged: Option<Vec<Logged>>,
}

/// Bytes of a header.
pub(super) const HEADER_BYTES: usize = 80;

/// Bytes on disk of a mark, which is a batch without records.
pub(super) const MARK_BYTES: u64 = batch_bytes(0);

const MAGIC: [u8; 4] = *b"MWL1";

impl Header {
    /// Bytes of the whole batch on disk, padding included.
    pub(super) fn batch_bytes(&self) -> u64 {
        batch_bytes(self.length as usize)
    }

    /// Where the next batch begins.
    pub(super) fn end(&self) -> Position {
        Position { segment: self.at.segment, offset: self.at.offset + self.batch_bytes() }
    }

    /// The index of the log's last entry after this batch.
    pub(super) fn last_index(&self) -> Index {
        let (index, _) = self.last;
        index
    }

    fn encode(&self) -> [u8; HEADER_BYTES] {
        let (last_index, last_term) = self.last;
        let numbers_by_offset = [
            (8, self.boot),
            (16, self.at.segment),
            (24, self.at.offset),
            (32, u64::from(self.length)),
            (40, last_index),
            (48, last_term),
            (56, self.durable.segment),
            (64, self.durable.offset),
        ];

        let mut out = [0; HEADER_BYTES];
        out[..4].copy_from_slice(&MAGIC);
        for (offset, number) in numbers_by_offset {
            out[offset..offset + 8].copy_from_slice(&number.to_le_bytes());
        }
        out[72..76].copy_from_slice(&self.previous.to_le_bytes());
        out[76..80].copy_from_slice(&self.chain.to_le_bytes());

        let crc = crc32fast::hash(&out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the header that `bytes` begin with. Returns `None` unless it is intact, and was written for `at`.
    pub(super) fn decode(bytes: &[u8], at: Position) -> Option<Self> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let u32_at = |offset: usize| Some(u32::from_le_bytes(bytes[offset..offset + 4].try_into().ok()?));
        let u64_at = |offset: usize| Some(u64::from_le_bytes(bytes[offset..offset + 8].try_into().ok()?));
        if bytes[..4] != MAGIC || u32_at(4)? != crc32fast::hash(&bytes[8..]) {
            return None;
        }

        let header = Self {
            boot: u64_at(8)?,
            at: Position { segment: u64_at(16)?, offset: u64_at(24)? },
            length: u32::try_from(u64_at(32)?).ok()?,
            last: (u64_at(40)?, u64_at(48)?),
            durable: Position { segment: u64_at(56)?, offset: u64_at(64)? },
            previous: u32_at(72)?,
            chain: u32_at(76)?,
        };
        (header.at == at).then_some(header)
    }
}

/// Bytes on disk of a batch with a payload of `payload_bytes`.
pub(super) const fn batch_bytes(payload_bytes: usize) -> u64 {
    (HEADER_BYTES + payload_bytes).next_multiple_of(SECTOR_BYTES) as u64
}

/// The encoded size of `records`, in bytes.
pub(super) fn payload_bytes(records: &[Record]) -> usize {
    records.iter().map(Record::encoded_bytes).sum()
}

/// Encodes the records of a batch, leaving space in front for the header that [`finish`] writes. Only the first batch
/// of a segment has a `start`.
pub(super) fn begin(start: Option<Start>, records: &[Record]) -> Vec<u8> {
    let start_bytes = if start.is_some() { Start::ENCODED_BYTES } else { 0 };
    let length = start_bytes + payload_bytes(records);
    let mut buffer = Vec::with_capacity(batch_bytes(length) as usize);
    buffer.resize(HEADER_BYTES, 0);

    if let Some(start) = start {
        start.encode(&mut buffer);
    }
    for record in records {
        record.encode(&mut buffer);
    }
    debug_assert_eq!(buffer.len(), HEADER_BYTES + length, "records take the bytes that they announce");
    buffer
}

/// Completes the `buffer` from [`begin`]: writes the header, and pads the batch to whole sectors.
///
/// Returns `header` with its `length` and `chain` filled in.
pub(super) fn finish(buffer: &mut Vec<u8>, mut header: Header) -> Header {
    debug_assert!(header.at.offset.is_multiple_of(SECTOR_BYTES as u64), "a batch begins at a sector");

    let payload = &buffer[HEADER_BYTES..];
    header.length = u32::try_from(payload.len()).expect("a batch is cut at limits::WAL_BATCH_BYTES_MAX");
    header.chain = chain(header.previous, payload);

    buffer[..HEADER_BYTES].copy_from_slice(&header.encode());
    buffer.resize(header.batch_bytes() as usize, 0);
    header
}

/// Finds every batch with an intact header in a segment's bytes, in order, including the batches after any damage.
pub(super) fn scan(segment: u64, bytes: &[u8]) -> Vec<Batch> {
    let mut batches = Vec::new();
    let mut offset = 0;
    while offset < bytes.len() {
        let at = Position { segment, offset: offset as u64 };
        let Some(header) = Header::decode(&bytes[offset..], at) else {
            offset += SECTOR_BYTES;
            continue;
        };

        batches.push(Batch { header, logged: records(&header, &bytes[offset..]) });

        // The length in an intact header is right, so no other batch begins within this one.
        offset += header.batch_bytes() as usize;
    }
    batches
}

/// Decodes the records of the `batch` that begins with this intact `header`; `None` if its payload is damaged.
pub(super) fn records(header: &Header, batch: &[u8]) -> Option<Vec<Logged>> {
    let payload = batch.get(HEADER_BYTES..HEADER_BYTES + header.length as usize)?;
    if chain(header.previous, payload) == header.chain { record::decode(payload) } else { None }
}

/// The [`Start`] of a segment with these `batches`; `None` if its first batch is damaged.
pub(super) fn start(batches: &[Batch]) -> Option<Start> {
    let first = batches.first().filter(|first| first.header.at.offset == 0)?;
    match first.logged.as_ref()?.first() {
        Some(Logged::Start(start)) => Some(*start),
        _ => None,
    }
}

/// Corrects a single flipped bit in the header and in the payload of each batch. Returns whether it corrected any.
pub(super) fn correct(segment: u64, bytes: &mut [u8]) -> bool {
    let mut is_corrected = false;
    let mut offset = 0;
    while offset + HEADER_BYTES <= bytes.len() {
        let at = Position { segment, offset: offset as u64 };
        let (header_bytes, rest) = bytes[offset..].split_at_mut(HEADER_BYTES);

        is_corrected |= correct_header(header_bytes, at);
        let Some(header) = Header::decode(header_bytes, at) else {
            offset += SECTOR_BYTES;
            continue;
        };

        if let Some(payload) = rest.get_mut(..header.length as usize) {
            is_corrected |= correct_payload(payload, &header);
        }
        offset += header.batch_bytes() as usize;
    }
    is_corrected
}

/// Flips each bit of a damaged header in turn, until the header is intact. Returns whether that succeeded.
fn correct_header(bytes: &mut [u8], at: Position) -> bool {
    // One flipped bit cannot damage both the magic and the segment number. If both are wrong, skip the search.
    let resembles_header = bytes[..4] == MAGIC || bytes[16..24] == at.segment.to_le_bytes();
    if !resembles_header || Header::decode(bytes, at).is_some() {
        return false;
    }

    for bit in 0..8 * HEADER_BYTES {
        let mask: u8 = 1 << (bit % 8);
        bytes[bit / 8] ^= mask;
        if Header::decode(bytes, at).is_some() {
            return true;
        }
        bytes[bit / 8] ^= mask;
    }
    false
}

/// Tries to repair a damaged payload by flipping one bit. Returns whether it made a repair.
fn correct_payload(payload: &mut [u8], header: &Header) -> bool {
    if payload.len() > SALVAGE_CORRECTED_BYTES_MAX {
        return false;
    }
    let difference = chain(header.previous, payload) ^ header.chain;
    difference != 0 && bit_flip::correct(payload, difference)
}

/// The error for damage at a position in a segment.
pub(super) fn corrupt(at: Position, detail: String) -> Fatal {
    Fatal::Corrupt { what: "WAL", file: name(at.segment), offset: at.offset, detail }
}

/// The file name of a segment.
pub(super) fn name(segment: u64) -> String {
    format!("{segment:016x}.wal")
}

/// The number of the segment with this file name.
pub(super) fn parse_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal").filter(|_| own_files::is_segment(name))?;
    u64::from_str_radix(digits, 16).ok()
}

fn chain(previous: u32, payload: &[u8]) -> u32 {
    let mut hasher = chain_hasher(previous);
    hasher.update(payload);
    hasher.finalize()
}

/// Begins the chain sum of a batch. The caller adds the payload.
pub(super) fn chain_hasher(previous: u32) -> crc32fast::Hasher {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&previous.to_le_bytes());
    hasher
}
