//! etcd's data directory: where its files are, and whether etcd uses them.

use crate::database::Database;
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

/// Takes a shared lock on a database, which keeps etcd from opening it until the returned file is dropped.
///
/// # Errors
///
/// [`ErrorKind::WouldBlock`] if an etcd has it open.
pub fn lock(database: &Path) -> io::Result<File> {
    let file = File::open(database)?;
    match flock(&file, FlockOperation::NonBlockingLockShared).map_err(io::Error::from) {
        Ok(()) => Ok(file),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(io::Error::new(error.kind(), "an etcd runs on it")),
        Err(error) => Err(error),
    }
}

/// Finds the newest snapshot that etcd has received but not yet installed. Returns its raft index and its path.
pub fn received(data_dir: &Path) -> io::Result<Option<(u64, PathBuf)>> {
    let mut newest = None;
    for entry in fs::read_dir(snap_folder(data_dir))? {
        let path = entry?.path();
        if let Some(index) = received_index(&path) {
            newest = newest.max(Some((index, path)));
        }
    }
    Ok(newest)
}

/// Reads etcd's v2 store, which contains the member list. Uses the newest intact `*.snap` file whose raft index is in
/// `indexes`, and returns that index and the store's JSON.
pub fn old_store(data_dir: &Path, indexes: RangeInclusive<u64>) -> io::Result<Option<(u64, Vec<u8>)>> {
    let mut newest: Option<(u64, Vec<u8>)> = None;
    for entry in fs::read_dir(snap_folder(data_dir))? {
        let path = entry?.path();
        let Some(index) = snap_index(&path) else { continue };

        let is_newer = newest.as_ref().is_none_or(|(newest_index, _)| index > *newest_index);
        if indexes.contains(&index)
            && is_newer
            && let Some(store) = read_snap_file(&path)?
        {
            newest = Some((index, store));
        }
    }
    Ok(newest)
}

/// Reads the store in a file `*.snap`; `None` if the file is damaged or too large.
fn read_snap_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    if fs::metadata(path)?.len() > SNAP_BYTES_MAX {
        return Ok(None);
    }

    let Ok(file) = SnapFile::decode(&fs::read(path)?[..]) else { return Ok(None) };
    if file.content.is_empty() || file.crc != crc32c::crc32c(&file.content) {
        return Ok(None);
    }

    let content = snap_file::Content::decode(&file.content[..]).ok();
    Ok(content.map(|content| content.store.to_vec()))
}

/// The folder with the database and the snapshots.
fn snap_folder(data_dir: &Path) -> PathBuf {
    data_dir.join(DATABASE).with_file_name("")
}

/// The index in the name of a received snapshot; `None` for other files.
fn received_index(path: &Path) -> Option<u64> {
    let index = path.file_name()?.to_str()?.strip_suffix(RECEIVED)?;
    u64::from_str_radix(index, 16).ok()
}

/// The index in the name `<term>-<index>.snap`, both hexadecimal; `None` for other files.
fn snap_index(path: &Path) -> Option<u64> {
    let (_term, index) = path.file_name()?.to_str()?.strip_suffix(".snap")?.split_once('-')?;
    u64::from_str_radix(index, 16).ok()
}

/// Whether a client has written any key to an etcd, judging by its database and, if given, its WAL.
///
/// # Errors
///
/// Fails if the answer is unknown, because etcd is running or its files cannot be read.
pub fn has_writes(database: &Path, wal_folder: Option<&Path>) -> Result<bool, Error> {
    let opened = lock(database).map_err(Error::Io).and_then(|_lock| snapshot::open(database));
    let database_has_writes = match opened {
        Ok((database, _)) => has_keys(&database)?,
        Err(Error::Io(error)) if error.kind() == ErrorKind::NotFound => false,
        // A damaged database without a WAL means that etcd stopped while creating it, before serving any client.
        Err(Error::Damaged(_)) if wal_folder.is_none() => false,
        Err(error) => return Err(error),
    };

    match wal_folder {
        Some(folder) if !database_has_writes => wal_has_writes(folder),
        _ => Ok(database_has_writes),
    }
}

fn has_keys(database: &Database) -> Result<bool, Error> {
    let Some(bucket) = database.bucket(schema::KEY)? else { return Ok(false) };
    Ok(database.last_key(&bucket)?.is_some())
}

fn wal_has_writes(folder: &Path) -> Result<bool, Error> {
    let mut found = false;
    // Entries up to the given index are passed to the callback instead of being collected. `u64::MAX` covers them all.
    wal::read(folder, u64::MAX, &mut |entry| found |= may_write_key(entry))?;
    Ok(found)
}

/// Whether an entry is a put or a transaction.
fn may_write_key(entry: &Entry) -> bool {
    if entry.r#type != wal::REQUEST {
        return false;
    }
    Request::decode(entry.data.clone()).is_ok_and(|request| request.put.is_some() || request.txn.is_some())
}
