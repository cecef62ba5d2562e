//! Backpressure from the disk: paces a member's appends so that its files stay within their bound.
//!
//! The keeper, which makes snapshots and deletes old files, reports how many bytes may still be written. The throttle
//! allows the rate that would use up those bytes in [`THROTTLE_HORIZON_MS`], so the rate falls with the room that is
//! left. Appends may be ahead of that rate by [`THROTTLE_BURST_MS`]. While the keeper keeps up, they stay within that
//! burst, and nothing waits. If the keeper reports more room while appends wait, the rest of the wait shrinks in
//! proportion.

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
    /// The rate from which `busy_until_micros` was last computed, in bytes per horizon.
    paced_bytes: u64,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { writable_bytes: u64::MAX, busy_until_micros: 0, paced_bytes: u64::MAX }
    }
}

impl Throttle {
    /// Takes the keeper's report of the bytes that may still be written.
    pub(super) fn set_writable(&mut self, now: MonoMillis, bytes: u64) {
        self.writable_bytes = bytes;
        if bytes <= self.paced_bytes {
            return;
        }

        // Otherwise one large append on a nearly full disk would stop writes for a whole horizon, even if the keeper
        // has freed the space a moment later.
        let now_micros = now.0 * MICROS_PER_MS;
        let wait_micros = self.busy_until_micros.saturating_sub(now_micros);
        let shortened = u128::from(wait_micros) * u128::from(self.paced_bytes) / u128::from(bytes);
        self.busy_until_micros = now_micros + u64::try_from(shortened).expect("the wait has only shrunk");
        self.paced_bytes = bytes;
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
        self.paced_bytes = self.writable_bytes.max(bytes);
        let delay_micros = bytes * THROTTLE_HORIZON_MS * MICROS_PER_MS / self.paced_bytes;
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
        throttle.set_writable(MonoMillis(0), writable);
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

    /// The time of the next append, after one has taken all room at time 0, and `reported` is reported at 20 ms.
    fn next_append_ms(reported: u64) -> u64 {
        let mut throttle = Throttle::default();
        throttle.set_writable(MonoMillis(0), 10_240);
        throttle.spend(MonoMillis(0), 9_216);

        throttle.set_writable(MonoMillis(20), reported);
        (20..1_000).find(|now| throttle.admits(MonoMillis(*now))).expect("appends go on")
    }

    #[test]
    fn a_report_of_more_room_shortens_the_wait_in_proportion() {
        let whole_wait_ms = THROTTLE_HORIZON_MS - THROTTLE_BURST_MS;
        assert_eq!(next_append_ms(1), whole_wait_ms);
        assert_eq!(next_append_ms(10_240), whole_wait_ms);

        assert_eq!(next_append_ms(4 * 10_240), 20 + 480 / 4 - THROTTLE_BURST_MS);
        assert_eq!(next_append_ms(u64::MAX), 20);
    }
}
