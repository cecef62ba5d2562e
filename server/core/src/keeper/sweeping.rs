//! Removes compacted revisions from the index, and marks them as dead in the database.

use super::pacing::{Pause, SliceSize};
use super::{Event, Host, Keeper, Policy, Usage};
use crate::disk::Disk;
use crate::limits::{SNAPSHOT_LOG_BYTES_MIN, SWEEP_SLICES_MAX};
use crate::mvcc::HashJob;
use crate::outcome::Fatal;
use std::time::Duration;

/// The pause after a slice, as a multiple of the slice's time. Without it, apply and readers would get the lock for a
/// single turn between two slices.
const PAUSE_MULTIPLE: u32 = 2;

/// Revisions that a sweep must remove for each one that is written meanwhile. Above 1, so that it catches up.
const REMOVALS_PER_WRITE: u64 = 2;

#[derive(Default)]
pub(super) struct Swept {
    /// There is nothing more to do now.
    pub(super) is_finished: bool,
    /// All compacted revisions are removed, except those that open views need.
    pub(super) is_complete: bool,
}

pub(super) struct Sweeping {
    /// When the sweep in progress removed its first revision.
    since: Option<Duration>,
    /// The compaction whose sweep has ended last.
    ended_for: i64,
    /// An open view or a watcher keeps the sweep from going on.
    pub(super) is_held_back: bool,
    hash: Option<HashJob>,
    pace: Option<Pace>,
    size: SliceSize,
    pub(super) pause: Pause,
}

/// The progress of an unfinished sweep since its first slice.
struct Pace {
    /// Revisions in the index after that slice.
    records: u64,
    /// The compact revision at that time.
    compacted: i64,
    removed: u64,
}

impl Sweeping {
    pub(super) fn new(policy: &Policy) -> Self {
        let (size, pause) = (SliceSize::new(policy.slice_keys), Pause::default());
        Self { since: None, ended_for: -1, is_held_back: false, hash: None, pace: None, size, pause }
    }

    /// Does one slice of the compaction's hash, which the sweep waits for.
    fn hash_slice(&mut self, host: &impl Host, mut job: HashJob) -> Result<(), Fatal> {
        let stepped = job.step(&host.state().mvcc);
        match stepped {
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

    /// Removes one slice of revisions; returns whether none is left that may be removed.
    fn remove_slice(&mut self, host: &impl Host) -> bool {
        // The lock is taken first: a view that was opened before is seen here, and a later one reads only what is left.
        let (began, floor, compacted, sweep, ended) = host.with_mvcc(|mvcc| {
            let (began, floor) = (host.now(), host.oldest_view().min(host.dispatched()));
            (began, floor, mvcc.compact_revision(), mvcc.sweep(floor, self.size.keys()), host.now())
        });
        self.size.took(ended - began);
        // Trying again at once would only take the lock from others.
        self.is_held_back = floor < compacted && sweep.removed.is_empty() && sweep.hash.is_none();
        self.hash = sweep.hash;
        if !sweep.removed.is_empty() {
            self.since.get_or_insert(began);
            self.pace.iter_mut().for_each(|pace| pace.removed += sweep.removed.len() as u64);
            host.report(Event::Swept { revisions: sweep.removed.len(), took: ended - began });
            host.catalog_mut().remove(&sweep.removed);
        }
        if sweep.done && std::mem::replace(&mut self.ended_for, compacted) < compacted {
            host.report(Event::SweepEnded { compacted, took: self.since.take().map(|since| ended - since) });
        }
        sweep.done || self.is_held_back
    }
}

impl<D: Disk> Keeper<D> {
    /// Does one slice, or several if the sweep lags behind the writes.
    pub(super) fn step_sweep(&mut self, host: &impl Host, usage: &Usage) -> Result<Swept, Fatal> {
        let is_much_left = usage.unreclaimed > SNAPSHOT_LOG_BYTES_MIN.max(usage.live / 2);
        if self.sweeping.pause.is_on(host.now()) && !usage.is_urgent && !is_much_left && !self.sweep_lags(host) {
            return Ok(Swept { is_finished: true, is_complete: false });
        }
        let mut swept = self.paced_slice(host)?;
        for _ in 1..SWEEP_SLICES_MAX {
            if swept.is_finished || !self.sweep_lags(host) {
                break;
            }
            self.files.disk.give_way();
            swept = self.paced_slice(host)?;
        }
        Ok(swept)
    }

    /// Whether a further compaction came during the sweep. If that keeps happening, the sweep never ends.
    pub(super) fn is_sweep_overtaken(&self, host: &impl Host) -> bool {
        self.sweeping.pace.as_ref().is_some_and(|pace| host.state().mvcc.compact_revision() > pace.compacted)
    }

    fn sweep_lags(&self, host: &impl Host) -> bool {
        self.sweeping.pace.as_ref().is_some_and(|pace| {
            let written = (host.state().mvcc.tally().records + pace.removed).saturating_sub(pace.records);
            written * REMOVALS_PER_WRITE > pace.removed + self.policy.sweep_lag_max
        })
    }

    fn paced_slice(&mut self, host: &impl Host) -> Result<Swept, Fatal> {
        let (began, is_flushing, sweeping) = (host.now(), self.is_flushing(), &mut self.sweeping);
        let swept = match sweeping.hash.take() {
            Some(job) => sweeping.hash_slice(host, job).map(|()| Swept::default())?,
            None if is_flushing => Swept { is_finished: true, is_complete: false },
            None => {
                let is_complete = sweeping.remove_slice(host);
                Swept { is_finished: is_complete, is_complete }
            }
        };
        if swept.is_complete {
            sweeping.pace = None;
        } else if !swept.is_finished && sweeping.pace.is_none() {
            let state = host.state();
            let (records, compacted) = (state.mvcc.tally().records, state.mvcc.compact_revision());
            sweeping.pace = Some(Pace { records, compacted, removed: 0 });
        }
        let now = host.now();
        match swept.is_finished {
            true => sweeping.pause.end(),
            false => sweeping.pause.begin(now, (now - began) * PAUSE_MULTIPLE),
        }
        Ok(swept)
    }
}
