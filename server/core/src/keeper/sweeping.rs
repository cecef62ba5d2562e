//! The sweep removes compacted revisions from the index, and marks their records as dead in the database.
//!
//! A compaction only moves the compact revision. The sweep does the work later, in slices under the state's write lock,
//! with pauses for apply and readers. If writes add revisions faster than such a sweep removes them, the index would
//! grow without bound. So a sweep that *lags* skips its pauses, and gets several slices in a step.
//!
//! # Invariants
//!
//! - No revision is removed while an open view or a synced watcher needs it.
//! - No revision is removed during a flush, or while the compaction's hash (the checksum that `HashKV` returns) is
//!   computed.

use super::pacing::{Pause, SliceSize};
use super::usage::Usage;
use super::{Event, Host, Keeper, Policy};
use crate::disk::Disk;
use crate::limits::{CHECKPOINT_LOG_BYTES, SWEEP_SLICES_MAX};
use crate::mvcc::{HashJob, Sweep};
use crate::outcome::Fatal;
use std::time::Duration;

/// The pause after a slice, as a multiple of the slice's time. Without it, apply and readers would get the lock for a
/// single turn between two slices.
const PAUSE_MULTIPLE: u32 = 2;

/// Revisions that a sweep must remove for each revision that is written meanwhile. This is above 1, so that the sweep
/// catches up.
const REMOVALS_PER_WRITE: u64 = 2;

/// Where the sweep stands after a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SweepStatus {
    /// It has done a slice, and more follow.
    Running,
    /// It waits for the end of its pause, or of a flush.
    Waiting,
    /// All compacted revisions are removed, except those that open views or watchers need.
    Complete,
}

/// The state of the sweep between two steps.
pub(super) struct Sweeping {
    /// When the sweep in progress removed its first revision.
    first_removal: Option<Duration>,
    /// The compact revision of the last sweep that has ended.
    swept_revision: i64,
    /// An open view or a watcher needs the remaining compacted revisions.
    pub(super) is_held_back: bool,
    /// The compaction's hash, while it is computed.
    hash: Option<HashJob>,
    pace: Option<Pace>,
    slice_size: SliceSize,
    pub(super) pause: Pause,
}

/// The progress of an unfinished sweep since its first slice.
struct Pace {
    /// The number of revisions in the index after the first slice.
    records: u64,
    /// The compact revision at that time.
    compacted: i64,
    /// The number of revisions that were removed since.
    removed: u64,
}

/// The result of one slice under the state's write lock.
struct Slice {
    sweep: Sweep,
    /// The oldest revision that views and watchers need.
    floor: i64,
    compacted: i64,
    began: Duration,
    ended: Duration,
}

impl<D: Disk> Keeper<D> {
    /// Does one slice, or several if the sweep lags behind the writes.
    pub(super) fn step_sweep(&mut self, host: &impl Host, usage: &Usage) -> Result<SweepStatus, Fatal> {
        if self.sweeping.pause.is_active(host.now()) && self.may_sweep_pause(host, usage) {
            return Ok(SweepStatus::Waiting);
        }

        let mut status = self.sweep_slice(host)?;
        for _ in 1..SWEEP_SLICES_MAX {
            if status != SweepStatus::Running || !self.sweep_lags(host) {
                break;
            }
            self.files.disk.give_way();
            status = self.sweep_slice(host)?;
        }
        Ok(status)
    }

    /// Whether another compaction was applied during the sweep. If that keeps happening, the sweep never ends.
    pub(super) fn is_sweep_overtaken(&self, host: &impl Host) -> bool {
        self.sweeping.pace.as_ref().is_some_and(|pace| host.state().mvcc.compact_revision() > pace.compacted)
    }

    fn may_sweep_pause(&self, host: &impl Host, usage: &Usage) -> bool {
        let is_much_left = usage.unreclaimed_bytes > CHECKPOINT_LOG_BYTES.max(usage.live_bytes / 2);
        !usage.is_urgent && !is_much_left && !self.sweep_lags(host)
    }

