//! Chunks: immutable, compressed files of consecutive records, named by their content.
//!
//! A file is a header and a payload. The payload is the encoded records, the *raw* bytes, compressed if that makes them
//! shorter. docs/reference/formats.md has the byte table.
//!
//! Encoding or decoding a chunk takes long enough to delay other threads. So the functions that do it call `give_way`
//! often; see [`Disk::give_way`].

use crate::disk::{self, Disk, File};
use crate::limits::{ENTRY_HEAD_BYTES_MAX, FILE_PIECE_BYTES, LZ4_RATIO_MAX};
use crate::outcome::Fatal;
use crate::store::entry::{Entry, Stamps, decode_entry, encode_entry};
use crate::store::tally::Tally;
use crate::types::Revision;
use std::borrow::Cow;

/// The suffix of a chunk's file name.
pub const SUFFIX: &str = ".chunk";

/// Bytes of one chunk's description in a manifest.
pub const DESCRIPTION_BYTES: usize = 56;

const MAGIC: &[u8; 4] = b"MCHK";

const HEADER_BYTES: usize = 32;

// The offsets of the header's fields, which follow the magic. Bytes 11 to 15 are zeros.
const CRC_AT: usize = 4;
const FORMAT_AT: usize = 8;
const COMPRESSION_AT: usize = 9;
/// Reserved for the kind of encryption. It is always [`UNENCRYPTED`].
const ENVELOPE_AT: usize = 10;
const RECORD_COUNT_AT: usize = 16;
const RAW_BYTES_AT: usize = 20;
const PAYLOAD_BYTES_AT: usize = 24;

/// The CRC covers the file from this offset on.
const CHECKED_FROM: usize = 8;

const FORMAT: u8 = 1;
/// The format of records with stamps, which readers below [`crate::feature_level::STAMPS`] refuse.
const FORMAT_STAMPS: u8 = 2;

// The kinds of compression.
const PLAIN: u8 = 0;
const LZ4: u8 = 1;

/// The only kind of envelope.
const UNENCRYPTED: u8 = 0;

/// The description of a chunk in a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The revision of its first record.
    pub first: Revision,
    /// The revision of its last record.
    pub last: Revision,
    /// The tally of its records.
    pub tally: Tally,
    /// Length of the file.
    pub file_bytes: u32,
    /// The CRC-32C of the file, excluding the magic and the CRC field.
    pub crc: u32,
}

impl Chunk {
    /// The revision from which the next chunk goes on.
    pub fn end(&self) -> Revision {
        Revision::new(self.last.main, self.last.sub.saturating_add(1))
    }

    /// The file's name.
    pub fn name(&self) -> String {
        let Revision { main, sub } = self.first;
        format!("{main:016x}-{sub:08x}-{:016x}-{:08x}{SUFFIX}", self.tally.sum, self.crc)
    }

    /// Appends the description to a manifest.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for revision in [self.first, self.last] {
            out.extend_from_slice(&revision.main.to_le_bytes());
            out.extend_from_slice(&revision.sub.to_le_bytes());
        }
        for number in [self.tally.records, self.tally.bytes, self.tally.sum] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.file_bytes.to_le_bytes());
        out.extend_from_slice(&self.crc.to_le_bytes());
    }

    /// Decodes a description.
    pub fn decode(bytes: &[u8; DESCRIPTION_BYTES]) -> Self {
        Self {
            first: Revision::new(u64_at(bytes, 0) as i64, u32_at(bytes, 8)),
            last: Revision::new(u64_at(bytes, 12) as i64, u32_at(bytes, 20)),
            tally: Tally { records: u64_at(bytes, 24), bytes: u64_at(bytes, 32), sum: u64_at(bytes, 40) },
            file_bytes: u32_at(bytes, 48),
            crc: u32_at(bytes, 52),
        }
    }
}

