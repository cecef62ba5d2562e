//! The checkpoint is stored twice, so that no bad sector loses it.
//!
//! The first file is always written first, so it is never the older one. The copy counts only if the first file is lost
//! or damaged.
//!
//! Invariant: a generation is removed only while neither file lists it.

use crate::storage::disk::{RealDisk, unless_lost};
use mechi_core::disk::{self, Disk, join};
use mechi_core::store::checkpoint::Checkpoint;
use std::io;

const FIRST: &str = "checkpoint";
const COPY: &str = "checkpoint-copy";

/// The checkpoint of a database, as its files have it.
#[derive(Clone, Debug)]
pub(in crate::storage) struct Stored {
    /// They are damaged only if no file is intact.
    pub(in crate::storage) bytes: Vec<u8>,
    /// Whether both files have them.
    pub(super) is_in_both: bool,
    /// The path of a file that is damaged. A copy may be missing or older without any damage, after a crash.
    pub(super) damaged: Option<String>,
}

/// The paths of both files of the database in `dir`.
pub(super) fn paths(dir: &str) -> [String; 2] {
    [FIRST, COPY].map(|name| join(dir, name))
}

/// Reads the checkpoint of the database in `dir`; `None` if both files are missing or lost.
pub(in crate::storage) fn read(disk: &RealDisk, dir: &str) -> io::Result<Option<Stored>> {
    let [first_path, copy_path] = paths(dir);
    let read = |path: &str| unless_lost(disk.open_to_read(path).and_then(|file| disk::read_open(&file)));
    let (first, copy) = (read(&first_path)?, read(&copy_path)?);
    let is_intact = |file: &Option<Vec<u8>>| file.as_deref().is_some_and(Checkpoint::is_intact);

    let is_in_both = first == copy;
    let (bytes, damaged) = if is_intact(&first) {
        (first, (!is_intact(&copy) && disk.resolve(&copy_path).exists()).then_some(copy_path))
    } else if is_intact(&copy) {
        (copy, Some(first_path))
    } else {
        (first.or(copy), Some(first_path))
    };
    Ok(bytes.map(|bytes| Stored { bytes, is_in_both, damaged }))
}

/// Replaces both files, durably. A full disk gets no copy: only a checkpoint frees space, and the scrubber adds the
/// copy later.
pub(super) fn write(disk: &RealDisk, dir: &str, bytes: &[u8]) -> io::Result<()> {
    disk::ensure_dir(disk, dir)?;
    let [first, copy] = paths(dir);
    disk::write_atomic(disk, &first, bytes)?;

    match disk::write_atomic(disk, &copy, bytes) {
        Err(error) if disk::is_full(&error) => disk::remove(disk, &copy).and_then(|()| disk.sync_dir(dir)),
        written => written,
    }
}
