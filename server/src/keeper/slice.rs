//! How many keys the keeper handles at once while it holds the state's lock.

use crate::limits::{KEEPER_LOCK_TIME, KEEPER_SLICE_KEYS_MIN};
use mechi_core::limits::SLICE_KEYS_MAX;
use std::time::Duration;

/// The number of keys in a slice under the write lock, adapted to this machine so that a slice takes [`KEEPER_LOCK_TIME`].
///
/// Apply and every reader wait for a slice. Where three members shared two cores, a thousand keys took 16 ms, and a sweep of a
/// second kept each of their threads waiting again and again.
#[derive(Debug)]
pub(super) struct Slice {
    keys: usize,
}

impl Slice {
    /// Begins with a small slice.
    pub(super) fn new() -> Self {
        Self { keys: KEEPER_SLICE_KEYS_MIN }
    }

    /// Keys of the next slice.
    pub(super) fn keys(&self) -> usize {
        self.keys
    }

    /// Adapts the size to the `time` that the last slice took: half as many keys if that was too long, a quarter more if there
    /// is room.
    pub(super) fn took(&mut self, time: Duration) {
        self.keys = if time > KEEPER_LOCK_TIME { self.keys / 2 } else { self.keys + self.keys / 4 };
        self.keys = self.keys.clamp(KEEPER_SLICE_KEYS_MIN, SLICE_KEYS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_finds_its_size_and_keeps_to_its_bounds() {
        let per_key = |nanos: u64, slice: &Slice| Duration::from_nanos(nanos * slice.keys() as u64);
        // At 4 us for a key, 125 keys are right.
        let mut slice = Slice::new();
        for round in 0..100 {
            assert!(round < 20 || (60..=160).contains(&slice.keys()), "{slice:?}");
            slice.took(per_key(4_000, &slice));
        }
        (0..100).for_each(|_| slice.took(per_key(1_000_000, &slice)));
        assert_eq!(slice.keys(), KEEPER_SLICE_KEYS_MIN);
        (0..100).for_each(|_| slice.took(Duration::ZERO));
        assert_eq!(slice.keys(), SLICE_KEYS_MAX);
    }
}
