//! Keeps the member within its container's memory limit. It adjusts the budgets when the container is resized, and
//! closes connections that hold too much memory.

use super::handle::MemberHandle;
use crate::admission::{request_budget, response_budget};
use crate::allocator;
use crate::config::memory::Gauge;
use crate::limits::{
    MEMORY_CHECK_INTERVAL, MEMORY_CHECK_PAUSE_MIN, MEMORY_CHECK_TIGHT_INTERVAL, RESIDENT_MEMORY_SHARE,
};
use std::time::{Duration, Instant};

impl MemberHandle {
    /// Checks the memory periodically; runs until it is dropped. It does not touch the disk, which may hang.
    ///
    /// `memory_limit` and `max_request_bytes` are the values with which the member was opened.
    pub async fn guard_memory(self, mut memory_limit: u64, max_request_bytes: usize) {
        let gauge = Gauge::of_process();
        let mut elapsed = Duration::ZERO;
        loop {
            let usage = gauge.read();

            // If the keeper's queue is full, `resize` fails, and the next check tries again.
            if let Some(derived) = usage.derived_limit()
                && derived != memory_limit
                && self.0.keeper.resize(derived / RESIDENT_MEMORY_SHARE)
            {
                tracing::info!(from = memory_limit, to = derived, "the available memory has changed --memory-limit");
                memory_limit = derived;
                self.resize(memory_limit, max_request_bytes);
            }
            let is_tight = response_budget::BUDGET.shed(usage, elapsed);

            let interval = if is_tight { MEMORY_CHECK_TIGHT_INTERVAL } else { MEMORY_CHECK_INTERVAL };
            let began = Instant::now();
            // A flood of calls could fill the memory before the interval ends. So wake up early when the number of
            // calls grows fast, but keep a minimum pause between checks.
            if tokio::time::timeout(interval, response_budget::BUDGET.crowding()).await.is_ok() {
                tokio::time::sleep(MEMORY_CHECK_PAUSE_MIN).await;
            }

            // `shed` uses this time to find clients that do not read. Cap it, so that they are not blamed for a pause
            // of this process.
            elapsed = began.elapsed().min(interval);
        }
    }

    fn resize(&self, memory_limit: u64, max_request_bytes: usize) {
        allocator::configure(memory_limit);
        response_budget::configure(memory_limit);
        request_budget::configure(memory_limit, max_request_bytes);
        self.0.reads.set_cache_bytes(memory_limit / RESIDENT_MEMORY_SHARE);
    }
}
