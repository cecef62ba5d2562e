//! Which files the scrubber has to read: those that are new or changed, and those whose last check is old.
//!
//! A write by any program changes a file's stamp, so only damage below the file system waits for the period.
//! A file that the member appends to changes all the time, so it is read again at a bounded rate.

use crate::limits::SCRUB_GROWING_BYTES_PER_SECOND;
use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The properties of a file that any write to it changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    file_bytes: u64,
    changed_seconds: i64,
    changed_nanoseconds: i64,
    /// The bytes that a check covers. They grow within a preallocated file.
    covered_bytes: u64,
}

/// The last check of a file.
#[derive(Clone, Copy)]
struct Checked {
    stamp: Stamp,
    at: Duration,
    /// When the next check is due if the file does not change.
    expires: Duration,
    /// The bytes that a check would have covered in the last pass.
    seen_bytes: u64,
}

impl Checked {
    /// Whether this check still counts for a file that now has this `stamp`.
    fn is_valid(&self, stamp: Stamp, now: Duration) -> bool {
        if now >= self.expires {
            return false;
        }
        if stamp == self.stamp {
            return true;
        }

        let is_growing = stamp.covered_bytes > self.seen_bytes;
        let reread_after = Duration::from_secs(stamp.covered_bytes / SCRUB_GROWING_BYTES_PER_SECOND);
        is_growing && now < self.at + reread_after
    }
}

/// The last check of each file.
#[derive(Default)]
pub(super) struct Ledger {
    /// Every file is read within this time.
    period: Duration,
    /// The files of this pass.
    files: HashMap<PathBuf, Checked>,
    /// The files of the last pass that this pass has not asked for yet.
    earlier: HashMap<PathBuf, Checked>,
}

impl Ledger {
    pub(super) fn new(period: Duration) -> Self {
        Self { period, ..Self::default() }
    }

    /// Forgets the files that the last pass has not asked for.
    pub(super) fn begin_pass(&mut self) {
        self.earlier = std::mem::take(&mut self.files);
    }

    /// Whether this pass must check `bytes` of a file. If so, the file counts as intact until [`Self::distrust`].
    pub(super) fn is_due(&mut self, path: PathBuf, bytes: u64, now: Duration) -> bool {
        // The check will report why the file cannot be reached.
        let Ok(file) = std::fs::metadata(&path) else { return true };
        let stamp = Stamp {
            inode: file.ino(),
            file_bytes: file.len(),
            changed_seconds: file.ctime(),
            changed_nanoseconds: file.ctime_nsec(),
            covered_bytes: bytes,
        };

        if let Some(last) = self.earlier.remove(&path)
            && last.is_valid(stamp, now)
        {
            self.files.insert(path, Checked { seen_bytes: bytes, ..last });
            return false;
        }

        let expires = now.saturating_add(self.validity(&path));
        self.files.insert(path, Checked { stamp, at: now, expires, seen_bytes: bytes });
        true
    }

    /// How long a check of this file counts: 50 to 90 % of the period, so that files of one age become due at different
    /// times. The last tenth is left for reading them.
    fn validity(&self, path: &Path) -> Duration {
        let share = 0.5 + (self.files.hasher().hash_one(path) % 400) as f64 / 1_000.0;
        self.period.mul_f64(share)
    }

    /// Makes the next pass check a file again, since its check has not passed.
    pub(super) fn distrust(&mut self, path: &Path) {
        self.files.remove(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_due_when_it_is_new_changed_distrusted_or_missing_and_within_each_period() {
        let folder = tempfile::tempdir().unwrap();
        let (path, mut ledger) = (folder.path().join("file"), Ledger::new(Duration::from_secs(1_000)));
        let is_due = |ledger: &mut Ledger, bytes, seconds| {
            ledger.begin_pass();
            ledger.is_due(path.clone(), bytes, Duration::from_secs(seconds))
        };
        std::fs::write(&path, "a").unwrap();
        let passes = [(1, 0), (1, 499), (1, 900), (1, 901), (2, 902), (2, 903)];
        assert_eq!(passes.map(|(bytes, at)| is_due(&mut ledger, bytes, at)), [true, false, true, false, true, false]);
        ledger.distrust(&path);
        assert!(is_due(&mut ledger, 2, 904));
        std::fs::write(&path, "ab").unwrap();
        assert!(is_due(&mut ledger, 2, 905) && !is_due(&mut ledger, 2, 906));
        std::fs::remove_file(&path).unwrap();
        assert!(is_due(&mut ledger, 2, 907) && is_due(&mut ledger, 2, 908));
    }

    #[test]
    fn a_growing_file_is_read_again_at_a_bounded_rate_and_once_more_when_it_has_stopped() {
        let (file, mut ledger) = (tempfile::NamedTempFile::new().unwrap(), Ledger::new(Duration::from_secs(86_400)));
        let mut is_due = |second: u64, more: u64| {
            ledger.begin_pass();
            ledger.is_due(file.path().into(), 60 * SCRUB_GROWING_BYTES_PER_SECOND + more, Duration::from_secs(second))
        };
        let passes = [(0, 0), (5, 1), (55, 2), (60, 3), (65, 4), (70, 4), (75, 4)];
        assert_eq!(passes.map(|(second, more)| is_due(second, more)), [true, false, false, true, false, true, false]);
    }
}
