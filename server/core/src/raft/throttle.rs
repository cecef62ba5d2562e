//! Backpressure from the disk: paces a member's appends so that its files stay within their bound.
//!
//! The keeper, which makes snapshots and deletes old files, reports how many bytes may still be written. The throttle
//! allows the rate that would use up those bytes in [`THROTTLE_HORIZON_MS`], so the rate falls with the room that is
//! left. Appends may be ahead of that rate by [`THROTTLE_BURST_MS`]. While the keeper keeps up, they stay within that
//! burst, and nothing waits.

use crate::disk::SECTOR_BYTES;
use crate::limits::{THROTTLE_BURST_MS, THROTTLE_HORIZON_MS};
use crate::types::MonoMillis;

/// The overhead of an append in the WAL: the header and padding of its WAL batch, and the mark that follows it.
const OVERHEAD_BYTES: u64 = 2 * SECTOR_BYTES as u64;

const MICROS_PER_MS: u64 = 1_000;

/// Limits the rate of one member's appends.
#[derive(Debug)]
pub(super) struct Throttle {
    /// The bytes that may still be written: the keeper's last report, minus the appends since then.
    writable_bytes: u64,
    /// The time at which the earlier appends would be done at the allowed rate.
    busy_until_micros: u64,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { writable_bytes: u64::MAX, busy_until_micros: 0 }
    }
}

impl Throttle {
    /// Takes the keeper's report of the bytes that may still be written.
    pub(super) fn set_writable(&mut self, bytes: u64) {
        self.writable_bytes = bytes;
    }

    /// Whether entries may be appended now.
    pub(super) fn admits(&self, now: MonoMillis) -> bool {
        let burst_end_micros = (now.0 + THROTTLE_BURST_MS) * MICROS_PER_MS;
        self.writable_bytes > 0 && self.busy_until_micros <= burst_end_micros
    }

    /// Counts an append of entries with `data_bytes` of data.
    pub(super) fn spend(&mut self, now: MonoMillis, data_bytes: usize) {
        let bytes = data_bytes as u64 + OVERHEAD_BYTES;

        // The allowed rate is `writable_bytes` per horizon. Compute how long this append takes at that rate, capped at
        // one horizon.
        let delay_micros = bytes * THROTTLE_HORIZON_MS * MICROS_PER_MS / self.writable_bytes.max(bytes);
        self.busy_until_micros = self.busy_until_micros.max(now.0 * MICROS_PER_MS) + delay_micros;
        self.writable_bytes = self.writable_bytes.saturating_sub(bytes);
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
