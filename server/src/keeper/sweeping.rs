//! Removes compacted revisions from the index, and marks them as dead in the database.

use super::work::{Look, Work};
use crate::failpoint::failpoint;
use crate::limits::{SWEEP_LAG_MAX, SWEEP_SLICES_MAX};
use mechi_core::limits::SNAPSHOT_LOG_BYTES_MIN;
use mechi_core::outcome::Fatal;
use parking_lot::{RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

#[derive(Default)]
pub(super) struct Swept {
    /// There is nothing more to do now.
    pub(super) finished: bool,
    /// All compacted revisions are removed, except those that open views need.
    pub(super) nothing_left: bool,
}

/// The pause after a slice, as a multiple of the slice's time. Apply and every reader wait for a slice. Without a pause each of
/// them would get the lock for a single turn only, which on a busy machine kept a member from answering for a second.
const REST: u32 = 2;

/// Revisions that a sweep must remove for each one that is written meanwhile. Above 1, so that it catches up.
const REMOVALS_PER_WRITE: u64 = 2;

/// Compares the progress of an unfinished sweep with the writes since its first slice.
pub(super) struct Pace {
    /// Revisions in the index after that slice.
    records: u64,
    /// The compact revision at that time.
    compacted: i64,
    removed: u64,
}

impl Pace {
    /// Whether the sweep lags, now that the index has this many `records`.
    fn lags(&self, records: u64) -> bool {
        let written = (records + self.removed).saturating_sub(self.records);
        written * REMOVALS_PER_WRITE > self.removed + SWEEP_LAG_MAX
    }
}

impl Work {
    /// Does one slice, or several if the sweep lags behind the writes.
    pub(super) fn step_sweep(&mut self, look: &Look) -> Result<Swept, Fatal> {
        if self.is_sweep_resting(look) {
            return Ok(Swept { finished: true, nothing_left: false });
        }
        let mut swept = self.paced_slice()?;
        for _ in 1..SWEEP_SLICES_MAX {
            if swept.finished || !self.sweep_lags() {
                break;
            }
            mechi_bulk::give_way();
            swept = self.paced_slice()?;
        }
        Ok(swept)
    }

    /// Whether a further compaction came during the sweep. If that keeps happening, the sweep never ends.
    pub(super) fn is_sweep_overtaken(&self) -> bool {
        self.sweep_pace.as_ref().is_some_and(|pace| self.state.read().mvcc.compact_revision() > pace.compacted)
    }

    fn sweep_lags(&self) -> bool {
        self.sweep_pace.as_ref().is_some_and(|pace| pace.lags(self.state.read().mvcc.tally().records))
    }

    fn paced_slice(&mut self) -> Result<Swept, Fatal> {
        let begun = Instant::now();
        let swept = self.sweep_slice()?;
        if swept.nothing_left {
            self.sweep_pace = None;
        } else if !swept.finished && self.sweep_pace.is_none() {
            let mvcc = &self.state.read().mvcc;
            self.sweep_pace =
                Some(Pace { records: mvcc.tally().records, compacted: mvcc.compact_revision(), removed: 0 });
        }
        match swept.finished {
            true => self.sweep_rest.end(),
            false => self.sweep_rest.begin(begun.elapsed() * REST),
        }
        Ok(swept)
    }

    /// Whether the sweep pauses now: not if it lags, or much is left to remove.
    fn is_sweep_resting(&self, look: &Look) -> bool {
        let is_much_left = look.unreclaimed > SNAPSHOT_LOG_BYTES_MIN.max(look.live / 2);
        self.sweep_rest.is_on() && !self.is_urgent(look) && !is_much_left && !self.sweep_lags()
    }

    fn sweep_slice(&mut self) -> Result<Swept, Fatal> {
        if let Some(job) = &mut self.hash {
            let state = self.state.read();
            let stepped = job.step(&state.mvcc);
            // A waiting thread gets the lock before the next slice.
            RwLockReadGuard::unlock_fair(state);
            let more = match stepped {
                Ok(more) => more,
                // The revision was compacted meanwhile, so its hash can no longer be requested.
                Err(_) => {
                    self.hash = None;
                    return Ok(Swept::default());
                }
            };
            if !more && let Some(job) = self.hash.take() {
                let hash = job.finish()?;
                self.state.write().mvcc.remember_hash(hash);
            }
            return Ok(Swept::default());
        }
        // During a flush the sweep stops here.
        let mut swept = Swept { finished: true, nothing_left: false };
        if self.flush.is_none() {
            // The lock is taken first: a view that was opened before is seen here, and a later one reads only what is left.
            let mut state = self.state.write();
            let began = Instant::now();
            let floor = (self.hooks.floor)().min((self.hooks.dispatched)());
            let compacted = state.mvcc.compact_revision();
            let sweep = state.mvcc.sweep(floor, self.sweep_size.keys());
            self.sweep_size.took(began.elapsed());
            RwLockWriteGuard::unlock_fair(state);
            // An open view holds the sweep back. Trying again at once would only take the lock from others.
            let held_back = floor < compacted && sweep.removed.is_empty() && sweep.hash.is_none();
            swept.finished = sweep.done || held_back;
            swept.nothing_left = swept.finished;
            if !sweep.removed.is_empty() {
                self.hooks.swept(sweep.removed.len(), began.elapsed());
                self.sweeping_since.get_or_insert(began);
            }
            if let Some(since) = self.sweeping_since.take_if(|_| sweep.done) {
                let milliseconds = since.elapsed().as_secs_f64() * 1e3;
                self.hooks.metrics.mvcc.db_compaction_total_duration_milliseconds.observe(milliseconds);
            }
            failpoint!(if !sweep.removed.is_empty(), "compact_mid_batch");
            if sweep.done && std::mem::replace(&mut self.swept_for, compacted) < compacted {
                failpoint!("compact_after_batch_before_finish");
                tracing::info!("compact-revision" = compacted, "finished scheduled compaction");
            }
            self.hash = sweep.hash;
            if let Some(pace) = &mut self.sweep_pace {
                pace.removed += sweep.removed.len() as u64;
            }
            if !sweep.removed.is_empty() {
                self.database.catalog.write().remove(&sweep.removed);
                failpoint!(if sweep.done, "compact_after_finish");
            }
        }
        Ok(swept)
    }
}
