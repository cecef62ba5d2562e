//! Executes many runs concurrently, and remembers what was learned from them.
//!
//! A run needs one of the `--jobs` slots, which are granted in the order in which they were requested. A run that has
//! nothing left to do but wait out `--patience` uses hardly any CPU. It therefore moves to one of [`WAITING_RUNS_MAX`]
//! waiting places, called seats, and frees its slot for the next run.
//!
//! All users of a pool are futures of one task. They share its state through cells, and hold no borrow across an await.

use super::compare::{Difference, Expected, places};
use super::flags::Test;
use super::progress::Progress;
use super::run::worker::Worker;
use super::run::{self, Comparison, Job, Mode, Run, Verdict};
use super::text::announce;
use crate::limits::{JOBS_MAX, PROGRESS_EVERY, RERUN_FACTOR_MAX, RERUN_MIN, WAITING_RUNS_MAX};
use anyhow::Result;
use futures_util::future::join_all;
use mechi_apiserver::faults::Plan;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, watch};

pub(crate) struct Pool<'a> {
    pub(crate) test: &'a Test,
    /// Becomes true when the user stops the program.
    stop: watch::Receiver<bool>,
    /// Becomes true when the search needs no further result.
    cancellation: watch::Sender<bool>,

    slot_count: Cell<usize>,
    slots: Semaphore,
    seats: Semaphore,

    pub(crate) learned: RefCell<Learned>,
    pub(crate) progress: RefCell<Progress>,
}

/// What the runs so far have shown.
#[derive(Default)]
pub(crate) struct Learned {
    /// The runs without faults.
    pub(crate) clean: Tally,
    /// The first run that failed without faults.
    pub(crate) flake: Option<Run>,
    pub(crate) expected: Expected,
    /// `--settle`, or more if the operator pauses for longer without faults.
    pub(crate) settle: Duration,
    /// The longest time that the operator took to repair a difference.
    recovery: Duration,
    /// The locations of the differences that were already reported, with one entry for each finding.
    lasting: BTreeSet<String>,
    /// The user would not see that a worker's command hangs, so it is stopped after this time.
    timeout: Option<Duration>,
}

/// How long a run waits if it goes wrong.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// `--patience`, for the repair of a difference.
    Full,
    /// The longest time that the operator has needed for a repair so far. This suffices to rerun a difference that is
    /// already known to be permanent.
    Brief,
    /// Like `Full`, but if the command fails, the run also waits to see whether the operator retries.
    UntilRetry,
}

impl<'a> Pool<'a> {
    pub(crate) fn new(test: &'a Test, stop: watch::Receiver<bool>) -> Self {
        let slot_count = match test.jobs {
            Some(jobs) => jobs as usize,
            // A run mostly waits.
            None if test.explore => {
                std::thread::available_parallelism().map_or(2, |count| 2 * count.get()).min(JOBS_MAX as usize)
            }
            None => 1,
        };
        let expected = Expected::ignoring(test.ignore.clone());

        Self {
            test,
            stop,
            cancellation: watch::Sender::new(false),
            slot_count: Cell::new(slot_count),
            slots: Semaphore::new(slot_count),
            seats: Semaphore::new(WAITING_RUNS_MAX),
            learned: RefCell::new(Learned {
                expected,
                settle: test.settle(),
                timeout: test.timeout,
                ..Learned::default()
            }),
            progress: RefCell::new(Progress::new("runs", 0)),
        }
    }

    /// Does a run in this process, with its output. The user sees if it hangs, so it gets no default timeout.
    pub(crate) async fn run_here(&self, plan: Option<Plan>, mode: Mode<'_>) -> Result<Run> {
        let job = Job { timeout: self.test.timeout, ..self.job(plan, Patience::Full) };
        let run = run::once(self.test, &job, mode, self.stop.clone()).await?;
        self.learn_recovery(&run);
        Ok(run)
    }

    /// Does a run in a worker, as soon as a slot is free. Returns `None` if it is stopped or cancelled.
    pub(crate) async fn run(&self, plan: Plan, patience: Patience) -> Result<Option<Run>> {
        self.run_in(self.slot().await, plan, patience).await
    }

    /// Runs a plan several times side by side, and returns the runs that have ended.
    pub(crate) async fn repeat(&self, plan: &Plan, patience: Patience, count: usize) -> Result<Vec<Run>> {
        let results = join_all((0..count).map(|_| self.run(plan.clone(), patience))).await;
        results.into_iter().filter_map(Result::transpose).collect()
    }

