//! A queue on disk for entries that have not yet been written to the backup target.
//!
//! When a target is slow or absent, unwritten entries pile up in the *tap*, the buffer of applied entries in memory.
//! The tap would soon drop them, and the backup could not be continued. So once they fill half of the tap, the spool's
//! thread encodes them as backup objects, and appends these to files in the data directory. The thread that writes to
//! the target reads them from there.
//!
//! The files are unlinked, so a crash leaves nothing behind. The system frees a file when its last object is released.

use super::changes::Encoded;
use super::directory::check_room;
use super::layout::Point;
use super::limits::{SPOOL_FILE_BYTES_MAX, SPOOL_TAPS_MAX};
use super::recent_entries::Tap;
use super::scratch_store::unnamed_file;
use super::{Shared, catch_panic};
use anyhow::{Context, Result, ensure};
use mechi_core::types::Index;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

/// The pause after a failure to spool an object, which usually means that there is no room.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The objects that wait on disk.
#[derive(Default)]
pub(super) struct Spool {
    /// Oldest first.
    objects: Mutex<VecDeque<Spooled>>,
}

/// An object of changes, and its place in a file.
#[derive(Clone)]
struct Spooled {
    /// The index of its first entry.
    first: Index,
    /// The state after its last entry.
    end: Point,
    file: Arc<File>,
    offset: u64,
    bytes: u64,
    crc: u32,
}

impl Spooled {
    fn has_entry(&self, index: Index) -> bool {
        (self.first..=self.end.index).contains(&index)
    }

    fn end_offset(&self) -> u64 {
        self.offset + self.bytes
    }
}

impl Spool {
    /// Reads the object that has the entry `index`; `None` if there is none, or if the disk has damaged it.
    pub(super) fn read(&self, index: Index) -> Result<Option<Encoded>> {
        let object = self.objects.lock().iter().find(|object| object.has_entry(index)).cloned();
        let Some(object) = object else { return Ok(None) };

        let mut content = vec![0; object.bytes as usize];
        object.file.read_exact_at(&mut content, object.offset).context("read the spooled changes")?;
        if crc32c::crc32c(&content) != object.crc {
            return Ok(None);
        }
        Ok(Some(Encoded { content, first: object.first, end: object.end }))
    }

    /// Drops the objects up to the entry `shipped`, which all open backups have. `None` means that no backup is open.
    pub(super) fn release(&self, tap: &Tap, shipped: Option<Index>) {
        let mut objects = self.objects.lock();
        objects.retain(|object| shipped.is_some_and(|shipped| object.end.index > shipped));
        tap.set_spooled(objects.back().map_or(0, |last| last.end.index));
    }

    /// Adds an object with the tap's entries after `after`.
    fn push_from_tap(&self, shared: &Shared, after: Index) -> Result<()> {
        let tap = &shared.source.tap;
        let folder = shared.scratch_folder();

        let objects = self.objects.lock();
        let used_bytes: u64 = objects.iter().map(|object| object.bytes).sum();
        let last = objects.back().cloned();
        drop(objects);

        let bytes_max = tap.bytes_max * SPOOL_TAPS_MAX;
        ensure!(used_bytes < bytes_max, "{} MiB wait on the disk", used_bytes >> 20);
        // Require free space for a whole spool, so that spooling does not crowd out the member's own files.
        check_room(&folder, bytes_max)?;

        let Some(Encoded { content, first, end }) = tap.encode_object(after, tap.newest().index) else { return Ok(()) };
        let (file, offset) = match last {
            Some(last) if last.end_offset() < SPOOL_FILE_BYTES_MAX => (last.file.clone(), last.end_offset()),
            _ => (Arc::new(unnamed_file(&folder)?), 0),
        };
        file.write_all_at(&content, offset)?;

        let object = Spooled { first, end, file, offset, bytes: content.len() as u64, crc: crc32c::crc32c(&content) };
        let mut objects = self.objects.lock();
        objects.push_back(object);
        tap.set_spooled(end.index);
        Ok(())
    }
}

/// Moves entries from the tap to the spool, until the member stops.
pub(super) fn run(shared: &Shared) {
    let mut was_failing = false;
    while let Some(after) = shared.source.tap.wait_for_overflow() {
        match catch_panic(|| shared.shipper.spool.push_from_tap(shared, after)) {
            Ok(()) => was_failing = false,
            Err(error) => {
                if !was_failing {
                    shared.report(&error, "further changes for the backup wait only in memory");
                }
                was_failing = true;
                shared.sleep(RETRY_PAUSE);
            }
        }
    }
}
