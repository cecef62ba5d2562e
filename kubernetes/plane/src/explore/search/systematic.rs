//! The search of `--explore`. It tries each fault that applies to a step of the program, and then pairs of faults,
//! until `--time` is over.
//!
//! Each plan gets a trial, which consists of one run and, if that goes wrong, the reruns that investigate it. Trials
//! run concurrently, and their reruns queue for the pool's slots like any other run. Many faults often expose the same
//! bug, so trials with the same symptom are investigated one at a time, and later trials refer to the earlier finding.

use super::candidates::{self, Chooser, Partners};
use super::coverage::Coverage;
use super::summary::{Ending, Score, why_missed};
use crate::explore::calibrate::{Calibration, calibrate};
use crate::explore::conclusion::Results;
use crate::explore::pool::{Patience, Pool};
use crate::explore::progress::Progress;
use crate::explore::report::junit::{self, Case, Outcome};
use crate::explore::report::{self, evidence, replay_file};
use crate::explore::run::{Run, Verdict};
use crate::explore::text::{announce, printable};
use crate::explore::verdict::{Cause, Finding, investigate};
use crate::limits::{EXPLORE_TIME, INJECTION_TRIES_MAX, INVESTIGATIONS_MAX, TRIALS_MAX};
use crate::log;
use anyhow::{Context as _, Result};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mechi_apiserver::faults::{Fault, Plan, Step, StepClass};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, SemaphorePermit};

const ENVTEST_HINT: &str =
    "  If one of the suite's own requests has failed with this fault, the controller is not to blame.\n";

/// The headline for a difference that later also appeared without faults. The summary reports its location.
const EXPLAINED: &str = "differs only where runs without faults do, too";

pub(crate) async fn search(pool: &Pool<'_>) -> Result<Results> {
    let begun = Instant::now();
    let folder = pool.test.report_folder();
    let junit = pool.test.junit_path().expect("--explore has a default");
    prepare_report(&folder, &junit)?;

    let clean = match calibrate(pool).await? {
        Calibration::Passed(runs) => runs,
        Calibration::Failed { exit_code } => return Ok(Results::without_faults(pool, exit_code)),
    };
    let traces: Vec<&[Step]> = clean.iter().map(|run| run.trace.as_slice()).collect();
    let chooser = Chooser::new(&pool.test.faults, &traces);
    let singles = chooser.singles(&traces);
    announce_size(&clean[0], singles.len(), pool.slot_count());

    let coverage = Coverage::new(&chooser, &clean, &singles);
    let score = Score { coverage, untried_singles: singles.iter().cloned().collect(), ..Score::default() };
    let search = Search {
        pool,
        chooser,
        folder: &folder,
        begun,
        started: Cell::new(0),
        has_blamed: Cell::new(false),
        score: RefCell::new(score),
        partners: RefCell::default(),
        precedents: RefCell::default(),
    };
    search.try_all("faults", singles.len(), singles.into_iter().map(|fault| vec![fault])).await?;
    if !pool.test.no_pairs {
        search.try_pairs().await?;
    }

    let reason = search.reason_to_end().unwrap_or("pairs wait until single faults find no bug");
    let ending = Ending { reason, duration: begun.elapsed(), folder: &folder, junit: &junit };
    search.score.take().summarize(pool, &ending)
}

fn prepare_report(folder: &Path, junit: &Path) -> Result<()> {
    std::fs::create_dir_all(folder).with_context(|| format!("create --report {}", folder.display()))?;
    replay_file::check_writable("--report", &folder.join("junit.xml"))?;
    junit::write_unfinished(junit)
}

fn announce_size(clean: &Run, faults: usize, slots: usize) {
    let count = |class| clean.trace.iter().filter(|step| step.class() == Some(class)).count();
    announce(&format!(
        "a run takes {:.1} s; reads: {}; writes: {}; watch events: {}; faults to try: {faults}, {slots} at a time",
        clean.duration.as_secs_f64(),
        count(StepClass::Read),
        count(StepClass::Write) + clean.exempt_writes.values().sum::<usize>(),
        count(StepClass::Event),
    ));
}

