//! The manifest of a snapshot: its list of chunks, their tally, and the replicated state other than keys and values.
//!
//! The file is a header, the state as a protobuf message, a description of each chunk, and a CRC-32C of all that.
//! docs/reference/formats.md has the byte table.

use super::chunk::{Chunk, DESCRIPTION_BYTES, u32_at, u64_at};
use crate::feature_level;
use crate::outcome::Fatal;
use crate::store::tally::Tally;
use crate::types::{Index, Term};
use mechi_proto::mechipb::StateMeta;
use prost::Message;

/// The suffix of a manifest's file name.
pub const SUFFIX: &str = ".snap";

const MAGIC: &[u8; 8] = b"MECHISNP";
const FORMAT: u32 = 1;
/// The format for a feature level above 0. Versions of Mechi that predate feature levels refuse it.
const FORMAT_LEVELS: u32 = 2;
/// The format for a state whose revision is still to be raised. Version 0.4.0, which would not raise it, refuses it.
const FORMAT_BUMP: u32 = 3;

const HEADER_BYTES: usize = 72;
const CRC_BYTES: usize = 4;

// The offsets of the header's fields, which follow the magic.
const FORMAT_AT: usize = 8;
/// The feature level that a reader must have.
const LEVEL_AT: usize = 12;
/// Eight zeros, which are reserved for a tenant and an encryption envelope.
const RESERVED_AT: usize = 16;
const AUTHOR_AT: usize = 24;
/// Three numbers: records, bytes and sum.
const TALLY_AT: usize = 32;
const STATE_BYTES_AT: usize = 56;
const CHUNK_COUNT_AT: usize = 64;

/// The file name of the manifest of a snapshot with this last entry.
pub fn name(index: Index, term: Term) -> String {
    format!("{index:016x}-{term:016x}{SUFFIX}")
}

/// A snapshot at one applied index.
#[derive(Clone, Debug, PartialEq)]
pub struct Manifest {
    /// The replicated state other than keys and values, including the applied index, its term and the revision.
    pub meta: StateMeta,
    /// The tally of all records.
    pub tally: Tally,
    /// The member that made it.
    pub author: u64,
    /// The chunks, in revision order.
    pub chunks: Vec<Chunk>,
}

impl Manifest {
    /// The index of the last entry in the snapshot.
    pub fn index(&self) -> Index {
        self.meta.applied_index
    }

    /// The term of the last entry in the snapshot.
    pub fn term(&self) -> Term {
        self.meta.applied_term
    }

    /// Bytes of its chunks on disk.
    pub fn bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| u64::from(chunk.file_bytes)).sum()
    }

    /// The file's name: index and term, so that names sort by age.
    pub fn name(&self) -> String {
        name(self.index(), self.term())
    }

    /// The names of all files of the snapshot: the chunks, and then the manifest.
    pub(super) fn file_names(&self) -> impl Iterator<Item = String> {
        self.chunks.iter().map(Chunk::name).chain([self.name()])
    }

    /// Encodes the file.
    pub fn encode(&self) -> Vec<u8> {
        let state = self.meta.encode_to_vec();
        let format = match self.meta {
            StateMeta { bumps_at_founding: true, .. } => FORMAT_BUMP,
            StateMeta { feature_level: 1.., .. } => FORMAT_LEVELS,
            _ => FORMAT,
        };
        let mut out =
            Vec::with_capacity(HEADER_BYTES + state.len() + self.chunks.len() * DESCRIPTION_BYTES + CRC_BYTES);

        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&format.to_le_bytes());
        out.extend_from_slice(&self.meta.feature_level.to_le_bytes());
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(&self.author.to_le_bytes());
        for number in [self.tally.records, self.tally.bytes, self.tally.sum] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&(state.len() as u64).to_le_bytes());
        out.extend_from_slice(&(self.chunks.len() as u64).to_le_bytes());
        debug_assert_eq!(out.len(), HEADER_BYTES);

        out.extend_from_slice(&state);
        for chunk in &self.chunks {
            chunk.encode(&mut out);
        }

        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the `bytes` of the file at `path`.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] with the expected and the found content, or [`Fatal::TooOld`] if the snapshot needs a higher
    /// feature level than this version has.
    pub fn decode(bytes: &[u8], path: &str) -> Result<Self, Fatal> {
        let body = check_crc(bytes, path)?;
        check_format(body, path)?;

        let state_bytes = u64_at(body, STATE_BYTES_AT) as usize;
        let Some((state, descriptions)) = body[HEADER_BYTES..].split_at_checked(state_bytes) else {
            return Err(corrupt(path, STATE_BYTES_AT, format!("a state of {state_bytes} bytes does not fit")));
        };

        let chunk_count = u64_at(body, CHUNK_COUNT_AT) as usize;
        if chunk_count.checked_mul(DESCRIPTION_BYTES) != Some(descriptions.len()) {
            let detail = format!("{chunk_count} chunks wanted, {} bytes found", descriptions.len());
            return Err(corrupt(path, CHUNK_COUNT_AT, detail));
        }

        Ok(Self {
            meta: StateMeta::decode(state).map_err(|error| corrupt(path, HEADER_BYTES, error.to_string()))?,
            tally: Tally {
                records: u64_at(body, TALLY_AT),
                bytes: u64_at(body, TALLY_AT + 8),
                sum: u64_at(body, TALLY_AT + 16),
            },
            author: u64_at(body, AUTHOR_AT),
            chunks: descriptions.as_chunks::<DESCRIPTION_BYTES>().0.iter().map(Chunk::decode).collect(),
        })
    }
}

