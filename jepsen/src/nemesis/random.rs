//! Random choices that several kinds of faults make.

use mechi_harness::rng::Rng;
use std::ops::Range;
use std::time::Duration;

/// A number within `range`.
pub(super) fn random_within(rng: &mut Rng, range: Range<u64>) -> u64 {
    range.start + rng.below(range.end - range.start)
}

/// A time within a range of milliseconds.
pub(crate) fn random_duration(rng: &mut Rng, range_ms: Range<u64>) -> Duration {
    Duration::from_millis(random_within(rng, range_ms))
}

/// `count` different numbers below `bound`, in random order.
pub(crate) fn sample(rng: &mut Rng, bound: usize, count: usize) -> Vec<usize> {
    // These are the first steps of a Fisher-Yates shuffle.
    let mut numbers: Vec<usize> = (0..bound).collect();
    for position in 0..count.min(bound) {
        let other = position + rng.below((bound - position) as u64) as usize;
        numbers.swap(position, other);
    }
    numbers.truncate(count);
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_has_distinct_and_evenly_drawn_numbers() {
        let mut seen = [0; 5];
        for seed in 0..100 {
            let drawn = sample(&mut Rng::new(seed), 5, 2);
            assert!(drawn.len() == 2 && drawn[0] != drawn[1], "{drawn:?}");
            for number in drawn {
                seen[number] += 1;
            }
        }
        assert!(seen.iter().all(|times| *times > 20), "{seen:?}");
        assert_eq!(sample(&mut Rng::new(1), 1, 1), [0]);
    }
}
