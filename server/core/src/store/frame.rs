//! A frame: the unit in which the database is written, read and checked.
//!
//! A frame consists of a header and a payload, and takes one or more consecutive blocks of the store. Its content, the
//! *raw* bytes, is compressed if that saves enough space. docs/reference/formats.md describes the content.
//!
//! | offset | bytes | header field |
//! | --- | --- | --- |
//! | 0 | 4 | format, kind, compression, and a zero |
//! | 4 | 4 | length of the raw bytes |
//! | 8 | 4 | length of the payload |
//! | 12 | 4 | CRC-32C of the frame's [`Place`], the fields above, and the payload |

use super::Store;
use crate::limits::LZ4_RATIO_MAX;
use crate::outcome::Fatal;
use std::ops::Range;

/// Bytes of a frame's header.
pub(super) const HEADER_BYTES: usize = 16;

const COMPRESSION_AT: usize = 2;
const RAW_BYTES_AT: usize = 4;
const PAYLOAD_BYTES_AT: usize = 8;
const CRC_AT: usize = 12;

const FORMAT: u8 = 3;

// The kinds of compression.
const PLAIN: u8 = 0;
const LZ4: u8 = 1;

/// A frame is compressed only if that saves more than its raw size divided by this number.
const SAVED_FRACTION: usize = 8;

/// The content of a frame. The discriminants are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Whole records.
    Values = 0,
    /// Records without their values.
    Keys = 1,
    /// The checkpoint.
    Checkpoint = 2,
}

/// Where a frame belongs. The CRC covers this, so an intact frame in another place counts as damaged.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) generation: u64,
    /// The frame's first block.
    pub(super) block: u32,
}

/// Encodes a frame.
pub(super) fn encode(kind: Kind, place: Place, raw: &[u8]) -> Vec<u8> {
    let packed = lz4_flex::block::compress(raw);
    let is_worth_packing = packed.len() < raw.len() - raw.len() / SAVED_FRACTION;
    let (compression, payload) = if is_worth_packing { (LZ4, &packed[..]) } else { (PLAIN, raw) };

    let mut frame = Vec::with_capacity(HEADER_BYTES + payload.len());
    frame.extend_from_slice(&[FORMAT, kind as u8, compression, 0]);
    for length in [raw.len(), payload.len()] {
        frame.extend_from_slice(&u32::try_from(length).expect("a frame is far below 4 GiB").to_le_bytes());
    }
    let crc = crc(place, &frame, payload);
    frame.extend_from_slice(&crc.to_le_bytes());
    debug_assert_eq!(frame.len(), HEADER_BYTES);

    frame.extend_from_slice(payload);
    frame
}

/// The length of the frame that begins with `first_block`, as its unchecked header states it.
pub(super) fn claimed_bytes(first_block: &[u8]) -> Option<usize> {
    Some(HEADER_BYTES + u32_at(first_block, PAYLOAD_BYTES_AT)? as usize)
}

/// Whether `frame` has the right kind, place and CRC.
pub(super) fn is_intact(kind: Kind, place: Place, frame: &[u8]) -> bool {
    let Some((header, payload)) = frame.split_at_checked(HEADER_BYTES) else { return false };
    header[..2] == [FORMAT, kind as u8] && u32_at(header, CRC_AT) == Some(crc(place, &header[..CRC_AT], payload))
}

/// Returns the frame's raw bytes; `None` if it is not intact. A compressed frame is unpacked into `unpacked`.
pub(super) fn decode<'a>(kind: Kind, place: Place, frame: &'a [u8], unpacked: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    if is_intact(kind, place, frame) { unpack(frame, unpacked) } else { None }
}

/// Returns the raw bytes of an intact frame.
fn unpack<'a>(frame: &'a [u8], unpacked: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let raw_bytes = u32_at(frame, RAW_BYTES_AT)? as usize;
    let payload = &frame[HEADER_BYTES..];
    match frame[COMPRESSION_AT] {
        PLAIN => Some(payload),
        LZ4 if raw_bytes <= raw_bytes_max(payload.len()) => {
            unpacked.resize(raw_bytes, 0);
            let length = lz4_flex::block::decompress_into(payload, unpacked).ok()?;
            Some(&unpacked[..length])
        }
        _ => None,
    }
}

/// The memory in which frames are read and decoded. Reusing it saves the page faults of new memory.
#[derive(Debug, Default)]
pub struct Buffers {
    stored: Vec<u8>,
    unpacked: Vec<u8>,
}