/// Encodes ascending records. Returns the chunk's description and its file.
///
/// # Panics
///
/// If there is no record.
pub fn encode(entries: &[Entry]) -> (Chunk, Vec<u8>) {
    encode_with(entries.to_vec(), || {})
}

/// Like [`encode`], and calls `give_way` often. It frees each record once it has copied it.
pub(super) fn encode_with(entries: Vec<Entry>, give_way: impl Fn()) -> (Chunk, Vec<u8>) {
    assert!(!entries.is_empty(), "a chunk holds at least one record");
    let first = entries[0].revision;
    let last = entries[entries.len() - 1].revision;

    // Without stamps, the chunk has the older format, which every version reads.
    let has_stamps = entries.iter().any(|entry| entry.stamp.is_known());
    let stamps = if has_stamps { Stamps::Included } else { Stamps::Omitted };

    let raw_bytes_max: usize = entries.iter().map(|entry| ENTRY_HEAD_BYTES_MAX + entry.record.wire().len()).sum();
    let mut file = Vec::with_capacity(HEADER_BYTES + raw_bytes_max);
    file.resize(HEADER_BYTES, 0);
    let mut tally = Tally::default();
    for entry in entries {
        give_way();
        tally.add(entry.summary());
        encode_entry(first, &entry, stamps, &mut file);
    }

    let raw_bytes = file.len() - HEADER_BYTES;
    let compression = compress_payload(&mut file);
    let payload_bytes = file.len() - HEADER_BYTES;

    put(&mut file, 0, MAGIC);
    file[FORMAT_AT] = if has_stamps { FORMAT_STAMPS } else { FORMAT };
    file[COMPRESSION_AT] = compression;
    file[ENVELOPE_AT] = UNENCRYPTED;
    put(&mut file, RECORD_COUNT_AT, &(tally.records as u32).to_le_bytes());
    put(&mut file, RAW_BYTES_AT, &(raw_bytes as u32).to_le_bytes());
    put(&mut file, PAYLOAD_BYTES_AT, &(payload_bytes as u64).to_le_bytes());

    let crc = crc_of(&file, &give_way);
    put(&mut file, CRC_AT, &crc.to_le_bytes());
    (Chunk { first, last, tally, file_bytes: file.len() as u32, crc }, file)
}

/// Compresses the bytes after the header, if that makes them shorter. Returns the kind of compression.
fn compress_payload(file: &mut Vec<u8>) -> u8 {
    let packed = lz4_flex::block::compress(&file[HEADER_BYTES..]);
    if packed.len() >= file.len() - HEADER_BYTES {
        return PLAIN;
    }
    file.truncate(HEADER_BYTES);
    file.extend_from_slice(&packed);
    LZ4
}

/// Checks the `file` that was read from `path`, and decodes its records.
///
/// # Errors
///
/// [`Fatal::Corrupt`] if the file or its records do not match the description `chunk`.
pub fn decode(chunk: &Chunk, file: &[u8], path: &str) -> Result<Vec<Entry>, Fatal> {
    decode_with(chunk, file, path, || {})
}

/// Like [`decode`], and calls `give_way` often.
pub fn decode_with(chunk: &Chunk, file: &[u8], path: &str, give_way: impl Fn()) -> Result<Vec<Entry>, Fatal> {
    check_length(chunk, file.len() as u64, path)?;
    check_header(chunk, file, crc_of(file, &give_way), path)?;
    let raw = unpack(file, path)?;

    let mut entries = Vec::new();
    let mut tally = Tally::default();
    let mut at = 0;
    while at < raw.len() {
        give_way();
        let Some((encoded, next)) = decode_entry(chunk.first, &raw, at, stamps(file)) else {
            return Err(corrupt(path, HEADER_BYTES, format!("no record at raw byte {at}")));
        };
        let entry = encoded.entry();
        tally.add(entry.summary());
        entries.push(entry);
        at = next;
    }

    if entries.len() != u32_at(file, RECORD_COUNT_AT) as usize || tally != chunk.tally {
        return Err(corrupt(path, HEADER_BYTES, format!("{:?} wanted, {tally:?} found", chunk.tally)));
    }
    Ok(entries)
}

