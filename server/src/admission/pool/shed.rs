//! Decides which connections to close when their responses, sockets or open calls take too much memory.

use super::{Outbox, Pool};
use crate::config::memory::Usage;
use crate::limits::{
    CALL_BYTES, CONNECTION_BYTES, CONNECTIONS_MEMORY_SHARE, MEMORY_CRITICAL_PERCENT, MEMORY_SHORT_PERCENT,
    STALL_TIME_MAX,
};
use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The memory that one connection holds, as measured by one check.
struct Holder {
    outbox: Arc<Outbox>,
    /// Its bytes in the pool and in its socket.
    bytes: usize,
    socket_bytes: usize,
    /// `bytes`, and the estimated state of the connection and its calls.
    all_bytes: usize,
    stalled_for: Duration,
}

impl Pool {
    /// Closes connections if that is necessary to free memory. `elapsed` is the time since the last call. Returns
    /// whether to check again soon.
    ///
    /// There is one rule. If connections exceed a bound, the *stalled* ones are closed, whose clients have stopped
    /// reading: the largest first, and only as many as it takes. The bounds are the pool, and a share of the process's
    /// memory while that is short. Once it is critical, the other connections follow.
    pub fn shed(&self, memory: Usage, elapsed: Duration) -> bool {
        let is_short = memory.exceeds(MEMORY_SHORT_PERCENT);
        let is_critical = memory.exceeds(MEMORY_CRITICAL_PERCENT);
        self.charges_tiny_responses.store(is_short, Relaxed);

        let outboxes: Vec<_> = self.outboxes.lock().iter().filter_map(Weak::upgrade).collect();
        let mut holders: Vec<_> = outboxes.into_iter().rev().map(|outbox| outbox.measure(elapsed)).collect();
        let sum = |bytes: fn(&Holder) -> usize| holders.iter().map(bytes).sum::<usize>();

        // A full pool is freed by a quarter, so that it does not fill again at once.
        let in_pool = self.response_bytes() + self.request_bytes() + sum(|holder| holder.socket_bytes);
        let is_used_up = in_pool >= self.bytes_max();
        let mut over_pool = if is_used_up { in_pool - self.bytes_max() / 4 * 3 } else { 0 };

        let in_process = in_pool + sum(|holder| holder.all_bytes - holder.bytes);
        let share = usize::try_from(memory.limit_bytes / CONNECTIONS_MEMORY_SHARE).unwrap_or(usize::MAX);
        let mut over_share = if is_short { in_process.saturating_sub(share) } else { 0 };

        // The sort is stable, so the newest connection comes first among equal ones.
        holders.sort_by_key(|holder| Reverse((!holder.stalled_for.is_zero(), holder.all_bytes)));
        for holder in holders {
            if holder.stalled_for >= STALL_TIME_MAX && over_pool + over_share > 0 {
                holder.outbox.close("the client does not read, and its responses hold needed memory");
            } else if is_critical && over_share > 0 {
                holder
                    .outbox
                    .close("memory is nearly used up, and this connection has the most open calls or responses");
            } else {
                continue;
            }
            over_pool = over_pool.saturating_sub(holder.bytes);
            over_share = over_share.saturating_sub(holder.all_bytes);
        }
        is_short || is_used_up
    }
}

impl Outbox {
    /// Measures the connection's bytes, and adds `elapsed` to its stall or ends the stall.
    fn measure(self: Arc<Self>, elapsed: Duration) -> Holder {
        let queued = self.socket.as_ref().map(|socket| socket.measure()).unwrap_or_default();
        let held = self.held.load(Relaxed);
        let has_progressed = self.has_progressed.swap(false, Relaxed);
        let is_stalled = (!has_progressed && held > 0) || queued.is_stuck;

        let stalled_for = self.update_stall(is_stalled, elapsed);
        let bytes = held + self.writes.load(Relaxed) + queued.bytes;
        let all_bytes = bytes + CONNECTION_BYTES as usize + self.calls.load(Relaxed) * CALL_BYTES as usize;
        Holder { outbox: self, bytes, socket_bytes: queued.bytes, all_bytes, stalled_for }
    }

    /// Begins, extends or ends the connection's stall, and returns its length.
    fn update_stall(&self, is_stalled: bool, elapsed: Duration) -> Duration {
        let mut stall = self.stalled_for.lock();
        if !is_stalled {
            *stall = None;
            return Duration::ZERO;
        }

        // A new stall begins at zero, since the bytes may have come just before this check.
        let length = stall.map_or(Duration::ZERO, |so_far| so_far + elapsed);
        *stall = Some(length);
        length
    }
}