    fn sweep_lags(&self, host: &impl Host) -> bool {
        let Some(pace) = &self.sweeping.pace else { return false };
        // The revisions written since the sweep began: the index's growth, plus those that the sweep has removed.
        let written = (host.state().mvcc.tally().records + pace.removed).saturating_sub(pace.records);
        written * REMOVALS_PER_WRITE > pace.removed + self.policy.sweep_lag_max
    }

    /// Hashes or removes one slice, and begins the pause after it.
    fn sweep_slice(&mut self, host: &impl Host) -> Result<SweepStatus, Fatal> {
        let began = host.now();
        let status = if let Some(job) = self.sweeping.hash.take() {
            self.sweeping.hash_slice(host, job)?;
            SweepStatus::Running
        } else if self.is_flushing() {
            SweepStatus::Waiting
        } else {
            self.sweeping.remove_slice(host)
        };
        self.sweeping.track_pace(host, status);

        let now = host.now();
        if status == SweepStatus::Running {
            self.sweeping.pause.begin(now, (now - began) * PAUSE_MULTIPLE);
        } else {
            self.sweeping.pause.end();
        }
        Ok(status)
    }
}

impl Sweeping {
    pub(super) fn new(policy: &Policy) -> Self {
        Self {
            first_removal: None,
            swept_revision: -1,
            is_held_back: false,
            hash: None,
            pace: None,
            slice_size: SliceSize::new(policy.slice_keys),
            pause: Pause::default(),
        }
    }

    /// Computes one slice of the compaction's hash.
    fn hash_slice(&mut self, host: &impl Host, mut job: HashJob) -> Result<(), Fatal> {
        let has_more = job.step(&host.state().mvcc);
        match has_more {
            Ok(true) => self.hash = Some(job),
            Ok(false) => {
                let hash = job.finish()?;
                host.with_mvcc(|mvcc| mvcc.remember_hash(hash));
            }
            // The revision was compacted meanwhile, so its hash can no longer be requested.
            Err(_) => {}
        }
        Ok(())
    }

    /// Removes one slice of revisions from the index and from the catalog.
    fn remove_slice(&mut self, host: &impl Host) -> SweepStatus {
        debug_assert!(self.hash.is_none(), "the hash needs the revisions that the sweep removes");
        let Slice { sweep, floor, compacted, began, ended } = self.remove_from_index(host);
        self.slice_size.adapt(ended - began);
        self.is_held_back = floor < compacted && sweep.removed.is_empty() && sweep.hash.is_none();
        self.hash = sweep.hash;

        if !sweep.removed.is_empty() {
            self.first_removal.get_or_insert(began);
            if let Some(pace) = &mut self.pace {
                pace.removed += sweep.removed.len() as u64;
            }
            host.report(Event::Swept { revisions: sweep.removed.len(), took: ended - began });
            host.catalog_mut().remove(&sweep.removed);
        }

        if sweep.done {
            if self.swept_revision < compacted {
                let took = self.first_removal.take().map(|first_removal| ended - first_removal);
                host.report(Event::SweepEnded { compacted, took });
            }
            self.swept_revision = compacted;
        }

        // A sweep that is held back counts as complete. Trying again at once would only take the lock from others.
        if sweep.done || self.is_held_back { SweepStatus::Complete } else { SweepStatus::Running }
    }

    fn remove_from_index(&self, host: &impl Host) -> Slice {
        host.with_mvcc(|mvcc| {
            let began = host.now();
            // The floor is read under the lock, so no view can open between this reading and the removal.
            let compacted = mvcc.compact_revision();
            let floor = host.oldest_view(compacted).min(host.dispatched());
            let sweep = mvcc.sweep(floor, self.slice_size.keys());
            Slice { sweep, floor, compacted, began, ended: host.now() }
        })
    }

    /// Starts to measure the pace after a sweep's first slice, and stops after its last.
    fn track_pace(&mut self, host: &impl Host, status: SweepStatus) {
        match status {
            SweepStatus::Running if self.pace.is_none() => {
                let mvcc = &host.state().mvcc;
                let records = mvcc.tally().records;
                self.pace = Some(Pace { records, compacted: mvcc.compact_revision(), removed: 0 });
            }
            SweepStatus::Running | SweepStatus::Waiting => {}
            SweepStatus::Complete => self.pace = None,
        }
    }
}