/// The raw bytes of a `file` whose header has been checked.
fn unpack<'a>(file: &'a [u8], path: &str) -> Result<Cow<'a, [u8]>, Fatal> {
    let payload = &file[HEADER_BYTES..];
    if file[COMPRESSION_AT] != LZ4 {
        return Ok(Cow::Borrowed(payload));
    }

    // Decompression allocates as many bytes as the header claims, so first check that the claim is plausible.
    let raw_bytes = u32_at(file, RAW_BYTES_AT) as usize;
    if raw_bytes > payload.len().saturating_mul(LZ4_RATIO_MAX) {
        return Err(corrupt(path, RAW_BYTES_AT, format!("{} bytes do not unpack to {raw_bytes}", payload.len())));
    }
    match lz4_flex::block::decompress(payload, raw_bytes) {
        Ok(raw) => Ok(Cow::Owned(raw)),
        Err(error) => Err(corrupt(path, HEADER_BYTES, error.to_string())),
    }
}

/// Checks length, CRC and format of the `file` that was read from `path`.
///
/// # Errors
///
/// [`Fatal::Corrupt`] unless it is the file that `chunk` describes.
pub fn check(chunk: &Chunk, file: &[u8], path: &str) -> Result<(), Fatal> {
    check_length(chunk, file.len() as u64, path)?;
    check_header(chunk, file, crc_of(file, || {}), path)
}

/// Like [`check`], for the file at `path`, which it reads in small pieces.
///
/// # Errors
///
/// [`Fatal::Corrupt`] or [`Fatal::Io`].
pub fn check_file(chunk: &Chunk, disk: &impl Disk, path: &str) -> Result<(), Fatal> {
    let read_error = |error| disk::fatal(format!("read {path}"))(error);
    let file = disk.open(path).map_err(read_error)?;
    check_length(chunk, file.len().map_err(read_error)?, path)?;

    let length = chunk.file_bytes as usize;
    let mut buffer = vec![0; length.min(FILE_PIECE_BYTES)];
    let mut header = [0; HEADER_BYTES];
    let mut crc = 0;
    for at in (0..length).step_by(FILE_PIECE_BYTES) {
        let piece = &mut buffer[..FILE_PIECE_BYTES.min(length - at)];
        let read_bytes = file.read_at(piece, at as u64).map_err(read_error)?;
        if read_bytes < piece.len() {
            return Err(wrong_length(chunk, (at + read_bytes) as u64, path));
        }

        if at == 0 {
            header.copy_from_slice(&piece[..HEADER_BYTES]);
            crc = crc32c::crc32c(&piece[CHECKED_FROM..]);
        } else {
            crc = crc32c::crc32c_append(crc, piece);
        }
    }
    check_header(chunk, &header, crc, path)
}

/// Like [`check_file`], without a manifest. The CRC comes from the end of the file's name.
pub(super) fn check_named(disk: &impl Disk, path: &str) -> Result<(), Fatal> {
    let digits = path.strip_suffix(SUFFIX).and_then(|stem| stem.rsplit('-').next());
    let Some(crc) = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok()) else {
        return Err(corrupt(path, 0, "a name with a crc wanted".into()));
    };

    // `check_file` uses only the length and the CRC of a description. The expected length is unknown, so use the actual
    // length, clamped to the range that is possible for a chunk.
    let file_bytes = u32::try_from(file_length(disk, path)?).unwrap_or(u32::MAX).max(HEADER_BYTES as u32);
    let unknown = Revision::default();
    check_file(&Chunk { first: unknown, last: unknown, tally: Tally::default(), file_bytes, crc }, disk, path)
}

fn file_length(disk: &impl Disk, path: &str) -> Result<u64, Fatal> {
    disk.open(path).and_then(|file| file.len()).map_err(disk::fatal(format!("read {path}")))
}

