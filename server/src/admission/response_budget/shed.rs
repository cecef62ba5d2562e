//! Decides which connections to close when their responses, sockets or open calls take too much memory.

use super::{Budget, Outbox};
use crate::config::memory::Usage;
use crate::limits::{
    CALL_BYTES, CALLS_MEMORY_SHARE, CONNECTION_BYTES, MEMORY_CRITICAL_PERCENT, MEMORY_SHORT_PERCENT,
    STALL_CRITICAL_TIME_MAX, STALL_TIME_MAX,
};
use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The memory that one connection holds, as measured by one check.
struct Holder {
    outbox: Arc<Outbox>,
    /// Its bytes in the budget and in its socket.
    bytes: usize,
    socket_bytes: usize,
    stalled_for: Duration,
}

impl Budget {
    /// Closes connections if that is necessary to free memory. `elapsed` is the time since the last call. Returns
    /// whether to check again soon. A connection is *stalled* if its client has stopped reading.
    ///
    /// - While responses and the sockets' send queues together exceed the budget, it closes the stalled connections
    ///   that hold the most bytes, until a quarter of the budget would be free.
    /// - While memory is short, it closes all stalled ones, since their open calls take memory outside the budget.
    /// - While memory is critical, a shorter stall is enough, and it also closes the connections with the most open
    ///   calls. Even tiny responses are then charged, so that a client that leaves them unread counts as stalled.
    pub fn shed(&self, memory: Usage, elapsed: Duration) -> bool {
        let is_short = memory.exceeds(MEMORY_SHORT_PERCENT);
        let is_critical = memory.exceeds(MEMORY_CRITICAL_PERCENT);
        self.charges_tiny_responses.store(is_critical, Relaxed);

        let outboxes: Vec<_> = self.outboxes.lock().iter().filter_map(Weak::upgrade).collect();
        let mut holders: Vec<_> = outboxes.into_iter().map(|outbox| outbox.measure(elapsed)).collect();
        let used = self.used() + holders.iter().map(|holder| holder.socket_bytes).sum::<usize>();
        let is_used_up = used >= self.bytes_max();
        if is_critical {
            close_crowded(&holders, memory);
        }

        let stall_max = if is_critical { STALL_CRITICAL_TIME_MAX } else { STALL_TIME_MAX };
        holders.retain(|holder| holder.stalled_for >= stall_max);
        if is_short && !holders.is_empty() {
            tracing::warn!(connections = holders.len(), "memory runs short: closing connections that are not read");
            close_stalled(holders, usize::MAX);
        } else if is_used_up {
            let target_bytes = self.bytes_max() / 4 * 3;
            close_stalled(holders, used - target_bytes);
        }
        is_short || is_used_up
    }
}

/// Closes the fullest connections until `excess` bytes would be free.
fn close_stalled(mut holders: Vec<Holder>, mut excess: usize) {
    holders.sort_by_key(|holder| Reverse(holder.bytes));
    for holder in holders {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(holder.bytes);
        holder.outbox.close("the client does not read, and its responses hold needed memory");
    }
}

/// Closes the connections with the most open calls, until all connections and calls are within their share of the
/// memory, `CALLS_MEMORY_SHARE`.
///
/// Within that share they are not the cause of the shortage, and closing them would only add an outage.
fn close_crowded(holders: &[Holder], memory: Usage) {
    let mut sizes = Vec::new();
    // The sort is stable, so reversing the list closes the newest connection first among those of equal size.
    for Holder { outbox, .. } in holders.iter().rev() {
        sizes.push((CONNECTION_BYTES + outbox.calls.load(Relaxed) as u64 * CALL_BYTES, outbox));
    }
    sizes.sort_by_key(|(bytes, _)| Reverse(*bytes));

    let mut total: u64 = sizes.iter().map(|(bytes, _)| bytes).sum();
    for (bytes, outbox) in sizes {
        if total <= memory.limit_bytes / CALLS_MEMORY_SHARE {
            break;
        }
        total -= bytes;
        outbox.close("memory is nearly used up, and this connection has the most open calls");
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
        Holder { outbox: self, bytes: held + queued.bytes, socket_bytes: queued.bytes, stalled_for }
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
