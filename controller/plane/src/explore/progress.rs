//! How far a search is, and how long it may still take.

use mechi_apiserver::shown_duration;
use std::fmt;
use std::time::{Duration, Instant};

/// The progress of one phase.
pub(crate) struct Progress {
    /// What the phase counts, in the plural.
    unit: &'static str,
    pub(crate) done: usize,
    total: usize,
    begun: Instant,
    /// How much of `--time` was left when the phase began.
    time_max: Duration,
}

impl Progress {
    pub(crate) fn new(unit: &'static str, total: usize) -> Self {
        Self { unit, done: 0, total, begun: Instant::now(), time_max: Duration::MAX }
    }

    pub(crate) fn within(self, time_max: Duration) -> Self {
        Self { time_max, ..self }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { unit, done, total, .. } = *self;
        write!(f, "{done} of {total} {unit}")?;

        let elapsed = self.begun.elapsed();
        let time_left = self.time_max.saturating_sub(elapsed);
        if done == 0 || done >= total || time_left.is_zero() {
            return Ok(());
        }

        let estimate = elapsed.mul_f64((total - done) as f64 / done as f64);
        let end = if estimate > time_left { " until --time ends" } else { "" };
        write!(f, "; about {} left{end}", shown_duration(estimate.min(time_left).as_secs() as i64))
    }
}
