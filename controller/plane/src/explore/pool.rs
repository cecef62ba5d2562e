//! Many runs of one command: does them side by side, and keeps what those without faults have shown.

use super::run::{Job, Mode, Run};
use super::state::{Difference, Expected};
use super::{Test, duration, say, tame, worker};
use crate::limits::{
    CALIBRATION_RUNS, CALIBRATION_SETTLE_FACTOR, JOBS_MAX, PROGRESS_EVERY, RERUN_FACTOR_MAX, RERUN_MIN,
};
use crate::log;
use anyhow::Result;
use futures_util::{StreamExt as _, stream};
use mechi_apiserver::faults::Plan;
use mechi_apiserver::shown_duration;
use std::fmt;
use std::time::{Duration, Instant};
use tokio::sync::watch;

pub(super) const BROKEN: &str = "the command is broken: it fails without faults, so no seed is to blame";

/// How often runs of one kind have failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) failed: u32,
    pub(super) runs: u32,
}

impl Tally {
    pub(super) fn add(&mut self, has_failed: bool) {
        self.runs += 1;
        self.failed += u32::from(has_failed);
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} runs", self.failed, self.runs)
    }
}

pub(super) struct Runs<'a> {
    pub(super) test: &'a Test,
    stop: watch::Receiver<bool>,
    /// Runs at a time.
    pub(super) jobs: usize,
    /// The runs without faults.
    pub(super) clean: Tally,
    /// The first of them that has failed.
    pub(super) flake: Option<Run>,
    expected: Expected,
    /// `--settle`, or more once the operator was seen to pause for longer.
    pub(super) settle: Duration,
    /// Nobody would see that a worker's command hangs, so it is stopped after this time.
    timeout: Option<Duration>,
}

