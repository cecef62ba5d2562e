//! The bytes of a segment: sector-aligned batches, each with a header that can be verified alone.
//!
//! The file may have been another segment before, so a header is valid only if it contains this segment's number and its own
//! offset. docs/reference/formats.md has the byte tables.

use super::record::{self, Logged};
use crate::disk::{SECTOR_BYTES, own};
use crate::flipped;
use crate::limits::SALVAGE_CORRECTED_BYTES_MAX;
use crate::types::{Index, Term};
use std::fmt;

/// A place in the log. Later batches have higher places.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The segment's number, from 1.
    pub segment: u64,
    /// Bytes from its beginning.
    pub offset: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.segment, self.offset)
    }
}

/// The header of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    /// The boot that wrote it.
    pub(super) boot: u64,
    /// Its place.
    pub(super) at: Position,
    /// Bytes of payload.
    pub(super) length: u32,
    /// The log's last entry after this batch.
    pub(super) last: (Index, Term),
    /// Everything before this place was durable when the batch was written.
    pub(super) durable: Position,
    /// The chain sum of the batch before it.
    pub(super) previous: u32,
    /// The chain sum: CRC-32 of `previous` and the payload.
    pub(super) chain: u32,
}

/// A batch whose header is intact.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) header: Header,
    /// `None` if the payload is damaged.
    pub(super) logged: Option<Vec<Logged>>,
}

/// Bytes of a header.
pub(super) const HEADER_BYTES: usize = 80;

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

    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[..4].copy_from_slice(&MAGIC);
        for (at, number) in [
            (8, self.boot),
            (16, self.at.segment),
            (24, self.at.offset),
            (32, u64::from(self.length)),
            (40, self.last.0),
            (48, self.last.1),
            (56, self.durable.segment),
            (64, self.durable.offset),
        ] {
            out[at..at + 8].copy_from_slice(&number.to_le_bytes());
        }
        out[72..76].copy_from_slice(&self.previous.to_le_bytes());
        out[76..80].copy_from_slice(&self.chain.to_le_bytes());
        let sum = crc32fast::hash(&out[8..]);
        out[4..8].copy_from_slice(&sum.to_le_bytes());
        out
    }

    /// Reads the header at `at`; `None` if there is no valid one for this place.
    pub(super) fn decode(bytes: &[u8], at: Position) -> Option<Self> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let short = |from: usize| Some(u32::from_le_bytes(bytes[from..from + 4].try_into().ok()?));
        let long = |from: usize| Some(u64::from_le_bytes(bytes[from..from + 8].try_into().ok()?));
        if bytes[..4] != MAGIC || short(4)? != crc32fast::hash(&bytes[8..]) {
            return None;
        }
        let header = Self {
            boot: long(8)?,
            at: Position { segment: long(16)?, offset: long(24)? },
            length: u32::try_from(long(32)?).ok()?,
            last: (long(40)?, long(48)?),
            durable: Position { segment: long(56)?, offset: long(64)? },
            previous: short(72)?,
            chain: short(76)?,
        };
        (header.at == at).then_some(header)
    }
}

/// Bytes on disk of a batch with a payload of `length` bytes.
pub(super) fn batch_bytes(length: usize) -> u64 {
    (HEADER_BYTES + length).next_multiple_of(SECTOR_BYTES) as u64
}

/// Begins a batch with space for the header, which [`finish`] writes.
pub(super) fn begin(capacity: usize) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(batch_bytes(capacity) as usize);
    buffer.resize(HEADER_BYTES, 0);
    buffer
}

/// Completes a batch: computes the sums, writes the header, and pads it to whole sectors.
///
/// - Shape: `buffer` is from [`begin`], with the payload appended. `length` and `chain` of `header` are computed.
pub(super) fn finish(buffer: &mut Vec<u8>, mut header: Header) -> Header {
    let payload = &buffer[HEADER_BYTES..];
    header.length = u32::try_from(payload.len()).expect("a batch is cut at limits::WAL_BATCH_BYTES_MAX");
    header.chain = chain(header.previous, payload);
    buffer[..HEADER_BYTES].copy_from_slice(&header.encode());
    buffer.resize(header.batch_bytes() as usize, 0);
    header
}

/// Finds every batch with an intact header in a segment's bytes, ascending, also behind damage.
pub(super) fn scan(segment: u64, bytes: &[u8]) -> Vec<Batch> {
    let mut batches = Vec::new();
    let mut offset = 0;
    while offset < bytes.len() {
        let at = Position { segment, offset: offset as u64 };
        let Some(header) = Header::decode(&bytes[offset..], at) else {
            offset += SECTOR_BYTES;
            continue;
        };
        let payload = bytes.get(offset + HEADER_BYTES..offset + HEADER_BYTES + header.length as usize);
        let payload = payload.filter(|payload| chain(header.previous, payload) == header.chain);
        batches.push(Batch { header, logged: payload.and_then(record::decode) });
        // The length in an intact header is right, so no other batch begins within this one.
        offset += header.batch_bytes() as usize;
    }
    batches
}

/// Corrects a single flipped bit in the header or the payload of each batch; returns whether there was any.
pub(super) fn correct(segment: u64, bytes: &mut [u8]) -> bool {
    let (mut offset, mut is_corrected) = (0, false);
    while let Some((head, rest)) = bytes.get_mut(offset..).and_then(<[u8]>::split_first_chunk_mut::<HEADER_BYTES>) {
        let at = Position { segment, offset: offset as u64 };
        let is_damaged =
            Header::decode(head, at).is_none() && (head[..4] == MAGIC || head[16..24] == segment.to_le_bytes());
        let flip = |bit: usize| std::array::from_fn(|n| head[n] ^ (u8::from(n == bit / 8) << (bit % 8)));
        let mut candidates = (0..8 * HEADER_BYTES).filter(|_| is_damaged).map(flip);
        if let Some(intact) = candidates.find(|it: &[u8; HEADER_BYTES]| Header::decode(it, at).is_some()) {
            (*head, is_corrected) = (intact, true);
        }
        let Some(header) = Header::decode(head, at) else {
            offset += SECTOR_BYTES;
            continue;
        };
        let payload = rest.get_mut(..header.length as usize).filter(|it| it.len() <= SALVAGE_CORRECTED_BYTES_MAX);
        if let Some(payload) = payload {
            let difference = chain(header.previous, payload) ^ header.chain;
            is_corrected |= difference != 0 && flipped::correct(payload, flipped::IEEE, difference);
        }
        offset += header.batch_bytes() as usize;
    }
    is_corrected
}

/// The file name of a segment.
pub(super) fn name(segment: u64) -> String {
    format!("{segment:016x}.wal")
}

/// The number of the segment with this file name.
pub(super) fn parse_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal").filter(|_| own::is_segment(name))?;
    u64::from_str_radix(digits, 16).ok()
}

fn chain(previous: u32, payload: &[u8]) -> u32 {
    let mut hasher = chain_after(previous);
    hasher.update(payload);
    hasher.finalize()
}

/// Begins the chain sum of a batch; its payload is to be added.
pub(super) fn chain_after(previous: u32) -> crc32fast::Hasher {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&previous.to_le_bytes());
    hasher
}
