//! A snapshot file: a database, and behind it the SHA-256 of all its bytes.

use crate::database::{Database, Seen};
use crate::schema::{self, Revision, meta};
use crate::{Error, damaged};
use mechi_proto::mvccpb::KeyValue;
use prost::Message;
use ring::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Bytes of the checksum.
pub const SUM_BYTES: usize = SHA256_OUTPUT_LEN;

/// A database has whole sectors, so a file with so many bytes beyond them has a checksum.
const SECTOR_BYTES: u64 = 512;

const READ_BYTES: usize = mechi_bulk::PIECE_BYTES;

/// A processor without instructions for SHA-256 hashes this in 0.1 ms.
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

/// Opens the database in a file, whose checksum must be right if it has one.
///
/// - Returns: the database, and whether there is a checksum. Files from a data directory have none.
/// - Errors: with the reason, but without the file's name.
pub fn open(path: &Path) -> Result<(Database, bool), Error> {
    Check::new(path)?.finish()
}

/// Checks a file while it is still being written.
pub struct Check {
    file: File,
    sum: Sum,
    /// The bytes in `sum`.
    read: u64,
}

impl Check {
    /// Opens the file.
    pub fn new(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::open(path)?, sum: Sum::default(), read: 0 })
    }

    /// Reads the file's new bytes, except the last ones, which may be the checksum.
    pub fn catch_up(&mut self) -> io::Result<()> {
        let (end, mut buffer) = (self.file.metadata()?.len().saturating_sub(SUM_BYTES as u64), vec![0; READ_BYTES]);
        while self.read < end {
            let part = &mut buffer[..(end - self.read).min(READ_BYTES as u64) as usize];
            self.file.read_exact(part)?;
            self.sum.add(part);
            self.read += part.len() as u64;
        }
        Ok(())
    }

    /// Ends the check of the complete file, with the result of [`open`].
    pub fn finish(mut self) -> Result<(Database, bool), Error> {
        let has_sum = self.file.metadata()?.len() % SECTOR_BYTES == SUM_BYTES as u64;
        if has_sum {
            self.catch_up()?;
            let mut wanted = [0; SUM_BYTES];
            self.file.read_exact(&mut wanted)?;
            if self.sum.finish().as_ref() != wanted {
                return Err(damaged!("it is damaged: its checksum is not that of its content"));
            }
        }
        Ok((Database::open(self.file)?, has_sum))
    }
}

/// What a snapshot holds, in etcd's words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over all buckets with their keys and values.
    pub hash: u32,
    /// The newest revision with a change that is kept.
    pub revision: i64,
    /// Keys that exist.
    pub total_keys: u64,
    /// Everything in all buckets, which etcd 3.5 takes for the number of keys.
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
/// - Errors: those of [`open`]; also a damaged page, a malformed change, or an impossible length.
pub fn status(path: &Path) -> Result<Status, Error> {
    let (database, has_sum) = open(path)?;
    let (mut hash, mut revision, mut version) = (0, 0, String::new());
    let (mut live, mut total_entries, mut seen) = (HashSet::new(), 0, Seen::default());
    for (name, bucket) in database.buckets(&mut seen)? {
        hash = crc32c::crc32c_append(hash, &name);
        let mut entries = database.entries(&bucket);
        while let Some(entry) = entries.next(&mut seen)? {
            total_entries += 1;
            hash = crc32c::crc32c_append(hash, entry.key);
            hash = crc32c::crc32c_append(hash, entry.value);
            if name == schema::META && entry.key == meta::STORAGE_VERSION {
                version = String::from_utf8_lossy(entry.value).into_owned();
            }
            if name == schema::KEY {
                let change = Revision::decode(entry.key).ok_or_else(|| damaged!("{:?} is no revision", entry.key))?;
                let key = KeyValue::decode(entry.value).map_err(|why| damaged!("revision {}: {why}", change.main))?.key;
                revision = change.main;
                if change.tombstone {
                    live.remove(&key)
                } else {
                    live.insert(key)
                };
            }
        }
    }
    let length = path.metadata()?.len();
    if !has_sum && !length.is_multiple_of(SECTOR_BYTES) {
        return Err(damaged!("it is truncated or has trailing data: no snapshot or database has {length} bytes"));
    }
    let (total_keys, total_bytes) = (live.len() as u64, database.bytes());
    Ok(Status { hash, revision, total_keys, total_entries, total_bytes, version, has_sum })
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
