//! How the keeper shares the state's lock and the processor: the size of its slices, and the pauses between them.

use crate::limits::KEEPER_LOCK_TIME;
use std::time::Duration;

/// The pause between two slices of a job. Times are those of [`Host::now`](super::Host::now).
#[derive(Debug, Default)]
pub struct Pause {
    until: Option<Duration>,
}

impl Pause {
    /// Begins a pause of this `length`.
    pub fn begin(&mut self, now: Duration, length: Duration) {
        self.until = Some(now + length);
    }

    /// Ends the pause.
    pub(super) fn end(&mut self) {
        self.until = None;
    }

    /// Whether the job is still paused at `now`.
    pub fn is_active(&self, now: Duration) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Time until the pause ends, if one has begun.
    pub fn left(&self, now: Duration) -> Option<Duration> {
        self.until.map(|until| until.saturating_sub(now))
    }
}

/// The number of keys in a slice under the write lock, adapted to this machine so that a slice takes
/// [`KEEPER_LOCK_TIME`]. Apply and every reader wait for a slice.
#[derive(Debug)]
pub(super) struct SliceSize {
    keys: usize,
    keys_min: usize,
    keys_max: usize,
}

impl SliceSize {
    /// Begins with the smallest slice.
    pub(super) fn new((keys_min, keys_max): (usize, usize)) -> Self {
        assert!((1..=keys_max).contains(&keys_min), "a slice has at least one key, and its bounds are in order");
        Self { keys: keys_min, keys_min, keys_max }
    }

    /// Keys of the next slice.
    pub(super) fn keys(&self) -> usize {
        self.keys
    }

    /// Halves the size if the last slice `took` too long, and otherwise adds a quarter.
    pub(super) fn adapt(&mut self, took: Duration) {
        let keys = if took > KEEPER_LOCK_TIME { self.keys / 2 } else { self.keys + self.keys.div_ceil(4) };
        self.keys = keys.clamp(self.keys_min, self.keys_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_finds_its_size_and_keeps_to_its_bounds() {
        let per_key = |nanos: u64, slice: &SliceSize| Duration::from_nanos(nanos * slice.keys() as u64);
        // At 4 us for a key, 125 keys are right.
        let mut slice = SliceSize::new((16, 1_000));
        for round in 0..100 {
            assert!(round < 20 || (60..=160).contains(&slice.keys()), "{slice:?}");
            slice.adapt(per_key(4_000, &slice));
        }

        for _ in 0..100 {
            slice.adapt(per_key(1_000_000, &slice));
        }
        assert_eq!(slice.keys(), 16);

        for _ in 0..100 {
            slice.adapt(Duration::ZERO);
        }
        assert_eq!(slice.keys(), 1_000);
    }
}
