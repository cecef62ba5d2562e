//! A frame: bytes with a CRC-32C, compressed if that pays, in one block or in consecutive ones (docs/reference/formats.md).

use crate::limits::LZ4_RATIO_MAX;

/// Bytes of a frame's header.
pub(super) const HEADER_BYTES: usize = 16;

const FORMAT: u8 = 3;
const PLAIN: u8 = 0;
const LZ4: u8 = 1;

/// Compression pays if it saves this part of the bytes (1/n).
const SAVED_FRACTION: usize = 8;

/// The content of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Whole records.
    Values,
    /// The heads of records.
    Keys,
    /// The checkpoint.
    Checkpoint,
}

/// A frame's generation and first block. The CRC covers them, so an intact frame in another place counts as damaged.
pub(super) type Place = (u64, u32);

/// Encodes a frame.
pub(super) fn encode(kind: Kind, place: Place, raw: &[u8]) -> Vec<u8> {
    let packed = lz4_flex::block::compress(raw);
    let (compression, payload) =
        if packed.len() < raw.len() - raw.len() / SAVED_FRACTION { (LZ4, &packed[..]) } else { (PLAIN, raw) };
    let mut frame = Vec::with_capacity(HEADER_BYTES + payload.len());
    frame.extend_from_slice(&[FORMAT, kind as u8, compression, 0]);
    for len in [raw.len(), payload.len()] {
        frame.extend_from_slice(&u32::try_from(len).expect("a frame is far below 4 GiB").to_le_bytes());
    }
    let crc = crc(place, &frame, payload);
    frame.extend_from_slice(&crc.to_le_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// The bytes of the frame that begins with `first_block`, unchecked.
pub(super) fn claimed_bytes(first_block: &[u8]) -> Option<usize> {
    Some(HEADER_BYTES + u32_at(first_block, 8)? as usize)
}

/// Whether `frame` has the right kind, place and CRC.
pub(super) fn is_intact(kind: Kind, place: Place, frame: &[u8]) -> bool {
    frame.split_at_checked(HEADER_BYTES).is_some_and(|(header, payload)| {
        header[..2] == [FORMAT, kind as u8] && u32_at(header, 12) == Some(crc(place, &header[..12], payload))
    })
}

/// Returns the frame's raw bytes; `None` if it is not intact.
pub(super) fn decode(kind: Kind, place: Place, mut frame: Vec<u8>) -> Option<Vec<u8>> {
    if !is_intact(kind, place, &frame) {
        return None;
    }
    let (raw_bytes, payload) = (u32_at(&frame, 4)? as usize, &frame[HEADER_BYTES..]);
    match frame[2] {
        PLAIN => {
            frame.drain(..HEADER_BYTES);
            Some(frame)
        }
        LZ4 if raw_bytes <= payload.len().saturating_mul(LZ4_RATIO_MAX) => {
            lz4_flex::block::decompress(payload, raw_bytes).ok()
        }
        _ => None,
    }
}

/// The kind and the length of a frame of records, if `bytes` begin with a header that one can have.
pub(super) fn sniff(bytes: &[u8]) -> Option<(Kind, usize)> {
    let [FORMAT, kind @ (0 | 1), compression, 0] = *bytes.first_chunk()? else { return None };
    let (raw_bytes, payload) = (u32_at(bytes, 4)? as usize, u32_at(bytes, 8)? as usize);
    let fits = match compression {
        PLAIN => raw_bytes == payload && payload > 0,
        LZ4 => payload < raw_bytes && raw_bytes <= payload.saturating_mul(LZ4_RATIO_MAX),
        _ => false,
    };
    fits.then_some((if kind == Kind::Values as u8 { Kind::Values } else { Kind::Keys }, HEADER_BYTES + payload))
}

/// The raw bytes of a frame that [`sniff`] has found, as far as they can be unpacked.
pub(super) fn unpack_unchecked(frame: &[u8]) -> Vec<u8> {
    let payload = &frame[HEADER_BYTES..];
    if frame[2] == LZ4 { unpack_partly(payload, u32_at(frame, 4).unwrap_or(0) as usize) } else { payload.to_vec() }
}

/// Decompresses up to the first error; the rest of the `raw_bytes` is zeros.
pub(crate) fn unpack_partly(payload: &[u8], raw_bytes: usize) -> Vec<u8> {
    let mut raw = vec![0; raw_bytes.min(payload.len().saturating_mul(LZ4_RATIO_MAX))];
    let _ = lz4_flex::block::decompress_into(payload, &mut raw);
    raw
}

fn crc((generation, block): Place, header: &[u8], payload: &[u8]) -> u32 {
    [&generation.to_le_bytes()[..], &block.to_le_bytes(), header, payload].into_iter().fold(0, crc32c::crc32c_append)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_shrink_are_compressed() {
        let noise: Vec<u8> = (0..1_000).flat_map(|n| crate::digest::mix(n).to_le_bytes()).collect();
        for (raw, is_compressed) in [(noise, false), (vec![7; 8_000], true), (Vec::new(), false)] {
            let frame = encode(Kind::Values, (1, 2), &raw);
            assert_eq!(frame.len() < raw.len(), is_compressed);
            assert_eq!(claimed_bytes(&frame), Some(frame.len()));
            assert_eq!(decode(Kind::Values, (1, 2), frame), Some(raw));
        }
    }

    #[test]
    fn a_frame_that_is_changed_cut_or_misplaced_is_refused() {
        let frame = encode(Kind::Keys, (1, 2), &[7; 300]);
        for bit in 0..frame.len() * 8 {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_intact(Kind::Keys, (1, 2), &damaged), "bit {bit}");
        }
        assert!((0..frame.len()).all(|cut| !is_intact(Kind::Keys, (1, 2), &frame[..cut])));
        for (kind, place) in [(Kind::Values, (1, 2)), (Kind::Keys, (2, 2)), (Kind::Keys, (1, 3))] {
            assert!(!is_intact(kind, place, &frame));
        }
    }
}
