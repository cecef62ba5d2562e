//! The bytes of an object: pieces that are compressed, and encrypted or checksummed (docs/reference/formats.md).
//!
//! Each piece is bound to the object's path, its header and its position, so no object or piece passes in another's
//! place.

use super::key::Key;
use super::limits::OBJECT_BYTES_MAX;
use anyhow::{Result, anyhow, ensure};
use mechi_bulk::give_way;
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::rand::{SecureRandom, SystemRandom};

const MAGIC: &[u8; 4] = b"MBAK";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 32;
const SALT_AT: usize = 12;

/// Bytes of a piece before compression; small, so that the thread gives way often.
const PIECE_BYTES: usize = 64 << 10;

/// Packs `raw` for the object at `path`.
pub(super) fn seal(path: &str, raw: &[u8], key: Option<&Key>) -> Result<Vec<u8>> {
    ensure!(raw.len() <= OBJECT_BYTES_MAX, "{path} would have more than {OBJECT_BYTES_MAX} bytes");
    let mut out = [MAGIC.as_slice(), &[FORMAT, key.is_some().into(), 0, 0], &(raw.len() as u32).to_le_bytes()].concat();
    out.resize(HEADER_BYTES, 0);
    SystemRandom::new().fill(&mut out[SALT_AT..]).map_err(|_| anyhow!("the system gives no random numbers"))?;
    let guard = Guard::new(path, &out, key);
    for number in 0..pieces(raw.len()) {
        give_way();
        let at = number * PIECE_BYTES;
        let mut piece = lz4_flex::block::compress(&raw[at..raw.len().min(at + PIECE_BYTES)]);
        guard.seal(number, &mut piece);
        out.extend_from_slice(&(piece.len() as u32).to_le_bytes());
        out.extend_from_slice(&piece);
    }
    Ok(out)
}

/// Checks and unpacks the object at `path`.
///
/// - Errors: what is wrong with it, as the end of a sentence.
pub(super) fn open(path: &str, mut bytes: Vec<u8>, key: Option<&Key>) -> Result<Vec<u8>, String> {
    let (header, mut rest) = bytes.split_at_mut_checked(HEADER_BYTES).ok_or("is truncated")?;
    if header[..4] != *MAGIC || header[4] != FORMAT {
        return Err("is damaged, or of a newer version of mechi".into());
    }
    let raw_bytes = u32::from_le_bytes(header[8..SALT_AT].try_into().expect("four bytes")) as usize;
    if header[5] != u8::from(key.is_some()) || raw_bytes > OBJECT_BYTES_MAX {
        return Err("has a damaged header".into());
    }
    let (guard, mut raw) = (Guard::new(path, header, key), Vec::new());
    for number in 0..pieces(raw_bytes) {
        give_way();
        let (length, tail) = rest.split_first_chunk_mut::<4>().ok_or("is truncated")?;
        let (piece, tail) = tail.split_at_mut_checked(u32::from_le_bytes(*length) as usize).ok_or("is truncated")?;
        let packed = guard.open(number, piece).ok_or("is damaged, or was written under another name")?;
        let wanted = PIECE_BYTES.min(raw_bytes - raw.len());
        let unpacked = lz4_flex::block::decompress(packed, wanted).ok().filter(|piece| piece.len() == wanted);
        raw.extend_from_slice(&unpacked.ok_or("cannot be unpacked")?);
        rest = tail;
    }
    if rest.is_empty() { Ok(raw) } else { Err("has bytes behind its end".into()) }
}

/// An empty object has one piece, too, which covers its header.
fn pieces(raw_bytes: usize) -> usize {
    raw_bytes.div_ceil(PIECE_BYTES).max(1)
}

/// Protects the pieces of one object.
struct Guard {
    context: Vec<u8>,
    key: Option<LessSafeKey>,
}

impl Guard {
    fn new(path: &str, header: &[u8], key: Option<&Key>) -> Self {
        Self { context: [header, path.as_bytes()].concat(), key: key.map(|key| key.derive(&header[SALT_AT..])) }
    }

    fn seal(&self, number: usize, piece: &mut Vec<u8>) {
        match &self.key {
            Some(key) => key
                .seal_in_place_append_tag(nonce(number), Aad::from(&self.context), piece)
                .expect("a piece is far below the limit of GCM"),
            None => piece.extend(self.crc(number, piece)),
        }
    }

    fn open<'a>(&self, number: usize, piece: &'a mut [u8]) -> Option<&'a [u8]> {
        match &self.key {
            Some(key) => key.open_in_place(nonce(number), Aad::from(&self.context), piece).ok().map(|plain| &*plain),
            None => {
                let (packed, crc) = piece.split_last_chunk::<4>()?;
                (*crc == self.crc(number, packed)).then_some(packed)
            }
        }
    }

    fn crc(&self, number: usize, packed: &[u8]) -> [u8; 4] {
        let parts = [&self.context[..], &(number as u32).to_le_bytes(), packed];
        parts.into_iter().fold(0, crc32c::crc32c_append).to_le_bytes()
    }
}

fn nonce(number: usize) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..4].copy_from_slice(&(number as u32).to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
