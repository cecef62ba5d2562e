//! Decides which test runs next, and with which seeds.
//!
//! Each test is due a share of the time, in proportion to the bugs that it finds in a minute. The test that is furthest
//! behind its share runs next. Every test counts its seeds up from the first seed and leaves none out, so a longer
//! search from the same seed covers a shorter one.

use crate::table::{Kind, SeededTest};
use std::ops::Range;
use std::time::Duration;

/// The time that a batch should take. The start of its process then costs little.
const BATCH_TIME: Duration = Duration::from_secs(3);

/// A failed batch runs again seed by seed, so it must stay small.
const BATCH_SEEDS_MAX: u64 = 500;

/// A test leaves the search after so many failures, since further ones are likely the same bug.
const FAILURES_MAX: usize = 3;

/// The progress of all tests.
#[derive(Debug)]
pub struct Schedule {
    first_seed: u64,
    counts: Vec<Counts>,
}

/// The progress of one test.
#[derive(Clone, Debug)]
pub struct Counts {
    /// The test.
    pub test: SeededTest,
    /// The seeds that have run.
    pub seeds: u64,
    /// The time that they took.
    pub time: Duration,
    /// The failures among them.
    pub failures: usize,
    /// The seeds that have begun, including those that have run.
    seeds_begun: u64,
    /// The batches that are running.
    running: u32,
}

/// Seeds for one process of a test.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch {
    /// The test's position in the schedule.
    pub test: usize,
    /// The seeds.
    pub seeds: Range<u64>,
}

impl Schedule {
    /// A schedule in which no test has run.
    pub fn new(tests: impl IntoIterator<Item = SeededTest>, first_seed: u64) -> Self {
        let unstarted = |test| Counts { test, seeds: 0, time: Duration::ZERO, failures: 0, seeds_begun: 0, running: 0 };
        Self { first_seed, counts: tests.into_iter().map(unstarted).collect() }
    }

    /// Begins the next batch. Returns `None` once every test has failed too often.
    pub fn begin(&mut self) -> Option<Batch> {
        let candidates = self.counts.iter_mut().enumerate().filter(|(_, counts)| counts.failures < FAILURES_MAX);
        let (test, counts) = candidates.min_by(|(_, a), (_, b)| a.share_used().total_cmp(&b.share_used()))?;

        let start = self.first_seed + counts.seeds_begun;
        let size = counts.batch_size();
        counts.seeds_begun += size;
        counts.running += 1;
        Some(Batch { test, seeds: start..start + size })
    }

    /// Records the end of a batch.
    pub fn end(&mut self, batch: &Batch, time: Duration, failures: usize) {
        let counts = &mut self.counts[batch.test];
        assert!(counts.running > 0, "a batch ends once");

        counts.running -= 1;
        counts.seeds += batch.seeds.end - batch.seeds.start;
        counts.time += time;
        counts.failures += failures;
    }

    /// The progress of each test.
    pub fn counts(&self) -> &[Counts] {
        &self.counts
    }
}

impl Counts {
    /// The test's time, relative to its share. Running batches count, or all threads would choose the same test.
    fn share_used(&self) -> f64 {
        let batch_time = self.time_per_seed().unwrap_or_default().max(BATCH_TIME);
        let time = self.time + batch_time * self.running;
        time.as_secs_f64() / self.test.bugs_per_minute()
    }

    fn batch_size(&self) -> u64 {
        match self.time_per_seed() {
            Some(time) if self.test.kind == Kind::Deterministic => {
                (BATCH_TIME.div_duration_f64(time) as u64).clamp(1, BATCH_SEEDS_MAX)
            }
            _ => 1,
        }
    }

    fn time_per_seed(&self) -> Option<Duration> {
        (self.seeds > 0).then(|| self.time.div_f64(self.seeds as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test(kind: Kind, bugs: u32) -> SeededTest {
        SeededTest { label: "label", target: "target", name: "name", kind, bugs, minutes: 0 }
    }

    #[test]
    fn tests_share_the_time_by_their_bugs_and_leave_no_seed_out() {
        let tests = [test(Kind::Deterministic, 0), test(Kind::Deterministic, 1), test(Kind::Processes, 0)];
        let seed_times = [10, 700, 9_000].map(Duration::from_millis);
        let mut schedule = Schedule::new(tests, 1_000);

        let mut next_seeds = [1_000; 3];
        for _ in 0..5_000 {
            let batch = schedule.begin().unwrap();
            assert_eq!(batch.seeds.start, next_seeds[batch.test]);
            next_seeds[batch.test] = batch.seeds.end;
            schedule.end(&batch, seed_times[batch.test] * batch.seeds.clone().count() as u32, 0);
        }

        let counts = schedule.counts();
        let ratio = |test: usize| counts[test].time.div_duration_f64(counts[0].time);
        assert!((ratio(1) - 5.0).abs() < 0.05, "{counts:?}");
        assert!((ratio(2) - 1.0).abs() < 0.05, "{counts:?}");
    }

    #[test]
    fn two_threads_begin_with_different_tests() {
        let mut schedule = Schedule::new([test(Kind::Processes, 9), test(Kind::Processes, 0)], 7);
        assert_eq!(schedule.begin(), Some(Batch { test: 0, seeds: 7..8 }));
        assert_eq!(schedule.begin(), Some(Batch { test: 1, seeds: 7..8 }));
        assert_eq!(schedule.begin(), Some(Batch { test: 0, seeds: 8..9 }));
    }

    #[test]
    fn a_test_that_keeps_failing_leaves_the_search() {
        let mut schedule = Schedule::new([test(Kind::Property, 0)], 0);
        for _ in 0..FAILURES_MAX {
            let batch = schedule.begin().unwrap();
            schedule.end(&batch, BATCH_TIME, 1);
        }
        assert_eq!(schedule.begin(), None);
    }
}
