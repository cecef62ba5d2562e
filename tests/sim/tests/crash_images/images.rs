//! Makes crash images, and counts them by the activity that the crash interrupted.

use mechi_sim::tested_core::disk::crash_images::{Numbers, torn_power_cut};
use mechi_sim::tested_core::disk::sim::{Fate, SimDisk};
use mechi_sim::tested_core::types::{Index, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Runs `body` while the disk fails every operation from `stop` on, as if the process had died there.
pub(crate) fn halted_at<T>(disk: &SimDisk, stop: u64, body: impl FnOnce() -> T) -> T {
    disk.halt_at(stop);
    let result = body();
    disk.heal();
    result
}

/// A disk after a power cut that loses all unsynced writes, after one that tears them, and after a kill.
pub(crate) fn sample_crashes(disk: &SimDisk, numbers: &mut Numbers) -> [SimDisk; 3] {
    [disk.power_cut(|_| Fate::Lost), torn_power_cut(disk, numbers), disk.fork()]
}

/// The progress that a program had acknowledged when it was stopped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Promise {
    pub(crate) boot: u64,
    pub(crate) index: Index,
    pub(crate) term: Term,
}

/// The images that a test has seen, by their fingerprints.
#[derive(Default)]
pub(crate) struct Coverage {
    checked: BTreeSet<(u64, Promise)>,
    distinct: BTreeSet<u64>,
    distinct_by_activity: BTreeMap<&'static str, usize>,
    made: usize,
}

impl Coverage {
    /// Counts an image, and returns whether it needs a check.
    ///
    /// A known image needs one under a new promise: bytes that are legal before an acknowledgement are a loss after it.
    pub(crate) fn add(&mut self, activity: &'static str, image: &SimDisk, promise: Promise) -> bool {
        self.made += 1;

        let fingerprint = image.fingerprint();
        if self.distinct.insert(fingerprint) {
            *self.distinct_by_activity.entry(activity).or_default() += 1;
        }
        self.checked.insert((fingerprint, promise))
    }

    pub(crate) fn distinct(&self) -> usize {
        self.distinct.len()
    }

    pub(crate) fn covers(&self, activity: &str) -> bool {
        self.distinct_by_activity.contains_key(activity)
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "crash images: {} distinct of {} made", self.distinct(), self.made)?;
        for (activity, count) in &self.distinct_by_activity {
            write!(f, "\n  {activity}: {count}")?;
        }
        Ok(())
    }
}