/// Checks the magic and the CRC. Returns the bytes before the CRC, which contain at least a whole header.
fn check_crc<'a>(bytes: &'a [u8], path: &str) -> Result<&'a [u8], Fatal> {
    if bytes.len() < HEADER_BYTES + CRC_BYTES || !bytes.starts_with(MAGIC) {
        return Err(corrupt(path, 0, format!("a header wanted, {} bytes of something else found", bytes.len())));
    }

    let body = &bytes[..bytes.len() - CRC_BYTES];
    let wanted = u32_at(bytes, body.len());
    let found = crc32c::crc32c(body);
    if wanted != found {
        return Err(corrupt(path, body.len(), format!("crc {wanted:08x} wanted, {found:08x} found")));
    }
    Ok(body)
}

/// Checks that this version can read a manifest with this header.
fn check_format(header: &[u8], path: &str) -> Result<(), Fatal> {
    let format = u32_at(header, FORMAT_AT);
    if ![FORMAT, FORMAT_LEVELS, FORMAT_BUMP].contains(&format) || u64_at(header, RESERVED_AT) != 0 {
        return Err(corrupt(path, FORMAT_AT, format!("format {format} is not known to this version")));
    }

    let needed = u32_at(header, LEVEL_AT);
    if needed > feature_level::LEVEL {
        return Err(Fatal::TooOld { needed });
    }
    Ok(())
}

/// The error for a damaged manifest.
pub(super) fn corrupt(path: &str, offset: usize, detail: String) -> Fatal {
    Fatal::Corrupt { what: "snapshot manifest", file: path.to_string(), offset: offset as u64, detail }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Revision;

    #[test]
    fn a_manifest_is_decoded_and_every_flipped_bit_is_found() {
        let chunk = Chunk {
            first: Revision::new(2, 0),
            last: Revision::new(9, 3),
            tally: Tally { records: 4, bytes: 99, sum: 7 },
            file_bytes: 123,
            crc: 5,
        };
        let meta =
            StateMeta { applied_index: 7, applied_term: 2, revision: 9, compact_revision: -1, ..Default::default() };
        let manifest = Manifest { meta, tally: chunk.tally, author: 0xabc, chunks: vec![chunk, chunk] };
        let bytes = manifest.encode();
        assert_eq!(Manifest::decode(&bytes, "m").unwrap(), manifest);
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::decode(&bad, "m").is_err(), "bit {bit}");
        }
        for cut in 0..bytes.len() {
            assert!(Manifest::decode(&bytes[..cut], "m").is_err(), "cut at {cut}");
        }
    }
}
