//! A machine's clocks: a monotonic one that may run fast or slow, and a wall clock that may also jump.
//!
//! Both derive from the machine's local time, which advances at its own rate. `now` is always the true time.

use crate::tested_core::types::MonoMillis;

/// The rate of a clock that is neither fast nor slow, in millionths.
pub(crate) const TRUE_RATE_PPM: u64 = 1_000_000;

#[derive(Clone, Debug)]
pub(crate) struct Clock {
    /// The local microseconds that pass in one true second.
    rate_ppm: u64,
    /// The true time at the last change of the rate.
    base_true_us: u64,
    /// The local time at the last change of the rate.
    base_local_us: u64,
    /// The local time at which the monotonic clock of the current process began.
    process_start_us: u64,
    /// How far the wall clock is ahead of the local time.
    wall_offset_ms: i64,
}

impl Clock {
    pub(crate) fn new(rate_ppm: u64) -> Self {
        Self { rate_ppm, base_true_us: 0, base_local_us: 0, process_start_us: 0, wall_offset_ms: 1_700_000_000_000 }
    }

    /// Sets the monotonic clock to 0, for a new process.
    pub(crate) fn restart_monotonic(&mut self, now: u64) {
        self.process_start_us = self.local_us(now);
    }

    pub(crate) fn monotonic(&self, now: u64) -> MonoMillis {
        MonoMillis((self.local_us(now) - self.process_start_us) / 1_000)
    }

    /// The wall clock, in milliseconds since 1970.
    pub(crate) fn wall_ms(&self, now: u64) -> i64 {
        self.wall_offset_ms + (self.local_us(now) / 1_000) as i64
    }

    /// Changes the rate from now on, without a jump.
    pub(crate) fn set_rate(&mut self, now: u64, rate_ppm: u64) {
        self.base_local_us = self.local_us(now);
        self.base_true_us = now;
        self.rate_ppm = rate_ppm;
    }

    /// Sets the wall clock forward or back.
    pub(crate) fn jump(&mut self, by_ms: i64) {
        self.wall_offset_ms += by_ms;
    }

    /// The true time in which this clock advances by `local_us`.
    pub(crate) fn true_duration(&self, local_us: u64) -> u64 {
        local_us * TRUE_RATE_PPM / self.rate_ppm
    }

    fn local_us(&self, now: u64) -> u64 {
        self.base_local_us + (now - self.base_true_us) * self.rate_ppm / TRUE_RATE_PPM
    }
}
