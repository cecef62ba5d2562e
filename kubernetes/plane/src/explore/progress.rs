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
    /// The failures that are being rerun.
    pub(crate) investigations: usize,
    begun: Instant,
    /// How much of `--time` was left when the phase began; `None` if its runs are too uneven for an estimate.
    time_max: Option<Duration>,
}

impl Progress {
    pub(crate) fn new(unit: &'static str, total: usize) -> Self {
        Self { unit, done: 0, total, investigations: 0, begun: Instant::now(), time_max: None }
    }

    /// Adds an estimate of the remaining time.
    pub(crate) fn within(self, time_max: Duration) -> Self {
        Self { time_max: Some(time_max), ..self }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { unit, done, total, .. } = *self;
        write!(f, "{done} of {total} {unit}")?;
        if self.investigations > 0 {
            write!(f, "; failures being rerun: {}", self.investigations)?;
        }

        let elapsed = self.begun.elapsed();
        let time_left = self.time_max.unwrap_or_default().saturating_sub(elapsed);
        if done == 0 || done >= total || time_left.is_zero() {
            return Ok(());
        }

        let estimate = elapsed.mul_f64((total - done) as f64 / done as f64);
        let end = if estimate > time_left { " until --time ends" } else { "" };
        write!(f, "; about {} left{end}", shown_duration(estimate.min(time_left).as_secs() as i64))
    }
}
