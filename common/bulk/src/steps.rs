//! Writes large files without delaying the WAL on the same disk.
//!
//! An fsync of the WAL has to wait for all other writes in progress on the disk. We therefore sync a large file after
//! each small *step*, and let only one file per disk sync at a time. Each sync has a fixed cost, so we use larger steps
//! on a disk with slow fsyncs.

use crate::limits::STEP_BYTES_MAX;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const STEP_BYTES_MIN: usize = crate::PIECE_BYTES;

/// The target write rate. The step size adapts so that `step bytes / sync time` reaches this rate.
const BYTES_PER_SECOND: f64 = 100e6;

/// Paces the writes of all large files on one disk.
#[derive(Debug)]
pub struct Steps {
    step_bytes: AtomicUsize,
    /// Held during a sync, so that the WAL waits for one step at most.
    syncing: Mutex<()>,
}

impl Default for Steps {
    fn default() -> Self {
        Self { step_bytes: STEP_BYTES_MIN.into(), syncing: Mutex::default() }
    }
}

impl Steps {
    /// Writes `data` at `offset`, and calls `sync` after each complete step. The caller must sync the final partial
    /// step.
    ///
    /// A step has at least `step_bytes_min` bytes. Steps are counted from the start of the file, so many small writes
    /// cause the same syncs as one large write.
    pub fn write<E: From<io::Error>>(
        &self,
        file: &File,
        data: &[u8],
        offset: u64,
        step_bytes_min: usize,
        sync: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        for (piece, offset) in data.chunks(STEP_BYTES_MIN).zip((offset..).step_by(STEP_BYTES_MIN)) {
            crate::give_way();
            file.write_all_at(piece, offset)?;

            let step_bytes = self.step_bytes.load(Relaxed).max(step_bytes_min);
            let offset_in_step = (offset % step_bytes as u64) as usize;
            if offset_in_step + piece.len() >= step_bytes {
                self.end_step(step_bytes, &sync)?;
            }
        }
        Ok(())
    }

    /// Syncs, and adapts the step size to the duration of the sync.
    fn end_step<E>(&self, step_bytes: usize, sync: impl Fn() -> Result<(), E>) -> Result<(), E> {
        let _only_sync = self.syncing.lock().unwrap_or_else(PoisonError::into_inner);
        let start = Instant::now();
        sync()?;

        self.step_bytes.store(next_step(step_bytes, start.elapsed()), Relaxed);
        Ok(())
    }
}

/// The size of the next step. It at most doubles, so that one slow sync does not make it large.
fn next_step(step_bytes: usize, sync_time: Duration) -> usize {
    let wanted_bytes = (sync_time.as_secs_f64() * BYTES_PER_SECOND) as usize;
    wanted_bytes.next_power_of_two().clamp(STEP_BYTES_MIN, STEP_BYTES_MAX.min(2 * step_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_minimum_makes_fewer_syncs() {
        let file = File::options().write(true).open("/dev/null").unwrap();
        let syncs = std::cell::Cell::new(0);
        let sync = || {
            syncs.set(syncs.get() + 1);
            io::Result::Ok(())
        };
        Steps::default().write(&file, &vec![0; 2 * STEP_BYTES_MAX + 1], 0, STEP_BYTES_MAX, sync).unwrap();
        assert_eq!(syncs.get(), 2);
    }

    #[test]
    fn steps_grow_with_the_latency_of_the_disk_within_their_bounds() {
        let settled = |micros| (0..9).fold(1 << 20, |step, _| next_step(step, Duration::from_micros(micros)));
        assert_eq!([200, 10_000, 2_000_000].map(settled), [STEP_BYTES_MIN, 1 << 20, STEP_BYTES_MAX]);
    }
}
