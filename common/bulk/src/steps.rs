//! An fsync of the WAL waits for all that the disk is writing. Large files are therefore synced in small steps.

use crate::limits::STEP_BYTES_MAX;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const STEP_BYTES_MIN: usize = crate::PIECE_BYTES;

/// Steps grow until they allow this rate, so a disk with slow fsyncs gets fewer of them.
const BYTES_PER_SECOND: f64 = 100e6;

/// The steps of the large files on one disk.
#[derive(Debug)]
pub struct Steps {
    bytes: AtomicUsize,
    /// Held during a sync, so that the WAL waits for one step at most.
    syncing: Mutex<()>,
}

impl Default for Steps {
    fn default() -> Self {
        Self { bytes: STEP_BYTES_MIN.into(), syncing: Mutex::default() }
    }
}

impl Steps {
    /// Writes `data` at `offset`, and calls `sync` after each full step, of `step_bytes_min` at least. The caller syncs
    /// the rest.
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
            let step = self.bytes.load(Relaxed).max(step_bytes_min);
            if offset % step as u64 + piece.len() as u64 >= step as u64 {
                let _alone = self.syncing.lock().unwrap_or_else(PoisonError::into_inner);
                let began = Instant::now();
                sync()?;
                self.bytes.store(next_step(step, began.elapsed()), Relaxed);
            }
        }
        Ok(())
    }
}

fn next_step(step: usize, sync_time: Duration) -> usize {
    let wanted = (sync_time.as_secs_f64() * BYTES_PER_SECOND) as usize;
    wanted.next_power_of_two().clamp(STEP_BYTES_MIN, STEP_BYTES_MAX.min(2 * step))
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