fn check_length(chunk: &Chunk, found: u64, path: &str) -> Result<(), Fatal> {
    if found != u64::from(chunk.file_bytes) || found < HEADER_BYTES as u64 {
        return Err(wrong_length(chunk, found, path));
    }
    Ok(())
}

/// Checks the `header` of a file whose content has the CRC `found`.
fn check_header(chunk: &Chunk, header: &[u8], found: u32, path: &str) -> Result<(), Fatal> {
    // The CRC covers neither the magic nor the CRC field, so check these two directly.
    let is_prefix_intact = header.starts_with(MAGIC) && u32_at(header, CRC_AT) == chunk.crc;
    if found != chunk.crc || !is_prefix_intact {
        return Err(corrupt(path, CRC_AT, format!("crc {:08x} wanted, {found:08x} found", chunk.crc)));
    }

    let compression = header[COMPRESSION_AT];
    let envelope = header[ENVELOPE_AT];
    let is_readable = has_known_format(header) && [PLAIN, LZ4].contains(&compression) && envelope == UNENCRYPTED;
    if !is_readable {
        let detail =
            format!("format {}, compression {compression}, envelope {envelope} is not known", header[FORMAT_AT]);
        return Err(corrupt(path, FORMAT_AT, detail));
    }
    Ok(())
}

fn has_known_format(header: &[u8]) -> bool {
    [FORMAT, FORMAT_STAMPS].contains(&header[FORMAT_AT])
}

/// Whether the records in the chunk with this `header` have stamps.
fn stamps(header: &[u8]) -> Stamps {
    if header[FORMAT_AT] == FORMAT_STAMPS { Stamps::Included } else { Stamps::Omitted }
}

/// Computes the CRC of a `file` that has at least a header.
fn crc_of(file: &[u8], give_way: impl Fn()) -> u32 {
    let mut crc = 0;
    for piece in file[CHECKED_FROM..].chunks(FILE_PIECE_BYTES) {
        give_way();
        crc = crc32c::crc32c_append(crc, piece);
    }
    crc
}

fn put(file: &mut [u8], at: usize, bytes: &[u8]) {
    file[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Reads a little-endian number. The caller has checked the length of `bytes`.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// Like [`u32_at`], for eight bytes.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn wrong_length(chunk: &Chunk, found: u64, path: &str) -> Fatal {
    corrupt(path, 0, format!("{} bytes wanted, {found} found", chunk.file_bytes))
}

fn corrupt(path: &str, offset: usize, detail: String) -> Fatal {
    Fatal::Corrupt { what: "snapshot chunk", file: path.to_string(), offset: offset as u64, detail }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::types::record::Record;

    #[test]
    fn a_file_of_several_pieces_passes_only_while_it_is_unchanged() {
        let mut state = 1u64;
        let noise = std::iter::repeat_with(|| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        });
        let record = Record::from_wire(&noise.take(2 * FILE_PIECE_BYTES).collect::<Vec<_>>());
        let (chunk, bytes) = encode(&[Entry::new(Revision::new(2, 0), false, record)]);
        let passes = |bytes: &[u8]| {
            let disk = SimDisk::new();
            disk.create("chunk").unwrap().write_at(bytes, 0).unwrap();
            let passes = check_file(&chunk, &disk, "chunk").is_ok();
            assert_eq!(passes, check(&chunk, bytes, "chunk").is_ok());
            passes
        };
        assert!(bytes.len() > 2 * FILE_PIECE_BYTES && passes(&bytes));
        assert!(!passes(&bytes[..bytes.len() - 1]) && !passes(&[&bytes[..], &[0]].concat()) && !passes(&[]));
        for at in [0, 4, 8, FILE_PIECE_BYTES - 1, FILE_PIECE_BYTES, bytes.len() - 1] {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(!passes(&damaged), "byte {at}");
        }
    }
}
