//! Converts milliseconds to raft ticks, and derives reproducible election timeouts from a seed.

use crate::checksum::digest::mix;
use crate::types::{MemberId, MonoMillis, Term};

/// Turns monotonic time into ticks.
pub(super) struct Clock {
    tick_ms: u64,
    ticks_max: usize,
    /// The time up to which ticks have been returned; `None` before the first call.
    counted_until: Option<MonoMillis>,
}

impl Clock {
    /// Makes a clock that ticks every `tick_ms`, and returns at most `ticks_max` ticks at once.
    pub(super) fn new(tick_ms: u64, ticks_max: usize) -> Self {
        Self { tick_ms, ticks_max, counted_until: None }
    }

    /// When the next tick is due.
    pub(super) fn next(&self) -> MonoMillis {
        match self.counted_until {
            Some(counted_until) => MonoMillis(counted_until.0 + self.tick_ms),
            None => MonoMillis::default(),
        }
    }

    /// Returns how many ticks have become due since the last call.
    ///
    /// After a pause of the process, the ticks above `ticks_max` are dropped. So even a long pause causes at most one
    /// campaign, and its pre-vote does not disturb a working leader.
    pub(super) fn due(&mut self, now: MonoMillis) -> usize {
        let Some(counted_until) = self.counted_until else {
            self.counted_until = Some(now);
            return 0;
        };

        let ticks = now.0.saturating_sub(counted_until.0) / self.tick_ms;
        if ticks > self.ticks_max as u64 {
            self.counted_until = Some(now);
            return self.ticks_max;
        }

        // The time since the last whole tick counts towards the next one.
        self.counted_until = Some(MonoMillis(counted_until.0 + ticks * self.tick_ms));
        ticks as usize
    }
}

/// Chooses a randomized election timeout in ticks: within `[election_ticks, 2 * election_ticks)`.
///
/// raft-rs would draw it from the thread's random numbers, and no run could be reproduced. So it is a hash of the
/// values that differ between members and between attempts.
pub(super) fn election_timeout(
    seed: u64,
    member: MemberId,
    term: Term,
    campaigns: u64,
    election_ticks: usize,
) -> usize {
    let mut hash = seed;
    for part in [member.0, term, campaigns] {
        hash = mix(hash ^ part);
    }
    election_ticks + (hash % election_ticks as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_remainder_of_a_tick_is_kept() {
        let mut clock = Clock::new(100, 10);
        assert_eq!(clock.due(MonoMillis(5_000)), 0);
        assert_eq!(clock.due(MonoMillis(5_099)), 0);
        assert_eq!(clock.due(MonoMillis(5_150)), 1);
        assert_eq!(clock.due(MonoMillis(5_199)), 0);
        assert_eq!(clock.due(MonoMillis(5_200)), 1);
    }

    #[test]
    fn a_long_pause_returns_the_ticks_of_one_election_timeout() {
        let mut clock = Clock::new(100, 10);
        clock.due(MonoMillis(0));
        assert_eq!(clock.due(MonoMillis(3_600_000)), 10);
        assert_eq!(clock.due(MonoMillis(3_600_099)), 0);
        assert_eq!(clock.due(MonoMillis(3_600_100)), 1);
    }

    #[test]
    fn time_that_goes_back_returns_no_ticks() {
        let mut clock = Clock::new(100, 10);
        clock.due(MonoMillis(1_000));
        assert_eq!(clock.due(MonoMillis(500)), 0);
    }

    #[test]
    fn timeouts_are_equal_for_equal_seeds_and_differ_between_attempts() {
        let all: BTreeSet<usize> =
            (0..50).map(|campaigns| election_timeout(1, MemberId(7), 3, campaigns, 10)).collect();
        assert!(all.len() > 5 && all.iter().all(|ticks| (10..20).contains(ticks)), "{all:?}");
        assert_eq!(election_timeout(1, MemberId(7), 3, 4, 10), election_timeout(1, MemberId(7), 3, 4, 10));
    }
}