impl Buffers {
    /// Reads a frame; false if it is missing, damaged, or of another kind.
    pub(super) fn load(
        &mut self,
        store: &impl Store,
        kind: Kind,
        generation: u64,
        blocks: Range<u32>,
    ) -> Result<bool, Fatal> {
        let place = Place { generation, block: blocks.start };
        self.stored.clear();
        Ok(store.read_into(generation, blocks, &mut self.stored)? && is_intact(kind, place, &self.stored))
    }

    /// The raw bytes of the frame that [`Buffers::load`] has just found intact.
    pub(super) fn raw(&mut self) -> Option<&[u8]> {
        unpack(&self.stored, &mut self.unpacked)
    }

    /// That frame as it is stored.
    pub(super) fn stored(&self) -> &[u8] {
        &self.stored
    }

    /// The memory that the buffers take.
    pub fn bytes(&self) -> usize {
        self.stored.capacity() + self.unpacked.capacity()
    }
}

/// Returns the kind and the length of a frame of records, if `bytes` begin with a plausible header. It checks no CRC.
pub(super) fn sniff(bytes: &[u8]) -> Option<(Kind, usize)> {
    let [FORMAT, kind_number, compression, 0] = *bytes.first_chunk()? else { return None };
    let kind = [Kind::Values, Kind::Keys].into_iter().find(|kind| *kind as u8 == kind_number)?;

    let raw_bytes = u32_at(bytes, RAW_BYTES_AT)? as usize;
    let payload_bytes = u32_at(bytes, PAYLOAD_BYTES_AT)? as usize;
    let are_lengths_plausible = match compression {
        PLAIN => raw_bytes == payload_bytes && payload_bytes > 0,
        LZ4 => payload_bytes < raw_bytes && raw_bytes <= raw_bytes_max(payload_bytes),
        _ => false,
    };
    are_lengths_plausible.then_some((kind, HEADER_BYTES + payload_bytes))
}

/// The raw bytes of a frame that [`sniff`] has found, as far as they can be unpacked.
pub(super) fn unpack_unchecked(frame: &[u8]) -> Vec<u8> {
    let payload = &frame[HEADER_BYTES..];
    if frame[COMPRESSION_AT] != LZ4 {
        return payload.to_vec();
    }
    unpack_partly(payload, u32_at(frame, RAW_BYTES_AT).unwrap_or(0) as usize)
}

/// Decompresses a damaged payload up to the first error. The rest of the `raw_bytes` is zeros.
pub(crate) fn unpack_partly(payload: &[u8], raw_bytes: usize) -> Vec<u8> {
    let mut raw = vec![0; raw_bytes.min(raw_bytes_max(payload.len()))];
    let _ = lz4_flex::block::decompress_into(payload, &mut raw);
    raw
}

/// The largest size to which a payload can decompress. It limits the allocation if a header's length is damaged.
fn raw_bytes_max(payload_bytes: usize) -> usize {
    payload_bytes.saturating_mul(LZ4_RATIO_MAX)
}

fn crc(place: Place, header: &[u8], payload: &[u8]) -> u32 {
    let generation = place.generation.to_le_bytes();
    let block = place.block.to_le_bytes();
    [&generation[..], &block[..], header, payload].into_iter().fold(0, crc32c::crc32c_append)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_shrink_are_compressed() {
        let noise: Vec<u8> = (0..1_000).flat_map(|n| crate::checksum::digest::mix(n).to_le_bytes()).collect();
        for (raw, is_compressed) in [(noise, false), (vec![7; 8_000], true), (Vec::new(), false)] {
            let frame = encode(Kind::Values, Place { generation: 1, block: 2 }, &raw);
            assert_eq!(frame.len() < raw.len(), is_compressed);
            assert_eq!(claimed_bytes(&frame), Some(frame.len()));
            let place = Place { generation: 1, block: 2 };
            assert_eq!(decode(Kind::Values, place, &frame, &mut vec![1; 9]), Some(&raw[..]));
        }
    }

    #[test]
    fn a_frame_that_is_changed_cut_or_misplaced_is_refused() {
        let frame = encode(Kind::Keys, Place { generation: 1, block: 2 }, &[7; 300]);
        for bit in 0..frame.len() * 8 {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_intact(Kind::Keys, Place { generation: 1, block: 2 }, &damaged), "bit {bit}");
        }
        assert!((0..frame.len()).all(|cut| !is_intact(Kind::Keys, Place { generation: 1, block: 2 }, &frame[..cut])));
        for (kind, place) in [
            (Kind::Values, Place { generation: 1, block: 2 }),
            (Kind::Keys, Place { generation: 2, block: 2 }),
            (Kind::Keys, Place { generation: 1, block: 3 }),
        ] {
            assert!(!is_intact(kind, place, &frame));
        }
    }
}
