//! Evicts flushed values from memory, and loads the newest versions again while the budget allows.

use super::work::{Look, Work};
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Fatal;
use parking_lot::RwLockWriteGuard;
use std::time::Instant;

/// The pause after a slice, as a multiple of the time for which it held the state's lock.
const REST: u32 = 2;

impl Work {
    /// Does one slice; returns whether there is more to do at once.
    pub(super) fn step_cache(&mut self, look: &Look) -> Result<bool, Fatal> {
        self.floor = self.floor.min(look.resident);
        self.is_evicting |= look.resident > self.budget().limit;
        if self.cache_rest.is_on() && !self.is_evicting {
            return Ok(false);
        }
        self.cache_rest.end();
        Ok(self.evict_history() || if self.is_evicting { self.evict_newest()? } else { self.warm(look)? })
    }

    /// Returns whether any history was left.
    fn evict_history(&mut self) -> bool {
        // Synced watchers may still need the previous values of later changes.
        let through = (self.hooks.dispatched)().min(self.state.read().mvcc.flushed());
        if self.history_evicted >= through {
            return false;
        }
        if self.locked(|mvcc, keys| mvcc.evict_history(through, keys)) {
            self.history_evicted = through;
        }
        true
    }

    /// Evicts the oldest values; returns whether that has to go on.
    fn evict_newest(&mut self) -> Result<bool, Fatal> {
        let (from, target) = (self.state.read().mvcc.cached_from(), self.config.budget.target());
        let heads = self.database.catalog.read().heads_from(&self.database.store, from)?;
        self.is_evicting = !heads.is_empty();
        for heads in heads.chunks(self.cache_size.keys()) {
            self.is_evicting &= self.locked(|mvcc, _| mvcc.evict(heads, target));
        }
        if !self.is_evicting {
            let mvcc = &self.state.read().mvcc;
            self.floor = mvcc.resident_bytes().saturating_sub(mvcc.unflushed_bytes());
        }
        Ok(self.is_evicting)
    }

    /// Loads the values of one frame; returns whether there was one.
    fn warm(&mut self, look: &Look) -> Result<bool, Fatal> {
        if look.cold_keys == 0 || look.resident >= self.config.budget.warm() {
            return Ok(false);
        }
        let end = self.state.read().mvcc.cached_from();
        let entries = self.database.catalog.read().entries_below(&self.database.store, end)?;
        Ok(!entries.is_empty() && self.locked(|mvcc, _| mvcc.warm(entries)))
    }

    /// Runs `slice` under the state's write lock with the number of keys that it may visit, and begins a pause.
    fn locked<T>(&mut self, slice: impl FnOnce(&mut Mvcc, usize) -> T) -> T {
        let mut state = self.state.write();
        let began = Instant::now();
        let result = slice(&mut state.mvcc, self.cache_size.keys());
        let took = began.elapsed();
        RwLockWriteGuard::unlock_fair(state);
        self.cache_size.took(took);
        self.cache_rest.begin(took * REST);
        result
    }
}
