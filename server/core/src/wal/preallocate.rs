//! Keeps a *reserve* of spare files for future segments, and chooses their size.
//!
//! The files are allocated ahead, so that a full disk is noticed before the WAL runs out of space. The files of trimmed
//! segments return to the reserve. A spare file contains no data that is needed, so losing it is harmless.
//!
//! The first segments are small. Whenever a segment fills up, the size of new segments is quadrupled, up to a bound. So
//! a member that writes little uses little disk space, and a busy member still has few files.

use super::{WalOptions, files, segment};
use crate::disk::{self, Disk, File as _};
use crate::limits;
use std::io::{self, ErrorKind};

/// The name of a spare file is a hexadecimal number with this suffix.
const SPARE_SUFFIX: &str = ".free";

/// A file for a future segment.
#[derive(Debug)]
struct Spare {
    path: String,
    /// The file's length in bytes.
    length: u64,
}

/// The spare files, and the size of the next ones.
#[derive(Debug)]
pub(super) struct Reserve {
    options: WalOptions,
    spares: Vec<Spare>,
    /// The size of new segments.
    segment_bytes: u64,
    /// The number in the name of the next spare file.
    next_number: u64,
    /// Whether the last attempt to allocate files has failed.
    has_fill_failed: bool,
}

impl Reserve {
    /// Starts without files, for a WAL whose head begins with a batch of `first_batch_bytes`.
    pub(super) fn new(options: WalOptions, first_batch_bytes: u64) -> Self {
        let mut reserve = Self {
            options,
            spares: Vec::new(),
            segment_bytes: limits::WAL_SEGMENT_BYTES_MIN.min(options.segment_bytes),
            next_number: 1,
            has_fill_failed: false,
        };

        // Half of the first segment stays free for later batches.
        let wanted_bytes = first_batch_bytes.saturating_mul(2).min(options.segment_bytes);
        while reserve.segment_bytes < wanted_bytes {
            reserve.grow();
        }
        reserve
    }

    /// Size of new segments, unless a batch needs more.
    pub(super) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Quadruples the size of new segments, up to the bound.
    pub(super) fn grow(&mut self) {
        self.segment_bytes = (self.segment_bytes * 4).min(self.options.segment_bytes);
    }

    /// Bytes of disk that the files take.
    pub(super) fn bytes(&self) -> u64 {
        self.spares.iter().map(|spare| spare.length).sum()
    }

    /// Adopts the spare files of an earlier process that are still useful, and removes the others.
    pub(super) fn adopt<D: Disk>(&mut self, disk: &D, paths: Vec<String>) {
        for path in paths {
            let number = parse_number(&path).unwrap_or_default();
            self.next_number = self.next_number.max(number.saturating_add(1));

            // A file that cannot be opened counts as empty, and so is removed.
            let length = disk.open(&path).and_then(|file| file.len()).unwrap_or(0);
            if self.is_useful_length(length) && self.spares.len() < self.spares_max() {
                self.spares.push(Spare { path, length });
            } else {
                files::remove(disk, &path);
            }
        }
    }

    /// Whether the reserve needs to be filled.
    pub(super) fn needs_fill(&self) -> bool {
        self.has_fill_failed || self.spares.len() < self.options.reserve_segments
    }

    /// Allocates the missing files in `dir`.
    ///
    /// It is not an error if the disk is full, or if a file cannot be created, for example because the process is out
    /// of descriptors. The WAL still has its current segment and the other spare files, and a later call tries again.
    ///
    /// # Errors
    ///
    /// Any other failure to allocate or sync a file.
    pub(super) fn fill<D: Disk>(&mut self, disk: &D, dir: &str) -> io::Result<()> {
        self.has_fill_failed = false;
        while self.spares.len() < self.options.reserve_segments {
            let path = self.next_path(dir);
            let Ok(file) = files::create_empty(disk, &path) else {
                self.has_fill_failed = true;
                return Ok(());
            };

            let length = self.segment_bytes;
            match files::allocate(disk, &path, &file, length) {
                Ok(()) => self.spares.push(Spare { path, length }),
                Err(error) if disk::is_full(&error) => {
                    self.has_fill_failed = true;
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Renames the longest spare file to `path`, and returns its length. Returns `None` if that file is shorter than
    /// `length_min`, or if there is none.
    pub(super) fn take<D: Disk>(&mut self, disk: &D, path: &str, length_min: u64) -> io::Result<Option<u64>> {
        let longest = self.spares.iter().enumerate().max_by_key(|(_, spare)| spare.length);
        let Some((place, spare)) = longest else { return Ok(None) };
        if spare.length < length_min {
            return Ok(None);
        }

        let is_renamed = rename_if_present(disk, &spare.path, path)?;
        let spare = self.spares.remove(place);
        Ok(is_renamed.then_some(spare.length))
    }

    /// Keeps the file of a trimmed segment as a spare one, or removes it if the reserve has enough files of that size.
    pub(super) fn recycle<D: Disk>(&mut self, disk: &D, dir: &str, id: u64, length: u64) {
        let path = disk::join(dir, &segment::name(id));

        // A segment may have been enlarged for one huge batch. Remove its file, or it would be reused for ever.
        let is_oversized = length > self.options.segment_bytes;
        if is_oversized || !self.make_room(disk, length) {
            files::remove(disk, &path);
            return;
        }

        let spare_path = self.next_path(dir);
        match rename_if_present(disk, &path, &spare_path) {
            Ok(true) => self.spares.push(Spare { path: spare_path, length }),
            Ok(false) => {}
            Err(error) => disk.report_failed_cleanup(&error),
        }
        debug_assert!(self.spares.len() <= self.spares_max());
    }

    /// Returns whether the reserve can take a file of `length` bytes. If the reserve is full, this removes its shortest
    /// file to make room, provided that the new file is longer.
    fn make_room<D: Disk>(&mut self, disk: &D, length: u64) -> bool {
        if self.spares.len() < self.spares_max() {
            return true;
        }

        let shortest = self.spares.iter().enumerate().min_by_key(|(_, spare)| spare.length);
        let Some((place, _)) = shortest.filter(|(_, spare)| spare.length < length) else { return false };
        files::remove(disk, &self.spares.remove(place).path);
        true
    }

    fn is_useful_length(&self, length: u64) -> bool {
        let length_min = limits::WAL_SEGMENT_BYTES_MIN.min(self.options.segment_bytes);
        (length_min..=self.segment_bytes).contains(&length) && length.is_multiple_of(disk::SECTOR_BYTES as u64)
    }

    fn spares_max(&self) -> usize {
        self.options.reserve_segments + limits::WAL_RECYCLED_SEGMENTS
    }

    fn next_path(&mut self, dir: &str) -> String {
        let name = format!("{:016x}{SPARE_SUFFIX}", self.next_number);
        self.next_number += 1;
        disk::join(dir, &name)
    }
}

/// The number in the name of a spare file.
fn parse_number(path: &str) -> Option<u64> {
    let name = path.rsplit('/').next()?;
    u64::from_str_radix(name.strip_suffix(SPARE_SUFFIX)?, 16).ok()
}

/// Renames a spare or trimmed file. Returns `false` if the file is missing, which is harmless for the WAL.
fn rename_if_present<D: Disk>(disk: &D, from: &str, to: &str) -> io::Result<bool> {
    match disk.rename(from, to) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}
