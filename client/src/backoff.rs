//! The back-off of failed endpoints: exponential, bounded, with jitter from a seed.

use crate::limits::{BACKOFF_JITTER, BACKOFF_MAX, BACKOFF_MIN};
use std::time::Duration;

/// A random generator with a seed (SplitMix64).
#[derive(Debug)]
pub(crate) struct Jitter {
    state: u64,
}

impl Jitter {
    pub(crate) fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    /// Takes its seed from the random keys of the standard library's hasher.
    pub(crate) fn with_random_seed() -> Self {
        use std::hash::{BuildHasher, Hasher};
        Self::new(std::collections::hash_map::RandomState::new().build_hasher().finish())
    }

    /// Draws the length of the back-off after this many consecutive `failures`. Each failure after the first doubles
    /// it.
    pub(crate) fn back_off(&mut self, failures: u32) -> Duration {
        // The cap keeps the shift from overflowing; `BACKOFF_MAX` is reached long before.
        let doublings = failures.saturating_sub(1).min(16);
        let back_off = BACKOFF_MIN.saturating_mul(1 << doublings).min(BACKOFF_MAX);

        back_off.mul_f64(1.0 + BACKOFF_JITTER * self.signed_fraction())
    }

    /// Draws a number below `bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }

    /// Draws a number between -1 and 1, from the 53 bits that an `f64` holds exactly.
    fn signed_fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1u64 << 52) as f64 - 1.0
    }

    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);

        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn back_offs_are_exponential_bounded_and_reproducible() {
        let draw = |seed| (1..=20).map(|n| Jitter::new(seed).back_off(n)).collect::<Vec<_>>();
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        for (n, time) in draw(3).into_iter().enumerate() {
            let plain = BACKOFF_MIN.saturating_mul(1 << n.min(16)).min(BACKOFF_MAX);
            assert!(time >= plain.mul_f64(0.8) && time <= plain.mul_f64(1.2), "{n}: {time:?}");
        }
        assert!(Jitter::new(1).back_off(u32::MAX) <= BACKOFF_MAX.mul_f64(1.2));
    }
}
