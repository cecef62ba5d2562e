//! Evicts flushed values from memory, and loads the newest versions again while the budget allows.

use super::pacing::{Pause, SliceSize};
use super::{Host, Keeper, Policy, Usage};
use crate::disk::Disk;
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;

/// The pause after a slice, as a multiple of the time for which it held the state's lock.
const PAUSE_MULTIPLE: u32 = 2;

pub(super) struct Caching {
    /// Bytes that the last eviction has left in memory, beside unflushed changes.
    pub(super) floor: u64,
    /// Memory has exceeded its limit, and is not down at the target yet.
    is_evicting: bool,
    /// The revision up to which history is evicted.
    history_evicted: i64,
    size: SliceSize,
    pub(super) pause: Pause,
}

impl Caching {
    pub(super) fn new(policy: &Policy) -> Self {
        let size = SliceSize::new(policy.slice_keys);
        Self { floor: 0, is_evicting: false, history_evicted: 0, size, pause: Pause::default() }
    }

    /// Returns whether any history was left.
    fn evict_history(&mut self, host: &impl Host) -> bool {
        // Synced watchers may still need the previous values of later changes.
        let through = host.dispatched().min(host.state().mvcc.flushed());
        if self.history_evicted >= through {
            return false;
        }
        if self.locked(host, |mvcc, keys| mvcc.evict_history(through, keys)) {
            self.history_evicted = through;
        }
        true
    }

    /// Evicts the oldest values, down to `target` bytes; returns whether that has to go on.
    fn evict_newest(&mut self, host: &impl Host, target: u64) -> Result<bool, Fatal> {
        let from = host.state().mvcc.cached_from();
        let heads = host.catalog().heads_from(host.store(), from)?;
        self.is_evicting = !heads.is_empty();
        for heads in heads.chunks(self.size.keys()) {
            self.is_evicting &= self.locked(host, |mvcc, _| mvcc.evict(heads, target));
        }
        if !self.is_evicting {
            let state = host.state();
            self.floor = state.mvcc.resident_bytes().saturating_sub(state.mvcc.unflushed_bytes());
        }
        Ok(self.is_evicting)
    }

    /// Loads the values of one frame; returns whether there was one.
    fn warm(&mut self, host: &impl Host) -> Result<bool, Fatal> {
        let end = host.state().mvcc.cached_from();
        let entries = host.catalog().entries_below(host.store(), end)?;
        Ok(!entries.is_empty() && self.locked(host, |mvcc, _| mvcc.warm(entries)))
    }

    /// Runs `slice` under the state's write lock with the number of keys that it may visit, and begins a pause.
    fn locked<T>(&mut self, host: &impl Host, slice: impl FnOnce(&mut Mvcc, usize) -> T) -> T {
        let (began, result, ended) = host.with_mvcc(|mvcc| (host.now(), slice(mvcc, self.size.keys()), host.now()));
        self.size.took(ended - began);
        self.pause.begin(ended, (ended - began) * PAUSE_MULTIPLE);
        result
    }
}

impl<D: Disk> Keeper<D> {
    /// Does one slice; returns whether there is more to do at once.
    pub(super) fn step_cache(&mut self, host: &impl Host, usage: &Usage) -> Result<bool, Fatal> {
        self.caching.floor = self.caching.floor.min(usage.resident);
        self.caching.is_evicting |= usage.resident > self.budget().limit;
        let (caching, budget) = (&mut self.caching, self.policy.budget);
        if caching.pause.is_on(host.now()) && !caching.is_evicting {
            return Ok(false);
        }
        caching.pause.end();
        if caching.evict_history(host) {
            Ok(true)
        } else if caching.is_evicting {
            caching.evict_newest(host, budget.target())
        } else {
            Ok(usage.cold_keys > 0 && usage.resident < budget.warm() && caching.warm(host)?)
        }
    }
}
