//! etcd's data directory: where its files are, and whether etcd uses them.

use crate::limits::SNAP_BYTES_MAX;
use crate::{Error, schema, snapshot, wal};
use mechi_proto::etcdfilepb::{Entry, Request, SnapFile, snap_file};
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// The database.
pub const DATABASE: &str = "member/snap/db";

/// The WAL's folder, unless etcd has a `--wal-dir`.
pub const WAL: &str = "member/wal";

/// The suffix of a received snapshot that has not replaced the database yet; the stem is its index in hexadecimal.
const RECEIVED: &str = ".snap.db";

/// Keeps etcd from opening a database until the result is dropped. Other readers may do the same meanwhile.
///
/// - Errors: [`ErrorKind::WouldBlock`] if an etcd has it open.
pub fn lock(database: &Path) -> io::Result<File> {
    let file = File::open(database)?;
    match flock(&file, FlockOperation::NonBlockingLockShared).map_err(io::Error::from) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(io::Error::new(error.kind(), "an etcd runs on it")),
        locked => locked.map(|()| file),
    }
}

/// Finds the newest snapshot that the member of a data directory has received and not installed, with its index.
pub fn received(data_dir: &Path) -> io::Result<Option<(u64, PathBuf)>> {
    let mut newest = None;
    for entry in fs::read_dir(data_dir.join(DATABASE).with_file_name(""))? {
        let path = entry?.path();
        let stem = path.file_name().and_then(|name| name.to_str()?.strip_suffix(RECEIVED));
        let index = stem.and_then(|stem| u64::from_str_radix(stem, 16).ok());
        newest = newest.max(index.map(|index| (index, path)));
    }
    Ok(newest)
}

/// Reads the store of the API before v3, which has the members, from the newest intact file `*.snap` with one of
/// these indexes. Returns its index and its JSON.
pub fn old_store(data_dir: &Path, indexes: RangeInclusive<u64>) -> io::Result<Option<(u64, Vec<u8>)>> {
    let mut newest: Option<(u64, Vec<u8>)> = None;
    for entry in fs::read_dir(data_dir.join(DATABASE).with_file_name(""))? {
        let path = entry?.path();
        let stem = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".snap")?.split_once('-'));
        let Some(index) = stem.and_then(|(_, index)| u64::from_str_radix(index, 16).ok()) else { continue };
        let is_wanted = indexes.contains(&index) && newest.as_ref().is_none_or(|(newest, _)| index > *newest);
        if is_wanted && fs::metadata(&path)?.len() <= SNAP_BYTES_MAX {
            let file = SnapFile::decode(&fs::read(&path)?[..]).ok();
            let file = file.filter(|file| !file.content.is_empty() && file.crc == crc32c::crc32c(&file.content));
            let content = file.and_then(|file| snap_file::Content::decode(&file.content[..]).ok());
            newest = content.map(|content| (index, content.store.to_vec())).or(newest);
        }
    }
    Ok(newest)
}

/// Whether a client has written a key to the etcd of this database and of this WAL, if it has one.
///
/// - Errors: it cannot be known, because that etcd runs or its files cannot be read.
pub fn has_writes(database: &Path, wal_folder: Option<&Path>) -> Result<bool, Error> {
    let mut found = match lock(database).map_err(Error::Io).and_then(|_lock| snapshot::open(database)) {
        Ok((database, _)) => match database.bucket(schema::KEY)? {
            Some(keys) => database.last_key(&keys)?.is_some(),
            None => false,
        },
        Err(Error::Io(error)) if error.kind() == ErrorKind::NotFound => false,
        // etcd ended before it had made the database, and so before it served.
        Err(Error::Damaged(_)) if wal_folder.is_none() => false,
        Err(error) => return Err(error),
    };
    if let Some(folder) = wal_folder.filter(|_| !found) {
        let writes = |entry: &Entry| {
            Request::decode(entry.data.clone()).is_ok_and(|request| request.put.is_some() || request.txn.is_some())
        };
        wal::read(folder, u64::MAX, &mut |entry| found |= entry.r#type == wal::REQUEST && writes(entry))?;
    }
    Ok(found)
}
