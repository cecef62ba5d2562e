//! Timeouts for calls to sled, which count only the time in which the disk is responsive.
//!
//! A frozen file system or a stalled volume also blocks sled's calls. The database is not at fault then, and a rebuilt
//! database would hang as well. So a thread that waits for a slow call probes the disk, and restarts the timeout
//! whenever the probe is slow too.

use crate::limits::STORE_PROBE_INTERVAL;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

/// Calls `poll`, which blocks for at most the given time, until it has a result.
///
/// Returns `None` if there is still no result after the disk has been responsive for `limit` without interruption.
pub(super) fn wait<T>(
    limit: Duration,
    mut poll: impl FnMut(Duration) -> Option<T>,
    mut disk_responds: impl FnMut() -> bool,
) -> Option<T> {
    // Count intervals instead of reading a clock. With a clock, a pause of the whole process would look like a hang of
    // sled.
    let mut waited = Duration::ZERO;
    while waited < limit {
        if let Some(result) = poll(STORE_PROBE_INTERVAL) {
            return Some(result);
        }

        waited = if disk_responds() { waited + STORE_PROBE_INTERVAL } else { Duration::ZERO };
    }
    None
}

/// Probes the disk by updating and syncing a folder's modification time. Returns whether the disk has responded in
/// time. If the disk hangs, this call hangs too.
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
