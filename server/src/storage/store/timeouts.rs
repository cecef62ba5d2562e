//! Time limits for sled that run only while the disk responds.
//!
//! A frozen file system or a stalled volume holds up sled's calls, too. That is no fault of the database, and a new one
//! would hang as well. So the thread that waits for a late call probes the disk, and starts over whenever the probe is
//! late.

use crate::limits::STORE_PROBE_INTERVAL;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

/// Calls `poll`, which blocks for at most the given time, until it has a result.
///
/// Gives up with `None` once the disk has responded for a whole `limit` without a result.
pub(super) fn wait<T>(
    limit: Duration,
    mut poll: impl FnMut(Duration) -> Option<T>,
    mut disk_responds: impl FnMut() -> bool,
) -> Option<T> {
    // The intervals are counted, since a clock would also blame sled for a pause of the whole process.
    let mut waited = Duration::ZERO;
    while waited < limit {
        if let Some(result) = poll(STORE_PROBE_INTERVAL) {
            return Some(result);
        }

        waited = if disk_responds() { waited + STORE_PROBE_INTERVAL } else { Duration::ZERO };
    }
    None
}

/// Changes the time of a folder durably, and returns whether that was prompt. It blocks as long as the disk does.
pub(super) fn disk_responds(folder: &Path) -> bool {
    let began = Instant::now();
    if let Ok(folder) = File::open(folder) {
        // An error is a response, too.
        let _ = folder.set_modified(SystemTime::now());
        let _ = folder.sync_all();
    }
    began.elapsed() < STORE_PROBE_INTERVAL
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The polls until a call that never returns is given up, if these probes, counted from 1, are late.
    fn polls_with(late: &[u32]) -> u32 {
        let mut polls = 0;
        let mut probes = 0;
        let poll = |_| {
            polls += 1;
            None::<()>
        };
        let responds = || {
            probes += 1;
            !late.contains(&probes)
        };
        assert_eq!(wait(STORE_PROBE_INTERVAL * 10, poll, responds), None);
        polls
    }

    #[test]
    fn the_limit_starts_over_whenever_the_disk_hangs() {
        assert_eq!(polls_with(&[]), 10);
        assert_eq!(polls_with(&[10]), 20);
        assert_eq!(polls_with(&[1, 2, 3, 9]), 19);
    }

    #[test]
    fn a_call_is_awaited_for_as_long_as_the_disk_hangs() {
        let mut polls = 1..;
        let poll = |_| polls.next().filter(|number| *number == 1_000);
        assert_eq!(wait(STORE_PROBE_INTERVAL * 10, poll, || false), Some(1_000));
    }
}
