//! The search of `--seed` and `--seeds`: many random faults in each run, until one fails; then those that matter.

use super::report::{self, Case, Outcome};
use super::run::Run;
use super::runs::{self, BROKEN, Progress, Runs};
use super::shrink::{End, Rerun, Shrinker};
use super::verdict::{self, Verdict};
use super::{replay, say, sentences, tell};
use crate::limits::SHRINK_RUNS_MAX;
use crate::log;
use anyhow::Result;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use mechi_apiserver::faults::{Fault, Plan};
use mechi_text::quote::shell_word;
use std::time::Duration;

const FLAKY: &str = "the command is flaky: it also failed in a run without faults, so no seed is to blame";

/// Returns the exit code of the first run that fails.
pub(super) async fn search(mut runs: Runs<'_>) -> Result<u8> {
    let (test, mut cases) = (runs.test, Vec::new());
    test.faults_to.as_deref().map(replay::check_target).transpose()?;
    let code = match run_clean(&mut runs).await? {
        0 => run_seeds(&mut runs, &mut cases).await?,
        code => code,
    };
    if let Some(path) = &test.junit {
        if code != 0 && !cases.iter().any(|case| matches!(case.outcome, Outcome::Failed(..))) {
            let outcome = Outcome::Failed("the command is broken, or the search was stopped".to_owned(), String::new());
            cases.push(Case { name: "without faults".to_owned(), duration: Duration::ZERO, outcome });
        }
        report::write_junit(path, &cases)?;
    }
    Ok(code)
}

/// Does the runs without faults that the seeds need first, and returns their exit code.
async fn run_clean(runs: &mut Runs<'_>) -> Result<u8> {
    if runs.test.compares() || runs.jobs > 1 {
        return Ok(runs.calibrate().await?.err().unwrap_or(0));
    }
    if runs.test.seeds.is_none() {
        return Ok(0);
    }
    let run = runs.shown(None).await?;
    runs.count_clean(&run);
    if run.code != 0 && !runs.is_stopped() {
        say(BROKEN);
    }
    Ok(run.code.max(u8::from(runs.is_stopped())))
}

async fn run_seeds(runs: &mut Runs<'_>, cases: &mut Vec<Case>) -> Result<u8> {
    let test = runs.test;
    let (first, count) = (u64::from(test.seed.unwrap_or(1)), test.seeds.unwrap_or(1) as usize);
    let plan = |seed| Plan::Seeded { seed, kinds: test.faults.clone() };
    let (mut unstarted, mut running) = ((first..).take(count), FuturesOrdered::new());
    let (mut progress, mut injected) = (Progress::new(), 0);
    for seed in (first..).take(count) {
        if runs.jobs > 1 {
            running.extend(unstarted.by_ref().take(runs.jobs - running.len()).map(|seed| runs.start(plan(seed))));
        }
        let run = match running.next().await {
            Some(run) => run?,
            None => runs.shown(Some(plan(seed))).await?,
        };
        let (code, name, duration) = (runs.exit_code(&run), format!("seed {seed}"), run.duration);
        if code != 0 || runs.is_stopped() {
            // A worker that is dropped could not end its processes.
            running.count().await;
            if !runs.is_stopped() {
                runs::show(&run);
                cases.push(Case { name, duration, outcome: investigate(runs, seed, run).await? });
            }
            return Ok(code.max(1));
        }
        injected += run.faults.len();
        cases.push(Case { name, duration, outcome: Outcome::Passed });
        progress.tell("seeds", cases.len(), count, Duration::MAX);
    }
    say(&format!("seeds that passed: {count}; faults in all: {injected}"));
    if injected == 0 {
        say("nothing was tested: only writes and watches with the file in KUBECONFIG get faults");
    }
    Ok(0)
}

/// Finds out which faults made a seed fail, and reports them.
async fn investigate(runs: &mut Runs<'_>, seed: u64, failed: Run) -> Result<Outcome> {
    let unblamed = |why: &str, run: &Run| {
        say(why);
        Ok(Outcome::Failed(why.to_owned(), verdict::evidence(run, &[])))
    };
    runs.allow(failed.duration);
    if runs.clean.runs == 0 {
        let clean = runs.start(Plan::Listed(Vec::new())).await?;
        if clean.code != 0 {
            return unblamed(BROKEN, &clean);
        }
        runs.count_clean(&clean);
    }
    if failed.faults.is_empty() {
        return unblamed(FLAKY, &failed);
    }
    let path = runs.test.faults_to.clone().unwrap_or_else(|| format!("mechi-faults-{seed}.jsonl").into());
    // The file is up to date at all times, since a second Ctrl-C ends the process at once.
    replay::write(&path, &failed.faults)?;
    let (all, code) = (failed.faults.len(), runs.exit_code(&failed));
    let (mut smallest, mut remark, mut rates) = (failed, String::new(), None);
    if !runs.test.no_shrink {
        say(&format!(
            "looking for the faults that matter, in up to {SHRINK_RUNS_MAX} runs without output; Ctrl-C keeps what was \
             found"
        ));
        let faults = smallest.faults.clone();
        let rerun = async |plan: Vec<Fault>| {
            let run = runs.batch([Plan::Listed(plan)]).await?.pop();
            let Some(run) = run.filter(|_| !runs.is_stopped()) else { return Ok(Rerun::Stopped) };
            if run.faults.is_empty() {
                runs.count_clean(&run);
            }
            // Another exit code may be another failure, of which the user has seen no output.
            if run.is_overdue || runs.exit_code(&run) != code {
                return Ok(Rerun::Passed);
            }
            if (1..smallest.faults.len()).contains(&run.faults.len()) {
                replay::write(&path, &run.faults)?;
                say(&format!("it still fails with {} of {all} faults", run.faults.len()));
                smallest = run.clone();
            }
            Ok(Rerun::Failed(run.faults))
        };
        let shrunk = Shrinker::new(faults, rerun).shrink().await?;
        remark = match shrunk.end {
            End::Minimal => format!(", and in {} of {} replays", shrunk.replays_failed, shrunk.replays),
            End::FailsWithoutFaults => " (fewer may do: a run without faults has failed, too)".to_owned(),
            End::NotRepeated => format!(
                ", but in none of {} replays (it depends on timing, or the names of its objects are random)",
                shrunk.replays
            ),
            End::OutOfRuns => format!(" (fewer may do: {SHRINK_RUNS_MAX} runs were not enough)"),
            End::Stopped => " (fewer may do: the search was stopped)".to_owned(),
        };
        if !matches!(shrunk.end, End::Stopped | End::NotRepeated) {
            rates = Some(runs.confirm(smallest.faults.clone(), smallest.clone()).await?);
        }
    }
    let heading = format!("the command fails with {} of {all} faults{remark}:", smallest.faults.len());
    tell(&heading, &smallest.faults);
    let mut text = rates.as_ref().map(|finding| format!("  {}\n", finding.rates())).unwrap_or_default();
    text += &verdict::evidence(&smallest, &runs.differences(&smallest));
    text += &format!("  Replay: {}", replay::command(&path));
    log::print(&text);
    let file = shell_word(&path.to_string_lossy());
    let headline = match rates.is_some_and(|finding| finding.verdict == Verdict::Flaky) {
        true => format!("{FLAKY}; the faults of seed {seed} are kept in {file}"),
        false => format!("seed {seed} failed; repeat it with --replay {file}"),
    };
    say(&headline);
    Ok(Outcome::Failed(headline, sentences(&smallest.faults) + &text))
}
