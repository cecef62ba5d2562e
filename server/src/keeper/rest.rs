//! The keeper's pauses between two slices, in which other threads get the state's lock and the processor.

use std::time::{Duration, Instant};

/// The pause of one kind of work; at first there is none.
#[derive(Debug, Default)]
pub(super) struct Rest {
    until: Option<Instant>,
}

impl Rest {
    /// Begins a pause.
    pub(super) fn begin(&mut self, time: Duration) {
        self.until = Some(Instant::now() + time);
    }

    /// Ends the pause.
    pub(super) fn end(&mut self) {
        self.until = None;
    }

    /// Whether the pause goes on.
    pub(super) fn is_on(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() < until)
    }

    /// Time until the pause ends; unbounded if there is no pause.
    pub(super) fn left(&self) -> Duration {
        self.until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()))
    }
}