    pub(crate) async fn slot(&self) -> SemaphorePermit<'_> {
        self.slots.acquire().await.expect("the semaphore is never closed")
    }

    /// Like [`Self::run`], for a caller that already holds a slot. Do not drop the future: that kills the worker before
    /// it can stop its child processes.
    pub(crate) async fn run_in(
        &self,
        slot: SemaphorePermit<'_>,
        plan: Plan,
        patience: Patience,
    ) -> Result<Option<Run>> {
        if self.has_ended() {
            return Ok(None);
        }

        let worker = Worker::prepare(&self.job(Some(plan), patience))?;
        let code = tokio::select! {
            code = worker.run(self.ended()) => code?,
            never = self.hold_until_waiting(slot, &worker) => match never {},
        };
        if self.has_ended() {
            return Ok(None);
        }

        let run = worker.result(code)?;
        self.learn_recovery(&run);
        Ok(Some(run))
    }

    /// Holds a run's slot, and later its seat, until this future is dropped.
    async fn hold_until_waiting(&self, slot: SemaphorePermit<'_>, worker: &Worker) -> std::convert::Infallible {
        worker.waiting().await;
        let _seat = self.seats.acquire().await;

        // If there is only one slot, keep it: the command may use a fixed port or file, so runs must not overlap.
        if self.slot_count() > 1 {
            drop(slot);
        }
        std::future::pending().await
    }

    fn job(&self, plan: Option<Plan>, patience: Patience) -> Job {
        let learned = self.learned.borrow();
        let comparison = Comparison {
            expected: learned.expected.clone(),
            settle: learned.settle,
            patience: if patience == Patience::Brief { learned.recovery } else { self.test.patience() },
            lasting: learned.lasting.clone(),
            awaits_retry: patience == Patience::UntilRetry,
        };
        Job { plan, comparison: self.test.settles().then_some(comparison), timeout: learned.timeout }
    }

    pub(crate) fn slot_count(&self) -> usize {
        self.slot_count.get()
    }

    /// Lets only one run happen at a time from now on. No run may be in progress.
    pub(crate) fn serialize(&self) {
        self.slots.forget_permits(self.slot_count.replace(1) - 1);
    }

    /// Awaits `work`, and periodically prints the progress while any run holds a slot or a seat.
    pub(crate) async fn with_progress<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            if let Ok(result) = tokio::time::timeout(PROGRESS_EVERY, &mut work).await {
                return result;
            }

            let running = self.slot_count() - self.slots.available_permits();
            let waiting = WAITING_RUNS_MAX - self.seats.available_permits();
            let progress = self.progress.borrow();
            if waiting > 0 {
                announce(&format!("{progress}; running: {running}; waiting for --patience: {waiting}"));
            } else if running > 0 {
                announce(&format!("{progress}; running: {running}"));
            }
        }
    }

    /// Ends the runs in workers, and starts no more.
    pub(crate) fn cancel(&self) {
        self.cancellation.send_replace(true);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Whether the pool is stopped or cancelled.
    pub(crate) fn has_ended(&self) -> bool {
        self.is_stopped() || *self.cancellation.borrow()
    }

    pub(crate) async fn ended(&self) {
        let mut stop = self.stop.clone();
        let mut cancellation = self.cancellation.subscribe();
        tokio::select! {
            _ = stop.wait_for(|is_stopped| *is_stopped) => {}
            _ = cancellation.wait_for(|is_cancelled| *is_cancelled) => {}
        }
    }

    pub(crate) fn differences(&self, run: &Run) -> Vec<Difference> {
        match &run.state {
            Some(state) if self.test.compares() => self.learned.borrow().expected.compare(state),
            _ => Vec::new(),
        }
    }

    pub(crate) fn verdict(&self, run: &Run) -> Verdict {
        run.verdict(&self.differences(run))
    }

    /// The command's exit code if it has failed, and otherwise that of this run's verdict.
    pub(crate) fn exit_code(&self, run: &Run) -> u8 {
        if run.code != 0 { run.code } else { self.verdict(run).exit_code() }
    }

    /// How often the runs without faults have failed.
    pub(crate) fn clean(&self) -> Tally {
        self.learned.borrow().clean
    }

    /// Learns from a run in which no fault was injected.
    pub(crate) fn learn_clean(&self, run: &Run) {
        let mut learned = self.learned.borrow_mut();
        learned.clean.add(run.code != 0);
        if let Some(state) = &run.state {
            learned.expected.learn(state);
        }
        if run.code != 0 && learned.flake.is_none() {
            learned.flake = Some(run.clone());
        }
    }

    /// Derives the timeout of later runs from the duration of a typical run.
    pub(crate) fn learn_duration(&self, usual: Duration) {
        let retry = if self.test.operator.is_some() { self.test.patience() } else { Duration::ZERO };
        let timeout = self.test.timeout.unwrap_or(RERUN_MIN.max(usual * RERUN_FACTOR_MAX) + retry);
        self.learned.borrow_mut().timeout = Some(timeout);
    }

    /// Records that the operator does not repair these differences, so that later runs need not wait for a repair.
    pub(crate) fn learn_lasting(&self, differences: &[Difference]) {
        self.learned.borrow_mut().lasting.insert(places(differences));
    }

    fn learn_recovery(&self, run: &Run) {
        let Some(recovery) = run.recovery else { return };

        let mut learned = self.learned.borrow_mut();
        if recovery > learned.recovery * 2 {
            announce(&format!("the operator recovers after a pause of {} s, which is no finding", recovery.as_secs()));
        }
        learned.recovery = learned.recovery.max(recovery);
    }
}

/// How often runs of one kind have failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) failed: u32,
    pub(crate) runs: u32,
}

impl Tally {
    pub(crate) fn add(&mut self, has_failed: bool) {
        self.runs += 1;
        self.failed += u32::from(has_failed);
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} runs", self.failed, self.runs)
    }
}
