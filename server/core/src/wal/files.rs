//! Creates and deletes the files of segments.
//!
//! Invariant: a file's full length is durable before its first batch is written. A crash therefore cannot leave a
//! segment too short, and recovery can treat a short segment as damaged.

use crate::disk::own_files::{self, Folder};
use crate::disk::{self, Disk, File as _};
use std::io;

/// Creates a file of `length` zeros. The length is durable, but the name is not yet. After an error there is no file.
pub(super) fn create<D: Disk>(disk: &D, path: &str, length: u64) -> io::Result<D::File> {
    let file = create_empty(disk, path)?;
    allocate(disk, path, &file, length)?;
    Ok(file)
}

/// Creates an empty file, replacing any existing file at `path`.
pub(super) fn create_empty<D: Disk>(disk: &D, path: &str) -> io::Result<D::File> {
    disk::remove(disk, path)?;
    disk.create(path)
}

/// Extends a new file to `length` and syncs it. If that fails, it removes the file.
pub(super) fn allocate<D: Disk>(disk: &D, path: &str, file: &D::File, length: u64) -> io::Result<()> {
    let allocated = file.allocate(length).and_then(|()| file.sync());
    if allocated.is_err() {
        remove(disk, path);
    }
    allocated
}

/// Deletes a file that the WAL no longer needs. A failure is harmless: a power cut can undo a deletion too, so recovery
/// ignores leftover files anyway.
pub(super) fn remove<D: Disk>(disk: &D, path: &str) {
    let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
    own_files::remove(disk, Folder::Wal, dir, name);
}
