//! The time, which every part of the control plane receives as an argument.

use crate::types::time::Time;
use mechi_runtime::host::Moment;

/// The current time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Milliseconds of a monotonic clock, for waits.
    pub ms: u64,
    /// The wall clock's time, for timestamps.
    pub time: Time,
}

impl From<Moment> for Now {
    fn from(moment: Moment) -> Self {
        Self { ms: moment.ms, time: Time(moment.unix.as_secs().cast_signed()) }
    }
}

impl Now {
    /// Converts a wall clock's time to the monotonic clock. A time in the past becomes the present.
    pub fn ms_at(&self, time: Time) -> u64 {
        let seconds = u64::try_from(time.0.saturating_sub(self.time.0)).unwrap_or(0);
        self.ms.saturating_add(seconds.saturating_mul(1_000))
    }
}
