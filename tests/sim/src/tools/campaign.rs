//! Runs many seeds in parallel, and adds up their results.

use crate::report::{Failure, Report, Stats};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Instant;

/// Calls `run` for each seed, on `threads` threads, and `on_report` after each run with the totals so far.
pub fn campaign(
    seeds: Range<u64>,
    threads: usize,
    run: impl Fn(u64) -> Report + Sync,
    on_report: impl Fn(&Report, &Totals) + Sync,
) -> Totals {
    let remaining = Mutex::new(seeds);
    let totals = Mutex::new(Totals::default());

    let next_seed = || remaining.lock().expect("taking a seed does not panic").next();
    let worker = || {
        while let Some(seed) = next_seed() {
            let began = Instant::now();
            let report = run(seed);
            let took_ms = began.elapsed().as_millis();

            let mut totals = totals.lock().expect("a run catches its panics");
            totals.add(&report, took_ms);
            on_report(&report, &totals);
        }
    };

    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(worker);
        }
    });
    totals.into_inner().expect("a run catches its panics")
}

/// The results of many runs.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// The number of runs.
    pub seeds: u64,
    /// The counts of all runs, added up.
    pub all: Stats,
    /// The failures, by seed.
    pub failures: BTreeMap<u64, Failure>,
    slowest: RunTime,
}

/// The real time that a run took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RunTime {
    took_ms: u128,
    seed: u64,
}

impl Totals {
    fn add(&mut self, report: &Report, took_ms: u128) {
        let seed = report.options.seed;
        self.seeds += 1;
        self.slowest = self.slowest.max(RunTime { took_ms, seed });
        self.add_stats(&report.stats);

        if let Some(failure) = &report.failure {
            self.failures.insert(seed, failure.clone());
        }
    }

    fn add_stats(&mut self, stats: &Stats) {
        let all = &mut self.all;
        all.events += stats.events;
        all.time_us += stats.time_us;
        all.operations += stats.operations;
        all.ok += stats.ok;
        all.unknown += stats.unknown;
        all.faults += stats.faults;
        all.entries += stats.entries;
        all.installs += stats.installs;
        all.rebuilds += stats.rebuilds;
        all.repairs += stats.repairs;
        all.watch_events += stats.watch_events;
        all.leases += stats.leases;
        all.membership_changes += stats.membership_changes;
        all.leaders += stats.leaders;

        for (kind, count) in &stats.faults_by_kind {
            *all.faults_by_kind.entry(*kind).or_default() += count;
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seeds, all, slowest, failures } = self;
        writeln!(
            f,
            "{seeds} seeds, {} broken: {} s of simulated time, {} events; the slowest seed, {}, took {} ms",
            failures.len(),
            all.time_us / 1_000_000,
            all.events,
            slowest.seed,
            slowest.took_ms
        )?;
        writeln!(
            f,
            "  {} operations: {} ok, {} without a known outcome; {} entries under {} leaders, {} leases, \
             {} watch events",
            all.operations, all.ok, all.unknown, all.entries, all.leaders, all.leases, all.watch_events
        )?;
        writeln!(
            f,
            "  {} snapshots installed, {} stores rebuilt, {} members repaired, {} membership changes",
            all.installs, all.rebuilds, all.repairs, all.membership_changes
        )?;

        let kinds: Vec<_> = all.faults_by_kind.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        write!(f, "  {} faults with effect: {}", all.faults, kinds.join(", "))
    }
}
