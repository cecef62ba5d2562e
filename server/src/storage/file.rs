//! An open file of the real disk, tuned so that the WAL's fsyncs stay short.
//!
//! Two things can slow down an fsync of the WAL. First, it may have to wait for the dirty pages of large files, so
//! snapshots are written and synced in small steps. Second, the first fsync of a preallocated page also writes the file
//! system's metadata. So the WAL fills many pages after its end with zeros at once (it *zeroes ahead*), and pays that
//! cost once for many small writes.
//!
//! Zeroing ahead touches only pages that the file system reports as holes, so it changes no byte of the file.

use super::layout::{SNAP_DIR, WAL_DIR};
use mechi_bulk::{PIECE_BYTES, Steps, give_way};
use mechi_core::disk::{self, SECTOR_BYTES};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::{Errno, retry_on_intr};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The unit in which file systems write.
pub(super) const PAGE_BYTES: usize = 4 << 10;

/// The number of pages that are filled with zeros at a time.
const AHEAD_PAGES: u64 = 64;

/// An open file that remembers its path for errors.
#[derive(Debug)]
pub struct RealFile {
    file: File,
    path: String,
    syncs: bool,
    steps: Arc<Steps>,
    /// The offset up to which pages were zeroed; `None` for a file that does not zero ahead.
    zeroed_until: Option<AtomicU64>,
}

impl disk::File for RealFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            give_way();
            let end = buffer.len().min(done + PIECE_BYTES);
            match self.file.read_at(&mut buffer[done..end], offset + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(disk::context(error, "read", &self.path)),
            }
        }
        Ok(done)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let written = if self.path.starts_with(SNAP_DIR) {
            self.write_in_steps(bytes, offset, PIECE_BYTES, |error| error)
        } else {
            if bytes.len() <= PAGE_BYTES {
                // A failure is harmless: it only makes the next fsyncs slower.
                let _ = self.zero_ahead(offset + bytes.len() as u64);
            }
            self.file.write_all_at(bytes, offset)
        };
        written.map_err(|error| disk::context(error, "write", &self.path))
    }

    fn sync(&self) -> io::Result<()> {
        if !self.syncs {
            return Ok(());
        }

        // fdatasync also writes the length, which is all the metadata that reading back needs.
        self.file.sync_data().map_err(|error| disk::context(error, "sync", &self.path))
    }

    fn len(&self) -> io::Result<u64> {
        let metadata = self.file.metadata().map_err(|error| disk::context(error, "stat", &self.path))?;
        Ok(metadata.len())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let length = disk::File::len(self)?;
        if bytes <= length {
            return Ok(());
        }

        allocate(&self.file, length, bytes).map_err(|error| disk::context(error, "allocate", &self.path))
    }
}

impl RealFile {
    /// Wraps the `file` that was opened at `path`. `steps` paces large writes, and is shared by all files of a disk.
    pub(super) fn new(file: File, path: &str, syncs: bool, steps: Arc<Steps>) -> Self {
        // Zeroing ahead saves nothing where every write is a copy, and its search for holes makes ZFS sync its pool.
        let zeroes_ahead = path.starts_with(WAL_DIR) && syncs && crate::platform::overwrites_in_place(&file);
        let zeroed_until = zeroes_ahead.then(AtomicU64::default);
        Self { file, path: path.to_owned(), syncs, steps, zeroed_until }
    }

    pub(super) fn disable_readahead(&self) {
        crate::platform::disable_readahead(&self.file);
    }

    /// Asks the operating system to fetch a part of the file.
    pub(super) fn read_ahead(&self, offset: u64, bytes: u64) {
        if let Some(bytes) = NonZeroU64::new(bytes) {
            crate::platform::read_ahead(&self.file, offset, bytes);
        }
    }

    /// Drops a synced part of the file from the page cache.
    pub(super) fn uncache(&self, offset: u64, bytes: u64) {
        crate::platform::uncache(&self.file, offset, NonZeroU64::new(bytes));
    }

    /// Writes a part of a large file, and syncs it in [`Steps`].
    ///
    /// `map_sync_error` lets the caller distinguish a failed sync from a failed write. That matters because the kernel
    /// reports a failed sync only once: a later sync may succeed although the data is lost.
    pub fn write_in_steps<E: From<io::Error>>(
        &self,
        bytes: &[u8],
        offset: u64,
        step_bytes_min: usize,
        map_sync_error: impl Fn(io::Error) -> E,
    ) -> Result<(), E> {
        let sync = || disk::File::sync(self).map_err(&map_sync_error);
        self.steps.write(&self.file, bytes, offset, step_bytes_min, sync)
    }

    /// Writes zeros into the allocated, unwritten pages that follow `offset`.
    fn zero_ahead(&self, offset: u64) -> io::Result<()> {
        let Some(zeroed_until) = &self.zeroed_until else { return Ok(()) };
        if offset <= zeroed_until.load(Relaxed) {
            return Ok(());
        }
        let end = offset + AHEAD_PAGES * PAGE_BYTES as u64;
        zeroed_until.store(end, Relaxed);

        let hole_start = seek(&self.file, SeekFrom::Hole(offset))?;
        let hole_end = match seek(&self.file, SeekFrom::Data(hole_start)) {
            // No data follows the hole.
            Err(Errno::NXIO) => self.file.metadata()?.len(),
            data_start => data_start?,
        };

        // Write one page at a time. The kernel would cache a larger write as a single unit, and would then write the
        // whole unit to the disk whenever any part of it changes.
        for page_start in (hole_start..end).step_by(PAGE_BYTES) {
            if page_start + PAGE_BYTES as u64 > hole_end {
                break;
            }
            self.file.write_all_at(&[0; PAGE_BYTES], page_start)?;
        }
        Ok(())
    }
}

/// Grows a `file` of `length` to `bytes`, and reserves their space.
pub(super) fn allocate(file: &File, length: u64, bytes: u64) -> io::Result<()> {
    let unsupported = [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS];
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, bytes)) {
        // Without fallocate, reserve the space by writing; otherwise the disk could fill in the middle of the WAL.
        Err(error) if unsupported.contains(&error) => write_zeros(file, length, bytes),
        other => other.map_err(io::Error::from),
    }
}

pub(super) fn write_zeros(file: &File, start: u64, end: u64) -> io::Result<()> {
    let zeros = vec![0; 128 * SECTOR_BYTES];
    for offset in (start..end).step_by(zeros.len()) {
        let piece_bytes = (end - offset).min(zeros.len() as u64);
        file.write_all_at(&zeros[..piece_bytes as usize], offset)?;
    }
    Ok(())
}
