//! The bytes of an object: pieces that are compressed, and encrypted or checksummed (docs/reference/formats.md).
//!
//! ```text
//! header   "MBAK" | format (1) | is encrypted (1) | zero (2) | unpacked length (4) | salt (20)
//! piece    length (4) | LZ4 block, encrypted with AES-GCM or followed by a CRC
//! ```
//!
//! The tag or CRC of each piece also covers the object's path, the header and the piece's position. A renamed object or
//! a misplaced piece therefore fails the check.

use super::key::Key;
use super::limits::OBJECT_BYTES_MAX;
use anyhow::{Result, anyhow, ensure};
use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use mechi_bulk::give_way;

const MAGIC: &[u8; 4] = b"MBAK";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 32;

// The offsets of the fields in the header.
const FORMAT_OFFSET: usize = 4;
const IS_ENCRYPTED_OFFSET: usize = 5;
const LENGTH_OFFSET: usize = 8;
const SALT_OFFSET: usize = 12;

/// The size of a piece before compression. It is small, so that the thread can often yield to other work.
const PIECE_BYTES: usize = 64 << 10;

/// What is wrong with an object. The text continues a sentence that begins with the object's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum OpenError {
    #[error("is truncated")]
    Truncated,
    #[error("is damaged, or of a newer version of mechi")]
    UnknownFormat,
    #[error("has a damaged header")]
    DamagedHeader,
    #[error("is damaged, or was written under another name")]
    DamagedPiece,
    #[error("cannot be unpacked")]
    BadCompression,
    #[error("has bytes behind its end")]
    TrailingBytes,
}

/// Packs `raw` for the object at `path`.
pub(super) fn seal(path: &str, raw: &[u8], key: Option<&Key>) -> Result<Vec<u8>> {
    ensure!(raw.len() <= OBJECT_BYTES_MAX, "{path} would have more than {OBJECT_BYTES_MAX} bytes");

    let mut sealed = new_header(raw.len(), key.is_some())?;
    let sealer = Sealer::new(path, &sealed, key);
    for position in 0..piece_count(raw.len()) {
        give_way();
        let start = position * PIECE_BYTES;
        let end = raw.len().min(start + PIECE_BYTES);
        let mut piece = lz4_flex::block::compress(&raw[start..end]);
        sealer.seal(position, &mut piece);

        sealed.extend_from_slice(&(piece.len() as u32).to_le_bytes());
        sealed.extend_from_slice(&piece);
    }
    Ok(sealed)
}

/// Checks and unpacks the object at `path`.
pub(super) fn open(path: &str, mut sealed: Vec<u8>, key: Option<&Key>) -> Result<Vec<u8>, OpenError> {
    let (header, mut rest) = sealed.split_at_mut_checked(HEADER_BYTES).ok_or(OpenError::Truncated)?;
    let raw_bytes = check_header(header, key.is_some())?;
    let sealer = Sealer::new(path, header, key);

    let mut raw = Vec::new();
    for position in 0..piece_count(raw_bytes) {
        give_way();
        let (length, tail) = rest.split_first_chunk_mut::<4>().ok_or(OpenError::Truncated)?;
        let length = u32::from_le_bytes(*length) as usize;
        let (piece, tail) = tail.split_at_mut_checked(length).ok_or(OpenError::Truncated)?;
        rest = tail;

        let packed = sealer.open(position, piece).ok_or(OpenError::DamagedPiece)?;
        let expected_bytes = PIECE_BYTES.min(raw_bytes - raw.len());
        match lz4_flex::block::decompress(packed, expected_bytes) {
            Ok(unpacked) if unpacked.len() == expected_bytes => raw.extend_from_slice(&unpacked),
            _ => return Err(OpenError::BadCompression),
        }
    }

    if rest.is_empty() { Ok(raw) } else { Err(OpenError::TrailingBytes) }
}

/// Makes a header with a random salt.
fn new_header(raw_bytes: usize, is_encrypted: bool) -> Result<Vec<u8>> {
    let mut header = vec![0; HEADER_BYTES];
    header[..FORMAT_OFFSET].copy_from_slice(MAGIC);
    header[FORMAT_OFFSET] = FORMAT;
    header[IS_ENCRYPTED_OFFSET] = u8::from(is_encrypted);
    header[LENGTH_OFFSET..SALT_OFFSET].copy_from_slice(&(raw_bytes as u32).to_le_bytes());
    SystemRandom::new().fill(&mut header[SALT_OFFSET..]).map_err(|_| anyhow!("the system gives no random numbers"))?;
    Ok(header)
}

/// Checks a header, and returns the unpacked length of its object.
fn check_header(header: &[u8], is_encrypted: bool) -> Result<usize, OpenError> {
    if !header.starts_with(MAGIC) || header[FORMAT_OFFSET] != FORMAT {
        return Err(OpenError::UnknownFormat);
    }

    let raw_bytes = u32::from_le_bytes(header[LENGTH_OFFSET..SALT_OFFSET].try_into().expect("four bytes")) as usize;
    if header[IS_ENCRYPTED_OFFSET] != u8::from(is_encrypted) || raw_bytes > OBJECT_BYTES_MAX {
        return Err(OpenError::DamagedHeader);
    }
    Ok(raw_bytes)
}

/// The number of pieces of an object. An empty object has one, too, so that its header is protected.
fn piece_count(raw_bytes: usize) -> usize {
    raw_bytes.div_ceil(PIECE_BYTES).max(1)
}

/// Encrypts the pieces of one object, or checksums them if there is no key.
struct Sealer {
    /// The header and the path, which the tag or the CRC of each piece covers.
    context: Vec<u8>,
    key: Option<LessSafeKey>,
}

impl Sealer {
    fn new(path: &str, header: &[u8], key: Option<&Key>) -> Self {
        Self { context: [header, path.as_bytes()].concat(), key: key.map(|key| key.derive(&header[SALT_OFFSET..])) }
    }

    fn seal(&self, position: usize, piece: &mut Vec<u8>) {
        match &self.key {
            Some(key) => key
                .seal_in_place_append_tag(nonce(position), Aad::from(&self.context), piece)
                .expect("a piece is far below the limit of GCM"),
            None => piece.extend(self.crc(position, piece)),
        }
    }

    /// Returns the compressed bytes of a piece; `None` if its tag or its CRC is wrong.
    fn open<'a>(&self, position: usize, piece: &'a mut [u8]) -> Option<&'a [u8]> {
        match &self.key {
            Some(key) => key.open_in_place(nonce(position), Aad::from(&self.context), piece).ok().map(|plain| &*plain),
            None => {
                let (packed, crc) = piece.split_last_chunk::<4>()?;
                (*crc == self.crc(position, packed)).then_some(packed)
            }
        }
    }

    fn crc(&self, position: usize, packed: &[u8]) -> [u8; 4] {
        let parts = [&self.context[..], &(position as u32).to_le_bytes(), packed];
        parts.into_iter().fold(0, crc32c::crc32c_append).to_le_bytes()
    }
}

/// The nonce of a piece is its position. It never repeats under one key, since each object has a key of its own.
fn nonce(position: usize) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..4].copy_from_slice(&(position as u32).to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
