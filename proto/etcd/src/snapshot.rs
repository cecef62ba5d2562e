//! etcd's snapshot file: a bbolt database, followed by its SHA-256 checksum.

use crate::database::{Database, Entry, Seen};
use crate::schema::{self, Revision, meta};
use crate::{Error, damaged};
use aws_lc_rs::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};
use mechi_proto::mvccpb::KeyValue;
use prost::Message;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Bytes of the checksum.
pub const SUM_BYTES: usize = SHA256_OUTPUT_LEN;

/// A database's length is a multiple of this. A file thus has a checksum if `length % SECTOR_BYTES == SUM_BYTES`.
const SECTOR_BYTES: u64 = 512;

const READ_BYTES: usize = mechi_bulk::PIECE_BYTES;

/// Bytes to hash between two chances to yield the processor. This takes about 0.1 ms without hardware support.
const HASH_PIECE_BYTES: usize = 32 << 10;

/// The checksum of a snapshot's bytes so far.
#[derive(Clone)]
pub struct Sum(Context);

impl Default for Sum {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Sum {
    /// Adds the next bytes, and lets other threads run meanwhile.
    pub fn add(&mut self, bytes: &[u8]) {
        for piece in bytes.chunks(HASH_PIECE_BYTES) {
            mechi_bulk::give_way();
            self.0.update(piece);
        }
    }

    /// The checksum.
    pub fn finish(self) -> Digest {
        self.0.finish()
    }
}

/// Opens the database in a file, and verifies its checksum if it has one. Returns the database, and whether the file
/// had a checksum. A database copied from etcd's data directory has no checksum.
///
/// # Errors
///
/// The file cannot be read, or is damaged. The message does not name the file.
pub fn open(path: &Path) -> Result<(Database, bool), Error> {
    Check::new(path)?.finish()
}

/// Checks a file while it is still being written.
pub struct Check {
    file: File,
    sum: Sum,
    /// How many bytes of the file `sum` covers.
    summed_bytes: u64,
}

impl Check {
    /// Opens the file.
    pub fn new(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::open(path)?, sum: Sum::default(), summed_bytes: 0 })
    }

    /// Hashes the bytes appended since the last call, except for the final [`SUM_BYTES`], which may be the checksum.
    pub fn catch_up(&mut self) -> io::Result<()> {
        let end = self.file.metadata()?.len().saturating_sub(SUM_BYTES as u64);
        let mut buffer = vec![0; READ_BYTES];

        while self.summed_bytes < end {
            let piece_bytes = (end - self.summed_bytes).min(READ_BYTES as u64);
            let piece = &mut buffer[..piece_bytes as usize];
            self.file.read_exact(piece)?;
            self.sum.add(piece);
            self.summed_bytes += piece_bytes;
        }
        Ok(())
    }

    /// Finishes the check once the file is complete. Returns the same result as [`open`].
    pub fn finish(mut self) -> Result<(Database, bool), Error> {
        let has_sum = self.file.metadata()?.len() % SECTOR_BYTES == SUM_BYTES as u64;
        if has_sum {
            self.catch_up()?;

            let mut stored_sum = [0; SUM_BYTES];
            self.file.read_exact(&mut stored_sum)?;
            if self.sum.finish().as_ref() != stored_sum {
                return Err(damaged!("it is damaged: its checksum is not that of its content"));
            }
        }

        Ok((Database::open(self.file)?, has_sum))
    }
}

/// A summary of a snapshot, with the figures that etcd's `snapshot status` reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over all buckets with their keys and values.
    pub hash: u32,
    /// The highest revision among the stored changes.
    pub revision: i64,
    /// Keys that exist.
    pub total_keys: u64,
    /// The number of entries in all buckets. etcd 3.5 reports this as the number of keys.
    pub total_entries: u64,
    /// Bytes of the database.
    pub total_bytes: u64,
    /// The oldest etcd that can use the database; empty before etcd 3.6.
    pub version: String,
    /// Whether the file has a checksum. Without one, only its structure was verified.
    pub has_sum: bool,
}

/// Checks a whole snapshot, and says what it holds.
///
/// # Errors
///
/// Fails like [`open`], and also on a damaged page, a malformed change, or an impossible file length.
pub fn status(path: &Path) -> Result<Status, Error> {
    let (database, has_sum) = open(path)?;
    let mut status = Status {
        hash: 0,
        revision: 0,
        total_keys: 0,
        total_entries: 0,
        total_bytes: database.bytes(),
        version: String::new(),
        has_sum,
    };

    let mut live_keys = HashSet::new();
    let mut seen = Seen::default();
    for (name, bucket) in database.buckets(&mut seen)? {
        status.hash = crc32c::crc32c_append(status.hash, &name);

        let mut entries = database.entries(&bucket);
        while let Some(entry) = entries.next(&mut seen)? {
            status.total_entries += 1;
            status.hash = crc32c::crc32c_append(status.hash, entry.key);
            status.hash = crc32c::crc32c_append(status.hash, entry.value);

            if name == schema::META && entry.key == meta::STORAGE_VERSION {
                status.version = String::from_utf8_lossy(entry.value).into_owned();
            }
            if name == schema::KEY {
                let (revision, change) = decode_change(entry)?;
                status.revision = revision.main;
                if revision.tombstone {
                    live_keys.remove(&change.key);
                } else {
                    live_keys.insert(change.key);
                }
            }
        }
    }
    status.total_keys = live_keys.len() as u64;

    let length = path.metadata()?.len();
    if !has_sum && !length.is_multiple_of(SECTOR_BYTES) {
        return Err(damaged!("it is truncated or has trailing data: no snapshot or database has {length} bytes"));
    }
    Ok(status)
}

/// Decodes an entry of the bucket [`schema::KEY`].
fn decode_change(entry: Entry<'_>) -> Result<(Revision, KeyValue), Error> {
    let revision = Revision::decode(entry.key).ok_or_else(|| damaged!("{:?} is no revision", entry.key))?;
    let change = KeyValue::decode(entry.value).map_err(|error| damaged!("revision {}: {error}", revision.main))?;
    Ok((revision, change))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::Writer;
    use std::io::Write;

    /// A snapshot with a few changes.
    fn sample() -> Vec<u8> {
        let build = |mut writer: Writer| {
            for main in 2..40 {
                let key = Revision { main, sub: 0, tombstone: main % 7 == 0 }.encode();
                let kv =
                    KeyValue { key: vec![main as u8 % 9].into(), value: vec![7; 300].into(), ..Default::default() };
                writer.put(&key, &kv.encode_to_vec());
            }
            writer.end_bucket(schema::KEY);
            let layout = writer.finish();
            (layout, writer.pages().to_vec())
        };
        let (layout, _) = build(Writer::measuring());
        let mut bytes = [layout.metas(), build(Writer::new()).1].concat();
        let mut sum = Sum::default();
        sum.add(&bytes);
        bytes.extend_from_slice(sum.finish().as_ref());
        bytes
    }

    fn status_of(bytes: &[u8]) -> Result<Status, Error> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        status(file.path())
    }

    #[test]
    fn a_thousand_files_with_one_flipped_bit_are_refused() {
        let bytes = sample();
        let found = status_of(&bytes).unwrap();
        assert_eq!((found.revision, found.total_keys, found.total_bytes), (39, 8, bytes.len() as u64 - 32));
        for n in 0..1_000 {
            let (mut bad, bit) = (bytes.clone(), n * 7_919 % (bytes.len() * 8));
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(status_of(&bad).is_err(), "bit {bit}");
        }
    }
}
