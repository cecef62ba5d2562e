//! Keeps the member within its container's memory limit. It adjusts the budgets when the container is resized, and
//! closes connections that hold too much memory.

use super::handle::MemberHandle;
use crate::admission::{pool, request_budget};
use crate::allocator;
use crate::config::memory::Gauge;
use crate::config::shares::Shares;
use crate::limits::{MEMORY_CHECK_INTERVAL, MEMORY_CHECK_PAUSE_MIN, MEMORY_CHECK_TIGHT_INTERVAL};
use std::time::{Duration, Instant};

impl MemberHandle {
    /// Checks the memory periodically; runs until it is dropped. It does not touch the disk, which may hang.
    ///
    /// `memory_limit` is the value with which the member was opened, and `divide` gives the shares of another one.
    pub async fn guard_memory(self, mut memory_limit: u64, divide: impl Fn(u64) -> Shares) {
        let gauge = Gauge::of_process();
        let mut elapsed = Duration::ZERO;
        loop {
            let usage = gauge.read();
            self.metrics().mechi.memory_used_ratio.set(usage.charged_bytes as f64 / usage.limit_bytes.max(1) as f64);

            // If the keeper's queue is full, `resize` fails, and the next check tries again.
            if let Some(derived) = usage.derived_limit()
                && derived != memory_limit
                && self.0.keeper.resize(divide(derived).records)
            {
                tracing::info!(from = memory_limit, to = derived, "the available memory has changed --memory-limit");
                memory_limit = derived;
                self.resize(memory_limit, &divide(derived));
            }
            let is_tight = pool::POOL.shed(usage, elapsed);

            let interval = if is_tight { MEMORY_CHECK_TIGHT_INTERVAL } else { MEMORY_CHECK_INTERVAL };
            let began = Instant::now();
            // A flood of calls could fill the memory before the interval ends. So wake up early when the number of
            // calls grows fast, but keep a minimum pause between checks.
            if tokio::time::timeout(interval, pool::POOL.crowding()).await.is_ok() {
                tokio::time::sleep(MEMORY_CHECK_PAUSE_MIN).await;
            }

            // `shed` uses this time to find clients that do not read. Cap it, so that they are not blamed for a pause
            // of this process.
            elapsed = began.elapsed().min(interval);
        }
    }

    fn resize(&self, memory_limit: u64, shares: &Shares) {
        allocator::configure(memory_limit);
        request_budget::configure(shares);
        self.0.reads.set_cache_bytes(shares.records);
    }
}