impl<'a> Runs<'a> {
    pub(super) fn new(test: &'a Test, stop: watch::Receiver<bool>) -> Self {
        // A run mostly waits.
        let usual = std::thread::available_parallelism().map_or(2, |count| (2 * count.get()).min(JOBS_MAX as usize));
        let jobs = test.jobs.map_or(if test.explore { usual } else { 1 }, |jobs| jobs as usize);
        let expected = Expected::ignoring(test.ignore.clone());
        let settle = duration(test.settle);
        Self {
            test,
            stop,
            jobs,
            settle,
            clean: Tally::default(),
            flake: None,
            expected,
            timeout: test.timeout.map(duration),
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Lets later runs take some times as long as this.
    pub(super) fn allow(&mut self, usual: Duration) {
        let retry = duration(if self.test.operator.is_some() { self.test.patience } else { 0 });
        self.timeout = Some(self.test.timeout.map_or(RERUN_MIN.max(usual * RERUN_FACTOR_MAX) + retry, duration));
    }

    /// Does a run in this process, with its output.
    pub(super) async fn shown(&self, plan: Option<Plan>) -> Result<Run> {
        let job = Job { timeout: None, ..self.job(plan, Duration::ZERO) };
        self.test.once(job, Mode::Explained, &mut self.stop.clone()).await
    }

    /// Does a run in a worker.
    pub(super) fn start(&self, plan: Plan) -> impl Future<Output = Result<Run>> + use<> {
        self.start_patiently(plan, Duration::ZERO)
    }

    /// The same, but it waits so much longer for its final objects.
    pub(super) fn start_patiently(&self, plan: Plan, more: Duration) -> impl Future<Output = Result<Run>> + use<> {
        worker::delegate(self.job(Some(plan), more), self.stop.clone())
    }

    pub(super) async fn batch(&self, plans: impl IntoIterator<Item = Plan>) -> Result<Vec<Run>> {
        let plans = plans.into_iter().take_while(|_| !self.is_stopped());
        let runs: Vec<Result<Run>> =
            stream::iter(plans).map(|plan| self.start(plan)).buffered(self.jobs).collect().await;
        runs.into_iter().collect()
    }

    fn job(&self, plan: Option<Plan>, more: Duration) -> Job {
        let comparison = self.test.settles().then(|| (self.expected.clone(), self.settle + more));
        Job { plan, comparison, linger: more, timeout: self.timeout }
    }

    pub(super) fn differences(&self, run: &Run) -> Vec<Difference> {
        run.state
            .as_ref()
            .filter(|_| self.test.compares())
            .map(|state| self.expected.compare(state))
            .unwrap_or_default()
    }

    /// The run's code, or 1 if only its objects differ.
    pub(super) fn exit_code(&self, run: &Run) -> u8 {
        run.code.max(u8::from(!self.differences(run).is_empty()))
    }

    /// Learns from a run in which no fault was injected.
    pub(super) fn count_clean(&mut self, run: &Run) {
        self.clean.add(run.code != 0);
        run.state.iter().for_each(|state| self.expected.learn(state));
        if run.code != 0 && self.flake.is_none() {
            self.flake = Some(run.clone());
        }
    }

    /// Runs the command without faults: alone, and then side by side. Returns the runs that have passed, or the exit
    /// code if the command is broken or was stopped.
    pub(super) async fn calibrate(&mut self) -> Result<Result<Vec<Run>, u8>> {
        let clean = |count| std::iter::repeat_n(Plan::Listed(Vec::new()), count);
        say("running the command without faults, to learn what it does");
        let mut runs = self.batch(clean(1)).await?;
        if runs.iter().all(|run| run.code != 0) {
            runs.extend(self.batch(clean(1)).await?);
        }
        let Some(last) = runs.last().filter(|_| !self.is_stopped()) else { return Ok(Err(1)) };
        if last.code != 0 {
            show(last);
            let is_seeded = self.test.seed.or(self.test.seeds).is_some();
            say(&if is_seeded {
                BROKEN.to_owned()
            } else {
                format!("it fails without faults: {}", super::verdict::last_words(last))
            });
            return Ok(Err(last.code));
        }
        self.allow(last.duration);
        let mut more = self.batch(clean(CALIBRATION_RUNS)).await?;
        // Of runs that need the same port or file, one passes.
        if self.jobs > 1 && more.iter().filter(|run| run.code == 0).count() <= 1 {
            let (jobs, failed) = (std::mem::replace(&mut self.jobs, 1), more.iter().find(|run| run.code != 0));
            let alone = self.batch(clean(CALIBRATION_RUNS)).await?;
            if let Some(failed) = failed.filter(|_| alone.iter().all(|run| run.code == 0) && !self.is_stopped()) {
                say(&format!(
                    "the command passes alone and fails side by side ({}), so it now runs one at a time; does it use a \
                     fixed port or file?",
                    super::verdict::last_words(failed)
                ));
                more = alone;
            } else {
                self.jobs = jobs;
                more.extend(alone);
            }
        }
        runs.extend(more);
        let states: Vec<_> = runs.iter().filter_map(|run| run.state.as_ref()).collect();
        if states.windows(2).any(|pair| pair[0] != pair[1]) && !self.is_stopped() {
            runs = self.repeat_patiently(runs).await?;
        }
        if self.is_stopped() {
            return Ok(Err(1));
        }
        runs.iter().for_each(|run| self.count_clean(run));
        for pattern in self.expected.unused_patterns() {
            say(&format!(
                "--ignore '{}' matches no object without faults; names are RESOURCE/NAMESPACE/NAME",
                tame(pattern)
            ));
        }
        runs.retain(|run| run.code == 0);
        if runs.is_empty() {
            self.flake.iter().for_each(show);
            say("it fails without faults in all runs that wait longer for their final objects");
            return Ok(Err(1));
        }
        Ok(Ok(runs))
    }

    /// Replaces the passed runs by runs that settle for longer. On a busy machine, a run may end before the operator
    /// has acted. Its missing objects would count as noise, and hide the bugs that lose them.
    async fn repeat_patiently(&mut self, mut runs: Vec<Run>) -> Result<Vec<Run>> {
        let (usual, passed) = (self.settle, runs.iter().filter(|run| run.code == 0).count());
        self.settle = usual * CALIBRATION_SETTLE_FACTOR;
        let seconds = self.settle.as_secs();
        say(&format!("the runs without faults end with different objects; repeating them with --settle={seconds}s"));
        let patient = self.batch(std::iter::repeat_n(Plan::Listed(Vec::new()), passed)).await?;
        self.settle = usual;
        if let Some(pause) = patient.iter().map(|run| run.pause).max().filter(|pause| *pause * 2 > usual) {
            self.settle += pause;
            let (pause, settle) = (pause.as_secs(), self.settle.as_secs());
            say(&format!("the operator pauses for {pause} s without faults, so runs now settle for {settle} s"));
        }
        runs.retain(|run| run.code != 0);
        runs.extend(patient);
        Ok(runs)
    }
}

/// Prints what a run in a worker has printed.
pub(super) fn show(run: &Run) {
    for text in [&run.output, &run.log].into_iter().filter(|text| !text.is_empty()) {
        log::print(text.trim_end());
    }
}

/// Tells now and then how far a search is.
pub(super) struct Progress {
    begun: Instant,
    told: Instant,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self { begun: Instant::now(), told: Instant::now() }
    }

    /// `most` is the time that the search has left.
    pub(super) fn tell(&mut self, what: &str, done: usize, total: usize, most: Duration) {
        if self.told.elapsed() >= PROGRESS_EVERY && (1..total).contains(&done) {
            self.told = Instant::now();
            let left = self.begun.elapsed().mul_f64((total - done) as f64 / done as f64);
            let (time, end) = (left.min(most).as_secs() as i64, if left > most { " until --time ends" } else { "" });
            say(&format!("{done} of {total} {what}; about {} left{end}", shown_duration(time)));
        }
    }
}
