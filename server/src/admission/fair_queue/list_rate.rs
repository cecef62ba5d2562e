//! Limits the rate at which one identity (a user or an anonymous client) reads lists. The fair queue's bound on
//! concurrent reads is not enough, because most of a list's CPU time is spent later, in sending it.
//!
//! A list is read in slices. Each slice adds to a debt of time: its size divided by the allowed rate. The next slice
//! waits while the debt exceeds `LIST_BURST`. Slices add to the debt only if another identity has recently sent a
//! request, so a client that has the member to itself lists at full speed.

use crate::limits::{LIST_BURST, LIST_BYTES_PER_SECOND};
use std::time::{Duration, Instant};

/// For this long after a request of another identity, lists count towards the rate.
const CONTENTION_WINDOW: Duration = Duration::from_secs(1);

/// The debt of one identity's lists.
pub(super) struct ListDebt {
    /// The number of requests of other identities, as of the last slice.
    other_requests: Option<u64>,
    /// Slices add to the debt until this time.
    contended_until: Instant,
    /// The time at which the debt of all slices so far is paid off.
    paid_at: Instant,
}

impl ListDebt {
    pub(super) fn new(now: Instant) -> Self {
        Self { other_requests: None, contended_until: now, paid_at: now }
    }

    /// Counts a slice. `other_requests` is the number of requests of other identities so far.
    pub(super) fn charge(&mut self, bytes: u64, other_requests: u64, now: Instant) {
        if self.other_requests.is_some_and(|before| before < other_requests) {
            self.contended_until = now + CONTENTION_WINDOW;
        }
        self.other_requests = self.other_requests.max(Some(other_requests));

        if now < self.contended_until {
            let cost = Duration::from_secs_f64(bytes as f64 / LIST_BYTES_PER_SECOND as f64);
            self.paid_at = self.paid_at.max(now) + cost;
        }
    }

    /// How long the next slice must wait, if at all.
    pub(super) fn delay(&self, now: Instant) -> Option<Duration> {
        self.paid_at.checked_duration_since(now + LIST_BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_wait_only_beyond_the_burst_and_beside_other_identities() {
        let now = Instant::now();
        let mut list_debt = ListDebt::new(now);
        list_debt.charge(100 * LIST_BYTES_PER_SECOND, 7, now);
        list_debt.charge(LIST_BYTES_PER_SECOND / 8, 8, now);
        assert_eq!(list_debt.delay(now), None);
        list_debt.charge(LIST_BYTES_PER_SECOND / 2, 8, now);
        assert_eq!(list_debt.delay(now), Some(Duration::from_millis(625) - LIST_BURST));
        list_debt.charge(100 * LIST_BYTES_PER_SECOND, 8, now + CONTENTION_WINDOW);
        assert_eq!(list_debt.delay(now + CONTENTION_WINDOW), None);
    }
}
