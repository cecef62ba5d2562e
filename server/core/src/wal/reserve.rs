//! Allocates the files of future segments, so that a full disk is noticed before the WAL is written, and chooses their size.
//!
//! The first segments are small, and each full one makes the next four times as large, up to a bound. So a member that writes
//! little uses little disk, and one that writes much has few files.

use super::{FREE_SUFFIX, WalOptions, clean_up, lengthen, make, segment};
use crate::disk::{self, Disk, File as _};
use crate::limits;
use std::io::{self, ErrorKind};

/// A file for a future segment.
#[derive(Debug)]
struct Spare {
    path: String,
    /// The file's length in bytes.
    length: u64,
}

/// The allocated files, and the size of the next ones.
#[derive(Debug)]
pub(super) struct Reserve {
    options: WalOptions,
    spares: Vec<Spare>,
    /// Size of new segments.
    segment_bytes: u64,
    next_number: u64,
    /// The last attempt to allocate files failed.
    is_short: bool,
}

impl Reserve {
    /// Starts without files. The first batch of the WAL has `bytes` bytes.
    pub(super) fn new(options: WalOptions, bytes: u64) -> Self {
        let mut reserve = Self {
            options,
            spares: Vec::new(),
            segment_bytes: limits::WAL_SEGMENT_BYTES_MIN.min(options.segment_bytes),
            next_number: 1,
            is_short: false,
        };
        // Half of the first segment stays free for later batches.
        while reserve.segment_bytes < bytes.saturating_mul(2) && reserve.segment_bytes < options.segment_bytes {
            reserve.grow();
        }
        reserve
    }

    /// Size of new segments, unless a batch needs more.
    pub(super) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Makes the next segments four times as large, since one is full.
    pub(super) fn grow(&mut self) {
        self.segment_bytes = (self.segment_bytes * 4).min(self.options.segment_bytes);
    }

    /// Bytes of disk that the files take.
    pub(super) fn bytes(&self) -> u64 {
        self.spares.iter().map(|spare| spare.length).sum()
    }

    /// Adopts the files of an earlier process that are still useful, and removes the others.
    pub(super) fn adopt<D: Disk>(&mut self, disk: &D, paths: Vec<String>) {
        for path in paths {
            let number = path.rsplit('/').next().and_then(|name| name.strip_suffix(FREE_SUFFIX));
            let number = number.and_then(|number| u64::from_str_radix(number, 16).ok()).unwrap_or_default();
            self.next_number = self.next_number.max(number.saturating_add(1));
            // A file that cannot be opened is of no use.
            let length = disk.open(&path).and_then(|file| file.len()).unwrap_or(0);
            let is_wanted = (self.least_bytes()..=self.segment_bytes).contains(&length)
                && length.is_multiple_of(disk::SECTOR_BYTES as u64);
            if is_wanted && self.spares.len() < self.spares_max() {
                self.spares.push(Spare { path, length });
            } else {
                clean_up(disk, &path);
            }
        }
    }

    /// Removes the files of an earlier process, to free disk space.
    pub(super) fn give_up<D: Disk>(disk: &D, paths: &mut Vec<String>) {
        for path in paths.drain(..) {
            clean_up(disk, &path);
        }
    }

    /// Whether files are missing.
    pub(super) fn is_short(&self) -> bool {
        self.is_short || self.spares.len() < self.options.reserve_segments
    }

    /// Allocates the missing files in `dir`.
    ///
    /// - Errors: a failed sync. If the disk is full or a file cannot be created (perhaps no descriptor is left), a later call
    ///   tries again: the current segment and the existing files still serve.
    pub(super) fn fill<D: Disk>(&mut self, disk: &D, dir: &str) -> io::Result<()> {
        self.is_short = false;
        while self.spares.len() < self.options.reserve_segments {
            let path = self.next_path(dir);
            let length = self.segment_bytes;
            let Ok(file) = make(disk, &path) else {
                self.is_short = true;
                return Ok(());
            };
            match lengthen(disk, &path, &file, length) {
                Ok(()) => self.spares.push(Spare { path, length }),
                Err(error) if disk::is_full(&error) => {
                    self.is_short = true;
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Renames the longest file to `path` if it has at least `bytes` bytes; returns its length.
    pub(super) fn take<D: Disk>(&mut self, disk: &D, path: &str, bytes: u64) -> io::Result<Option<u64>> {
        let longest = (0..self.spares.len()).max_by_key(|place| self.spares[*place].length);
        let Some(place) = longest.filter(|place| self.spares[*place].length >= bytes) else { return Ok(None) };
        let is_there = rename(disk, &self.spares[place].path, path)?;
        Ok(Some(self.spares.remove(place).length).filter(|_| is_there))
    }

    /// Keeps the file of a trimmed segment for a future one, or removes it if there are enough files of that size.
    pub(super) fn recycle<D: Disk>(&mut self, disk: &D, dir: &str, id: u64, length: u64) {
        let path = disk::join(dir, &segment::name(id));
        // A segment that is longer than usual because of one large batch would be reused for ever.
        if length > self.options.segment_bytes {
            return clean_up(disk, &path);
        }
        if self.spares.len() >= self.spares_max() {
            let shortest = (0..self.spares.len()).min_by_key(|place| self.spares[*place].length);
            let Some(place) = shortest.filter(|place| self.spares[*place].length < length) else {
                return clean_up(disk, &path);
            };
            clean_up(disk, &self.spares.remove(place).path);
        }
        let free = self.next_path(dir);
        match rename(disk, &path, &free) {
            Ok(true) => self.spares.push(Spare { path: free, length }),
            Ok(false) => {}
            Err(error) => disk.report_failed_cleanup(&error),
        }
    }

    fn least_bytes(&self) -> u64 {
        limits::WAL_SEGMENT_BYTES_MIN.min(self.options.segment_bytes)
    }

    fn spares_max(&self) -> usize {
        self.options.reserve_segments + limits::WAL_RECYCLED_SEGMENTS
    }

    fn next_path(&mut self, dir: &str) -> String {
        let name = format!("{:016x}{FREE_SUFFIX}", self.next_number);
        self.next_number += 1;
        disk::join(dir, &name)
    }
}

/// Renames a file whose bytes mean nothing; returns whether it was there. If it was deleted, the WAL does without it.
fn rename<D: Disk>(disk: &D, from: &str, to: &str) -> io::Result<bool> {
    match disk.rename(from, to) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        renamed => renamed.map(|()| true),
    }
}
