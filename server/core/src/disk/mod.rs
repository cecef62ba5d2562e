//! The disk as the core uses it: files and directories below one root.
//!
//! The WAL and the snapshots are generic over [`Disk`], so that tests can run the production code through simulated
//! power cuts. The real disk is in the server, and the simulated one is in [`sim`].
//!
//! Both give these guarantees after a power cut:
//!
//! - Bytes written are durable once a [`File::sync`] that began after them has returned; before that any subset of
//!   their 512-byte sectors may survive, in any order, with or without the file's new length.
//! - A name created, renamed or removed is durable once a [`Disk::sync_dir`] of its directory has returned; before that
//!   any subset of the changes may survive. One rename is atomic.
//! - Syncing a file does not make its name durable. Syncing a directory does not make its files' bytes durable.
//!
//! Paths are relative to the root, are separated by `/`, and have no leading slash. The root itself is `""`. An error
//! keeps the operating system's kind (`StorageFull`, `NotFound`, ...), and its text names the operation and the path.

use crate::outcome::Fatal;
use std::io::{self, ErrorKind};

pub mod crash_images;
pub mod own_files;
pub mod sectors;
pub mod sim;

/// The size below which a write is never torn, in bytes.
pub const SECTOR_BYTES: usize = 512;

/// A directory tree on a disk; clones share the tree.
pub trait Disk: Clone {
    /// An open file; it stays readable and writable after a rename.
    type File: File;
    /// An exclusive lock, released when dropped.
    type Lock;

    /// Creates an empty file for reading and writing.
    ///
    /// # Errors
    ///
    /// `AlreadyExists` if the name is taken.
    fn create(&self, path: &str) -> io::Result<Self::File>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    ///
    /// `NotFound` if there is no such file.
    fn open(&self, path: &str) -> io::Result<Self::File>;

    /// Renames a file, and replaces any file at `to`. This is durable after a [`Disk::sync_dir`] of both directories.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file's name. This is durable after [`Disk::sync_dir`].
    fn unlink(&self, path: &str) -> io::Result<()>;

    /// Creates a directory below an existing one.
    ///
    /// # Errors
    ///
    /// `AlreadyExists` if the name is taken.
    fn create_dir(&self, path: &str) -> io::Result<()>;

    /// Removes an empty directory.
    ///
    /// # Errors
    ///
    /// `DirectoryNotEmpty` if the directory contains anything.
    fn remove_dir(&self, path: &str) -> io::Result<()>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, path: &str) -> io::Result<()>;

    /// Lists the names of files and directories in a directory, ascending.
    fn list(&self, path: &str) -> io::Result<Vec<String>>;

    /// Takes an exclusive lock on the file at `path`, which it creates if necessary.
    ///
    /// # Errors
    ///
    /// `WouldBlock` if another process holds the lock.
    fn lock(&self, path: &str) -> io::Result<Self::Lock>;

    /// Called often while a large file is made or decoded, so that the server can let other threads run.
    fn give_way(&self) {}

    /// Drops a synced file from the page cache, so that its next read comes from the disk. Errors are ignored.
    fn uncache(&self, _path: &str) {}

    /// Called when [`own_files::remove`] cannot delete something, so that the server can log it.
    fn report_failed_cleanup(&self, _error: &io::Error) {}
}

/// An open file.
pub trait File {
    /// Reads into `buffer` from `offset`. Returns the number of bytes, which is short only at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`. After an error, any part of them may have been written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes all bytes and the length durable. After an error the content is unknown, and a retry proves nothing.
    fn sync(&self) -> io::Result<()>;

    /// Returns the length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file holds no byte.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Grows the file to `bytes` with zeros, and reserves their space. It never shrinks a file.
    ///
    /// # Errors
    ///
    /// `StorageFull` if the space is not there.
    fn allocate(&self, bytes: u64) -> io::Result<()>;
}

/// Whether `error` says that the disk is full or a quota used up.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Puts verb and path in front of an error's text, keeping its kind.
pub fn context(error: io::Error, verb: &str, path: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{verb} {path}: {error}"))
}

/// A file that has failed a check.
#[derive(Debug)]
pub struct Damage {
    /// The file's path.
    pub path: String,
    /// What is wrong with it.
    pub error: Fatal,
}

/// Turns an I/O error into one that stops this member.
pub fn fatal(context: impl Into<String>) -> impl FnOnce(io::Error) -> Fatal {
    |source| Fatal::Io { context: context.into(), source }
}

/// Reads a whole file. A missing file or an unreadable sector is an error.
pub fn read<D: Disk>(disk: &D, path: &str) -> io::Result<Vec<u8>> {
    read_open(&disk.open(path)?)
}

/// Reads all bytes of an open file; an unreadable sector is an error.
pub fn read_open(file: &impl File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let holes = sectors::read_into(file, &mut bytes)?;
    holes.check_empty()?;
    Ok(bytes)
}

/// Reads a whole file, with zeros in place of its unreadable sectors.
///
/// # Errors
///
/// Fails if the file cannot be opened, or if [`sectors::read_into`] fails.
pub fn read_around_holes<D: Disk>(disk: &D, path: &str) -> io::Result<(Vec<u8>, sectors::Holes)> {
    let mut bytes = Vec::new();
    let holes = sectors::read_into(&disk.open(path)?, &mut bytes)?;
    Ok((bytes, holes))
}

/// Replaces a file atomically and durably, using `<path>.tmp` as a temporary file.
///
/// # Errors
///
/// Any I/O error. The old file then still exists, unless only the final sync of the directory has failed.
pub fn write_atomic<D: Disk>(disk: &D, path: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = format!("{path}.tmp");
    remove(disk, &temporary)?;
    let file = disk.create(&temporary)?;
    file.write_at(bytes, 0)?;
    file.sync()?;

    disk.rename(&temporary, path)?;
    disk.sync_dir(parent(path))
}

/// Removes a file's name, if it is there.
pub fn remove<D: Disk>(disk: &D, path: &str) -> io::Result<()> {
    match disk.unlink(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Creates a directory if it is missing, and makes its name durable either way.
pub fn ensure_dir<D: Disk>(disk: &D, path: &str) -> io::Result<()> {
    if let Err(error) = disk.create_dir(path)
        && error.kind() != ErrorKind::AlreadyExists
    {
        return Err(error);
    }

    // An existing directory is synced too, since a killed process may have created it without a sync.
    disk.sync_dir(parent(path))
}

/// The directory part of a path; `""` is the root.
pub fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Joins a directory and a name.
pub fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}
