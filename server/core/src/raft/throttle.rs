//! Backpressure from the disk: paces a member's appends so that its files stay within their bound.
//!
//! The keeper says how many bytes still fit. Each append delays the next by its share of them, so the rate falls with
//! the room that is left. While the keeper keeps up, the delays stay below the burst, and nothing waits.

use crate::disk::SECTOR_BYTES;
use crate::limits::{THROTTLE_BURST_MS, THROTTLE_HORIZON_MS};
use crate::types::MonoMillis;

/// What an append takes beside its data: the header and padding of its batch, and a mark.
const OVERHEAD_BYTES: u64 = 2 * SECTOR_BYTES as u64;

#[derive(Debug)]
pub(super) struct Throttle {
    writable: u64,
    /// The time up to which earlier appends have used the rate, in microseconds.
    used_until: u64,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { writable: u64::MAX, used_until: 0 }
    }
}

impl Throttle {
    pub(super) fn set_writable(&mut self, bytes: u64) {
        self.writable = bytes;
    }

    /// Whether entries may be appended now.
    pub(super) fn admits(&self, now: MonoMillis) -> bool {
        self.writable > 0 && self.used_until <= (now.0 + THROTTLE_BURST_MS) * 1_000
    }

    /// Counts an append of entries with so many bytes of `data`.
    pub(super) fn spend(&mut self, now: MonoMillis, data: usize) {
        let bytes = data as u64 + OVERHEAD_BYTES;
        let delay = bytes * THROTTLE_HORIZON_MS * 1_000 / self.writable.max(bytes);
        self.used_until = self.used_until.max(now.0 * 1_000) + delay;
        self.writable = self.writable.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes that a greedy writer appends in each of ten periods of 500 ms, if `writable` is reported once.
    fn appended(writable: u64) -> Vec<u64> {
        let (mut throttle, mut periods) = (Throttle::default(), vec![0; 10]);
        throttle.set_writable(writable);
        for now in (0..5_000).map(MonoMillis) {
            while throttle.admits(now) {
                throttle.spend(now, 9_216);
                periods[now.0 as usize / 500] += 10_240;
            }
        }
        periods
    }

    #[test]
    fn without_a_new_report_appends_slow_down_and_end_at_the_writable_bytes() {
        let periods = appended(100 << 20);
        assert!(periods.windows(2).all(|pair| pair[0] >= pair[1]) && periods[5] > 0, "{periods:?}");
        assert!((99 << 20..=100 << 20).contains(&periods.iter().sum::<u64>()), "{periods:?}");
        assert_eq!(appended(0), [0; 10]);
    }
}