struct Search<'a> {
    pool: &'a Pool<'a>,
    chooser: Chooser<'a>,
    folder: &'a Path,
    begun: Instant,

    /// The number of trials so far.
    started: Cell<usize>,
    /// Whether reruns have shown that a fault breaks the test.
    has_blamed: Cell<bool>,
    score: RefCell<Score>,
    partners: RefCell<Vec<Partners>>,
    /// The latest finding for each symptom. A trial holds the symptom's lock while it investigates.
    precedents: RefCell<BTreeMap<String, Rc<Mutex<Option<Precedent>>>>>,
}

/// The latest finding with a symptom.
struct Precedent {
    /// Such as "finding 2".
    label: String,
    verdict: Verdict,
    /// How many more failures with this symptom will be investigated. It is positive only if the finding is unclear,
    /// since a different fault may provoke a rare failure more reliably.
    investigations_left: usize,
}

impl Search<'_> {
    async fn try_pairs(&self) -> Result<()> {
        let partners = self.partners.take();
        let count = partners.iter().map(|partners| partners.seconds.len()).sum();
        self.score.borrow_mut().known_pairs = count;

        // Skip the pairs if a single fault already breaks the test: many of them would only find that bug again.
        if self.has_blamed.get() {
            return Ok(());
        }
        self.try_all("pairs", count, candidates::pairs(&partners)).await
    }

    /// Starts a trial whenever a slot is free, and returns when all have ended.
    async fn try_all(&self, unit: &'static str, count: usize, plans: impl Iterator<Item = Vec<Fault>>) -> Result<()> {
        self.pool.progress.replace(Progress::new(unit, count.min(self.runs_left())).within(self.time_left()));

        let mut plans = plans.peekable();
        let mut trials = FuturesUnordered::new();
        let mut result = Ok(());
        loop {
            let may_start = plans.peek().is_some() && trials.len() < TRIALS_MAX && self.reason_to_end().is_none();
            tokio::select! {
                biased;
                Some(ended) = trials.next() => {
                    // Do not return yet: the other workers need time to stop their child processes.
                    if let Err(error) = ended {
                        self.pool.cancel();
                        result = result.and(Err(error));
                    }
                }
                slot = self.pool.slot(), if may_start => {
                    if let Some(plan) = plans.next_if(|_| self.reason_to_end().is_none()) {
                        self.started.set(self.started.get() + 1);
                        trials.push(self.trial(slot, plan));
                    }
                }
                else => return result,
            }
        }
    }

    async fn trial(&self, slot: SemaphorePermit<'_>, plan: Vec<Fault>) -> Result<()> {
        let Some(run) = self.run_until_injected(slot, &plan).await? else { return Ok(()) };
        self.pool.progress.borrow_mut().done += 1;
        self.score.borrow_mut().count_run(&plan, &run, self.has_missed(&plan, &run));

        let missed = Outcome::Skipped { reason: why_missed(self.pool.test).to_owned() };
        let outcome = if run.faults.is_empty() {
            self.pool.learn_clean(&run);
            missed
        } else if self.pool.verdict(&run) != Verdict::Passed {
            self.judge(&run).await?
        } else if plan.iter().all(|fault| run.has_injected(fault)) {
            if let [first] = &plan[..] {
                self.partners
                    .borrow_mut()
                    .push(Partners { first: first.clone(), seconds: self.chooser.partners(&run.trace) });
            }
            Outcome::Passed
        } else {
            missed
        };

        self.score.borrow_mut().cases.push(Case { name: report::case_name(&plan), duration: run.duration, outcome });
        Ok(())
    }

    /// Runs a plan, and repeats it if the program takes another course and never reaches a fault's step.
    async fn run_until_injected(&self, slot: SemaphorePermit<'_>, plan: &[Fault]) -> Result<Option<Run>> {
        let listed = Plan::Listed(plan.to_vec());
        let Some(mut run) = self.pool.run_in(slot, listed.clone(), Patience::Full).await? else { return Ok(None) };

        for _ in 1..INJECTION_TRIES_MAX {
            let is_in_vain = self.has_missed(plan, &run) && self.pool.verdict(&run) == Verdict::Passed;
            if !is_in_vain || self.time_left().is_zero() {
                break;
            }
            let Some(next) = self.pool.run(listed.clone(), Patience::Full).await? else { break };
            if run.faults.is_empty() {
                self.pool.learn_clean(&run);
            }
            run = next;
        }
        Ok(Some(run))
    }

    /// Whether a run lacks a fault that it should have had. An envtest suite's own writes are spared on purpose.
    fn has_missed(&self, plan: &[Fault], run: &Run) -> bool {
        let is_spared = |fault: &Fault| {
            let is_its_write = |step: &Step| {
                step.class() == Some(StepClass::Write) && step.object == fault.object && step.nth == fault.nth
            };
            let may_be_spared = self.pool.test.envtest && fault.fault.class() == StepClass::Write;
            may_be_spared && self.chooser.repeatable(&run.trace).iter().any(is_its_write)
        };
        plan.iter().any(|fault| !run.has_injected(fault) && !is_spared(fault))
    }

    /// Saves a run that went wrong at once, and then finds out what it means.
    async fn judge(&self, run: &Run) -> Result<Outcome> {
        let name = printable(&report::case_name(&run.plan()));
        let differences = self.pool.differences(run);
        let path = report::save(self.folder, run, &differences)?;
        let log = path.with_extension("log").display().to_string();

        let hint = if self.pool.test.envtest { ENVTEST_HINT } else { "" };
        let details = format!(
            "{}{hint}  Log: {log}\n  Replay: {}",
            evidence::describe(run, &differences),
            replay_file::command(&path)
        );
        let report_briefly = |verdict, headline: &str| {
            announce(&format!("{name} {headline}; see {log}"));
            Outcome::new(verdict, headline, &details)
        };

        let turn = self.precedents.borrow_mut().entry(evidence::symptom(run, &differences)).or_default().clone();
        let mut precedent = turn.lock().await;
        if self.pool.verdict(run) == Verdict::Passed {
            return Ok(report_briefly(Verdict::Passed, EXPLAINED));
        }
        if let Some(Precedent { label, verdict, investigations_left }) = &*precedent
            && (*investigations_left == 0 || self.time_left().is_zero())
        {
            return Ok(report_briefly(*verdict, &format!("fails like {label}")));
        }

        if run.verdict(&differences) == Verdict::Failed && !self.pool.has_ended() {
            announce(&format!("a run has failed with {name}; rerunning it with and without"));
        }
        let finding = investigate(self.pool, run).await?;
        if self.pool.verdict(run) == Verdict::Passed {
            return Ok(report_briefly(Verdict::Passed, EXPLAINED));
        }
        if self.pool.has_ended() {
            return Ok(report_briefly(run.verdict(&differences), "fails, and was not rerun"));
        }

        let label = self.count_finding(&finding);
        let text = format!("{}{}{details}", evidence::explain(&run.faults), finding.rates);
        announce(&format!("{label}: {}", finding.headline));
        log::print(&text);

        let investigations_left = if matches!(finding.cause, Cause::Flaky | Cause::Unconfirmed) {
            precedent.as_ref().map_or(INVESTIGATIONS_MAX, |earlier| earlier.investigations_left) - 1
        } else {
            self.pool.learn_lasting(&differences);
            0
        };
        *precedent = Some(Precedent { label, verdict: finding.verdict, investigations_left });

        if finding.cause == Cause::Bug && self.pool.test.fail_fast {
            self.pool.cancel();
        }
        Ok(Outcome::new(finding.verdict, finding.headline, &text))
    }

    /// Returns the finding's label.
    fn count_finding(&self, finding: &Finding) -> String {
        let mut score = self.score.borrow_mut();
        if finding.verdict == Verdict::Suspicious {
            score.suspicions += 1;
            return format!("suspicious finding {}", score.suspicions);
        }

        if matches!(finding.cause, Cause::Bug | Cause::Impatient(_)) {
            self.has_blamed.set(true);
        }
        score.bugs += usize::from(finding.cause == Cause::Bug);
        score.findings += 1;
        format!("finding {}", score.findings)
    }

    /// Says why no further trial may start.
    fn reason_to_end(&self) -> Option<&'static str> {
        if self.pool.is_stopped() {
            Some("the search was stopped")
        } else if self.pool.has_ended() {
            Some("--fail-fast")
        } else if self.runs_left() == 0 {
            Some("--runs was reached")
        } else if self.time_left().is_zero() {
            Some("--time was over")
        } else {
            None
        }
    }

    fn runs_left(&self) -> usize {
        self.pool.test.runs.map_or(usize::MAX, |runs| runs as usize - self.started.get())
    }

    fn time_left(&self) -> Duration {
        self.pool.test.time.unwrap_or(EXPLORE_TIME).saturating_sub(self.begun.elapsed())
    }
}
