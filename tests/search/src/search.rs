//! Runs batches on several threads until the time is up, and prints failures and progress as they come.

use crate::batch::{Failure, Runner};
use crate::schedule::{Counts, Schedule};
use anyhow::Result;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// What to search with, and for how long.
#[derive(Debug)]
pub struct Search {
    /// The tests.
    pub runners: Vec<Runner>,
    /// The seed with which each test begins.
    pub first_seed: u64,
    /// No batch begins after this time. Those that are running go on to their verdict.
    pub time: Duration,
    /// The number of batches that run at once.
    pub threads: usize,
    /// The folder for the output of failures.
    pub logs: PathBuf,
}

/// The result of a search.
#[derive(Debug)]
pub struct Report {
    /// The counts of each test.
    pub counts: Vec<Counts>,
    /// All failures.
    pub failures: Vec<Failure>,
}

/// What the threads share.
struct Progress {
    schedule: Schedule,
    failures: Vec<Failure>,
    printed_at: Instant,
    /// A test gave no verdict, so no further batch begins.
    is_aborted: bool,
}

impl Search {
    /// Searches.
    ///
    /// # Errors
    ///
    /// If a test gave no verdict.
    pub fn run(&self) -> Result<Report> {
        let began = Instant::now();
        let schedule = Schedule::new(self.runners.iter().map(|runner| runner.test), self.first_seed);
        let progress = Mutex::new(Progress { schedule, failures: Vec::new(), printed_at: began, is_aborted: false });

        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..self.threads).map(|_| scope.spawn(|| self.work(&progress, began))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("no thread of the search panics"))
        })?;

        let progress = lock(&progress);
        Ok(Report { counts: progress.schedule.counts().to_vec(), failures: progress.failures.clone() })
    }

    /// Runs one batch after the other.
    fn work(&self, progress: &Mutex<Progress>, began: Instant) -> Result<()> {
        while began.elapsed() < self.time && !lock(progress).is_aborted {
            let Some(batch) = lock(progress).schedule.begin() else { break };
            let runner = &self.runners[batch.test];

            let batch_began = Instant::now();
            let result = runner.run(batch.seeds.clone(), &self.logs);

            let mut progress = lock(progress);
            let failures = result.inspect_err(|_| progress.is_aborted = true)?;
            progress.schedule.end(&batch, batch_began.elapsed(), failures.len());
            for failure in failures {
                println!("{} fails after {} s: {}", runner.test.label, began.elapsed().as_secs(), failure.command);
                progress.failures.push(failure);
            }
            progress.print_if_due(began);
        }
        Ok(())
    }
}

impl Progress {
    fn print_if_due(&mut self, began: Instant) {
        if self.printed_at.elapsed() < PROGRESS_INTERVAL {
            return;
        }
        self.printed_at = Instant::now();

        let seeds: u64 = self.schedule.counts().iter().map(|counts| counts.seeds).sum();
        println!("after {} min: {seeds} seeds, {} failed", began.elapsed().as_secs() / 60, self.failures.len());
    }
}

fn lock(progress: &Mutex<Progress>) -> MutexGuard<'_, Progress> {
    progress.lock().expect("no thread of the search panics")
}
