//! The only place that reads a clock. Tests can move it forward.

use mechi_model::Now;
use mechi_model::types::time::Time;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// By how many seconds the clock was moved.
static AHEAD_SECONDS: AtomicU64 = AtomicU64::new(0);

/// The source of the current time for the controllers and the scheduler, which never read a clock themselves.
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

    /// Returns the current monotonic time and wall-clock time.
    pub fn now(&self) -> Now {
        let elapsed_ms = self.begun.elapsed().as_millis() as u64;
        Now { ms: elapsed_ms + ahead_ms(), time: now() }
    }

    /// Returns the instant at which this clock will show `ms`, unless [`advance`] is called in the meantime.
    pub fn at_ms(&self, ms: u64) -> tokio::time::Instant {
        let elapsed_ms = ms.saturating_sub(ahead_ms());
        (self.begun + Duration::from_millis(elapsed_ms)).into()
    }
}

/// By how many milliseconds [`advance`] has moved the clocks.
pub fn ahead_ms() -> u64 {
    AHEAD_SECONDS.load(Relaxed) * 1_000
}

/// The wall clock's time.
pub fn now() -> Time {
    Time(of_machine().0.saturating_add_unsigned(AHEAD_SECONDS.load(Relaxed)))
}

/// The machine's real time, unaffected by [`advance`]. Certificates need it, because TLS checks them against real time.
pub(super) fn of_machine() -> Time {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    Time(i64::try_from(seconds).unwrap_or(0))
}

/// Moves all clocks of this process forward. The controllers, the scheduler and the simulated nodes notice the change
/// within a second. The store's leases are not affected.
pub fn advance(seconds: u64) -> Time {
    AHEAD_SECONDS.fetch_add(seconds, Relaxed);
    now()
}

/// Returns to the machine's time. No [`Clock`] may be in use.
pub fn reset() {
    AHEAD_SECONDS.store(0, Relaxed);
}
