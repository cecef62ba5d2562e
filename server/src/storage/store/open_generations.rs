//! The generations that are in use, and the bound on their caches.
//!
//! sled does not keep its cache within the configured capacity. So this module counts the bytes that are read from or
//! written to each generation, and empties the fullest cache whenever the total exceeds the bound.

use super::sealed::Sealed;
use super::sled::Sled;
use super::workers::Workers;
use crate::fatal::guarded;
use crate::limits::{
    STORE_CACHE_BYTES_MIN, STORE_CACHE_IDLE_TIME, STORE_CACHE_SCAN_BYTES_MAX, STORE_CACHE_TRIM_BYTES_MIN,
    STORE_CACHE_TRIM_INTERVAL,
};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

#[derive(Debug)]
pub(super) struct OpenGenerations {
    by_id: Mutex<BTreeMap<u64, Arc<Generation>>>,
    /// The bound on the blocks in sled's caches.
    cache_bytes_max: AtomicU64,
    trimmed_at: Mutex<Instant>,
    /// The time at which a block last entered a cache.
    used_at: Mutex<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Generation {
    /// `None` until its first use. The lock is held only to clone or replace the value.
    files: RwLock<Option<Files>>,
    /// Held while a sealed generation is opened or healed. It says whether an attempt to heal it has failed.
    pub(super) is_beyond_healing: Mutex<bool>,
    /// Bytes that were read or written since its cache was emptied.
    cached_bytes: AtomicU64,
}

/// How a generation is read.
#[derive(Clone, Debug)]
pub(super) enum Files {
    Growing(Sled),
    Sealed(Arc<Sealed>),
}

impl Generation {
    pub(super) fn files(&self) -> Option<Files> {
        self.files.read().clone()
    }

    pub(super) fn set_files(&self, files: Files) {
        let replaced = self.files.write().replace(files);
        drop(replaced);
        self.reset_cached_bytes();
    }

    /// Its sled database, unless it is sealed.
    pub(super) fn sled(&self) -> Option<Sled> {
        match self.files()? {
            Files::Growing(sled) => Some(sled),
            Files::Sealed(_) => None,
        }
    }

    fn cached_bytes(&self) -> u64 {
        self.cached_bytes.load(Relaxed)
    }

    fn reset_cached_bytes(&self) {
        self.cached_bytes.store(0, Relaxed);
    }
}

impl OpenGenerations {
    pub(super) fn new() -> Self {
        Self {
            by_id: Mutex::default(),
            cache_bytes_max: STORE_CACHE_BYTES_MIN.into(),
            trimmed_at: Mutex::new(Instant::now()),
            used_at: Mutex::new(Instant::now()),
        }
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.by_id.lock().keys().copied().collect()
    }

    pub(super) fn get_or_insert(&self, id: u64) -> Arc<Generation> {
        self.by_id.lock().entry(id).or_default().clone()
    }

    /// Forgets a generation, and returns its sled database unless it is sealed.
    pub(super) fn remove(&self, id: u64) -> Option<Sled> {
        self.by_id.lock().remove(&id)?.sled()
    }

    /// Closes all generations on a worker thread, because closing may hang.
    pub(super) fn close_in_background(&mut self, workers: &Workers) {
        let generations = std::mem::take(self.by_id.get_mut());
        if !generations.is_empty() {
            workers.spawn(move || drop(guarded(move || drop(generations))));
        }
    }

    /// The bytes in all caches.
    pub(super) fn cached_bytes(&self) -> u64 {
        self.by_id.lock().values().map(|generation| generation.cached_bytes()).sum()
    }

    /// Counts `bytes` that have entered a generation's cache, and enforces the bound.
    pub(super) fn count_cached(&self, id: u64, bytes: usize, workers: &Workers) {
        *self.used_at.lock() = Instant::now();
        if let Some(generation) = self.by_id.lock().get(&id) {
            generation.cached_bytes.fetch_add(bytes as u64, Relaxed);
        }

        self.trim_caches(self.cache_bytes_max.load(Relaxed), workers);
    }

    /// Sets the bound on the caches. At intervals, this also trims them towards their minimum size, or towards zero if
    /// they are idle.
    pub(super) fn tend_caches(&self, bytes_max: u64, workers: &Workers) {
        self.cache_bytes_max.store(bytes_max.max(STORE_CACHE_BYTES_MIN), Relaxed);

        let mut trimmed_at = self.trimmed_at.lock();
        if trimmed_at.elapsed() >= STORE_CACHE_TRIM_INTERVAL {
            *trimmed_at = Instant::now();
            let is_idle = self.used_at.lock().elapsed() >= STORE_CACHE_IDLE_TIME;
            self.trim_caches(if is_idle { 0 } else { STORE_CACHE_BYTES_MIN }, workers);
        }
    }

    /// Empties the fullest cache on a worker thread, if all caches together exceed `bytes_max`.
    fn trim_caches(&self, bytes_max: u64, workers: &Workers) {
        let generations = self.by_id.lock();
        let Some(fullest) = generations.values().max_by_key(|generation| generation.cached_bytes()) else { return };

        // Emptying a cache costs the same however full it is. If the fullest cache is large, that cost pays off sooner,
        // so a tighter limit applies.
        let frees_much = fullest.cached_bytes() >= STORE_CACHE_TRIM_BYTES_MIN;
        let bytes_max = if frees_much { bytes_max.min(STORE_CACHE_SCAN_BYTES_MAX) } else { bytes_max };
        let total_bytes: u64 = generations.values().map(|generation| generation.cached_bytes()).sum();
        if total_bytes <= bytes_max {
            return;
        }

        fullest.reset_cached_bytes();
        if let Some(sled) = fullest.sled() {
            // An error can be ignored here, because the next read or write will fail too.
            workers.spawn(move || drop(guarded(move || sled.empty_cache())));
        }
    }
}
