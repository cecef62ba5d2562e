//! The only place that reads a clock. Tests can move it forward.

use mechi_model::Now;
use mechi_model::types::time::Time;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// By how many seconds the clock was moved.
static AHEAD: AtomicU64 = AtomicU64::new(0);

/// The time, which the library receives as an argument.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    begun: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock {
    /// Starts at zero milliseconds.
    pub fn new() -> Self {
        Self { begun: Instant::now() }
    }

    /// The monotonic and the wall clock's time.
    pub fn now(&self) -> Now {
        Now { ms: self.begun.elapsed().as_millis() as u64 + AHEAD.load(Relaxed) * 1_000, time: now() }
    }

    /// Converts milliseconds of this clock.
    pub fn at_ms(&self, ms: u64) -> tokio::time::Instant {
        (self.begun + Duration::from_millis(ms.saturating_sub(AHEAD.load(Relaxed) * 1_000))).into()
    }
}

/// The wall clock's time.
pub fn now() -> Time {
    Time(of_machine().0.saturating_add_unsigned(AHEAD.load(Relaxed)))
}

/// The wall clock's time without [`advance`]: the time by which TLS judges certificates.
pub(super) fn of_machine() -> Time {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    Time(i64::try_from(seconds).unwrap_or(0))
}

/// Moves all clocks of this process forward. The roles notice it within a second; the store's leases do not.
pub fn advance(seconds: u64) -> Time {
    AHEAD.fetch_add(seconds, Relaxed);
    now()
}

/// Returns to the machine's time. No [`Clock`] may be in use.
pub fn reset() {
    AHEAD.store(0, Relaxed);
}
