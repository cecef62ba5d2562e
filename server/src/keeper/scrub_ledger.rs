//! Decides which files the scrubber must read in a pass: files that are new or changed, and files whose last check is
//! too old.
//!
//! A write by any program changes a file's metadata, so the next pass checks the file. Damage below the file system
//! leaves the metadata unchanged, and is found when the last check expires, within the scrub period. A file that the
//! member appends to changes constantly, so it is read again only at a limited rate.

use crate::limits::SCRUB_GROWING_BYTES_PER_SECOND;
use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The metadata by which a change to a file is detected.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Fingerprint {
    inode: u64,
    file_bytes: u64,
    changed_seconds: i64,
    changed_nanoseconds: i64,
    /// The number of bytes that a check reads. In a preallocated file, this grows while `file_bytes` stays constant.
    covered_bytes: u64,
}

/// The last check of a file.
#[derive(Clone, Copy)]
struct Checked {
    fingerprint: Fingerprint,
    at: Duration,
    /// When the next check is due if the file does not change.
    expires: Duration,
    /// The file's `covered_bytes` in the previous pass, even if that pass skipped the check. It shows whether the file
    /// is still growing.
    seen_bytes: u64,
}

impl Checked {
    /// Whether this check is still valid for a file that now has this `fingerprint`.
    fn is_valid(&self, fingerprint: Fingerprint, now: Duration) -> bool {
        if now >= self.expires {
            return false;
        }
        if fingerprint == self.fingerprint {
            return true;
        }

        let is_growing = fingerprint.covered_bytes > self.seen_bytes;
        let reread_after = Duration::from_secs(fingerprint.covered_bytes / SCRUB_GROWING_BYTES_PER_SECOND);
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
    /// The files of the previous pass for which this pass has not called [`Self::is_due`] yet.
    earlier: HashMap<PathBuf, Checked>,
}

impl Ledger {
    pub(super) fn new(period: Duration) -> Self {
        Self { period, ..Self::default() }
    }

    /// Starts a new pass. This forgets every file that the previous pass did not ask about, such as a deleted file.
    pub(super) fn begin_pass(&mut self) {
        self.earlier = std::mem::take(&mut self.files);
    }

    /// Whether this pass must check the file at `path`, of which `bytes` are in use. If so, the check is recorded as
    /// passed in advance; call [`Self::distrust`] if it fails.
    pub(super) fn is_due(&mut self, path: PathBuf, bytes: u64, now: Duration) -> bool {
        // The check will report why the file cannot be reached.
        let Ok(file) = std::fs::metadata(&path) else { return true };
        let fingerprint = Fingerprint {
            inode: file.ino(),
            file_bytes: file.len(),
            changed_seconds: file.ctime(),
            changed_nanoseconds: file.ctime_nsec(),
            covered_bytes: bytes,
        };

        if let Some(last) = self.earlier.remove(&path)
            && last.is_valid(fingerprint, now)
        {
            self.files.insert(path, Checked { seen_bytes: bytes, ..last });
            return false;
        }

        let expires = now.saturating_add(self.validity(&path));
        self.files.insert(path, Checked { fingerprint, at: now, expires, seen_bytes: bytes });
        true
    }

    /// How long a check of this file stays valid: between 50% and 90% of the period, depending on the path's hash. So
    /// files that were checked together become due at different times, and 10% of the period remains to read them.
    fn validity(&self, path: &Path) -> Duration {
        let jitter_permille = self.files.hasher().hash_one(path) % 400;
        let share = 0.5 + jitter_permille as f64 / 1_000.0;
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
