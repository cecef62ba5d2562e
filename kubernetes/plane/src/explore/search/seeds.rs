//! The search of `--seed` and `--seeds`. It injects many random faults in each run until a run goes wrong, and then
//! narrows that run's faults down to the ones that cause the failure.

use super::shrink::{End, Rerun, Shrinker, Shrunk};
use crate::explore::calibrate::{BROKEN, Calibration, calibrate, judge_clean_runs};
use crate::explore::conclusion::{Gap, Results};
use crate::explore::pool::{Patience, Pool};
use crate::explore::progress::Progress;
use crate::explore::report::junit::{self, Case, Outcome};
use crate::explore::report::{evidence, replay_file};
use crate::explore::run::{Mode, Run, Verdict};
use crate::explore::text::announce;
use crate::explore::verdict::{Cause, investigate};
use crate::limits::{SHRINK_RUNS_MAX, TRIALS_MAX};
use crate::log;
use anyhow::Result;
use futures_util::{StreamExt as _, stream};
use mechi_apiserver::faults::{Fault, Plan};
use mechi_text::quote::shell_word;
use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

const FLAKY: &str = "the command is flaky: it also failed in a run without faults, so no seed is to blame";

/// Ends at the first run that goes wrong.
pub(crate) async fn search(pool: &Pool<'_>) -> Result<Results> {
    if let Some(path) = &pool.test.faults_to {
        replay_file::check_target(path)?;
    }
    if let Some(path) = &pool.test.junit {
        junit::write_unfinished(path)?;
    }

    match run_clean(pool).await? {
        0 => run_seeds(pool).await,
        code => Ok(Results::without_faults(pool, code)),
    }
}

/// Does the runs without faults that the seeds need first, and returns their exit code.
async fn run_clean(pool: &Pool<'_>) -> Result<u8> {
    if pool.test.compares() || pool.slot_count() > 1 {
        return Ok(match calibrate(pool).await? {
            Calibration::Passed(_) => 0,
            Calibration::Failed { exit_code } => exit_code,
        });
    }
    if pool.test.seeds.is_none() {
        return Ok(0);
    }

    let run = pool.run_here(None, Mode::Explained).await?;
    if pool.is_stopped() {
        return Ok(run.code.max(1));
    }
    pool.learn_clean(&run);
    if run.code != 0 {
        announce(BROKEN);
    }
    Ok(run.code)
}

/// Judges the seeds in their order, so that the lowest one that goes wrong is reported.
async fn run_seeds(pool: &Pool<'_>) -> Result<Results> {
    let first = u64::from(pool.test.seed.unwrap_or(1));
    let count = pool.test.seeds.unwrap_or(1) as usize;
    pool.progress.replace(Progress::new("seeds", count).within(Duration::MAX));

    // The highest seed that may still start. It drops to the lowest seed that has gone wrong.
    let last = &Cell::new(u64::MAX);
    let seeds = (first..).take(count).take_while(|seed| *seed <= last.get());
    let window = if pool.slot_count() > 1 { TRIALS_MAX } else { 1 };
    let mut results =
        stream::iter(seeds).map(|seed| async move { (seed, run_seed(pool, seed, last).await) }).buffered(window);

    let mut cases = Vec::new();
    let mut injected = 0;
    while let Some((seed, result)) = results.next().await {
        let name = format!("seed {seed}");
        if let Ok(Some(run)) = &result
            && seed < last.get()
        {
            injected += run.faults.len();
            let outcome = if run.faults.is_empty() {
                Outcome::Skipped { reason: "no fault was injected".to_owned() }
            } else {
                Outcome::Passed
            };
            cases.push(Case { name, duration: run.duration, outcome });
            continue;
        }

        // Let the remaining runs finish. Dropping them would kill their workers and leave child processes running.
        results.count().await;
        let Some(run) = result?.filter(|_| !pool.is_stopped()) else {
            return Ok(Results { cases, ..Results::default() });
        };
        evidence::print_output(&run);
        let command_code = run.code;
        cases.push(Case { name, duration: run.duration, outcome: blame(pool, seed, run).await? });
        return Ok(Results { cases, gaps: Vec::new(), command_code });
    }

    announce(&format!("seeds that passed: {count}; faults in all: {injected}"));
    let outcome = judge_clean_runs(pool);
    if outcome.verdict() != Verdict::Passed {
        cases.push(Case::without_faults(outcome));
    }
    let gaps = if injected == 0 { vec![Gap::NoSeededFault] } else { Vec::new() };
    Ok(Results { cases, gaps, command_code: 0 })
}

/// Runs `seed`, unless it is greater than `last`. If the seed does not pass, lowers `last` to it.
async fn run_seed(pool: &Pool<'_>, seed: u64, last: &Cell<u64>) -> Result<Option<Run>> {
    let plan = Plan::Seeded { seed, kinds: pool.test.faults.clone() };
    let slot = pool.slot().await;
    let result = if seed > last.get() {
        Ok(None)
    } else if pool.slot_count() > 1 {
        pool.run_in(slot, plan, Patience::Full).await
    } else {
        pool.run_here(Some(plan), Mode::Explained).await.map(Some)
    };

    let has_passed = matches!(&result, Ok(Some(run)) if pool.verdict(run) == Verdict::Passed);
    if has_passed && !pool.is_stopped() {
        pool.progress.borrow_mut().done += 1;
    } else {
        last.set(last.get().min(seed));
    }
    result
}

/// Finds out which faults made a seed go wrong, and reports them.
async fn blame(pool: &Pool<'_>, seed: u64, mut run: Run) -> Result<Outcome> {
    pool.learn_duration(run.duration);
    if let Some(outcome) = failure_without_faults(pool, &run).await? {
        return Ok(outcome);
    }

    // The file is up to date at all times, since a second Ctrl-C ends the process at once.
    let path = pool.test.faults_to.clone().unwrap_or_else(|| format!("mechi-faults-{seed}.jsonl").into());
    replay_file::write(&path, &run.faults)?;

    let verdict = pool.verdict(&run).max(Verdict::Suspicious);
    let fault_count = run.faults.len();
    let mut remark = String::new();
    let mut finding = None;
    if !pool.test.no_shrink {
        let shrunk = shrink(pool, &path, &mut run).await?;
        remark = remark_on(&shrunk);
        if !matches!(shrunk.end, End::Stopped | End::NotRepeated) {
            finding = Some(investigate(pool, &run).await?);
        }
    }

    let mut text = evidence::explain(&run.faults);
    text += finding.as_ref().map_or("", |finding| &finding.rates);
    text += &evidence::describe(&run, &pool.differences(&run));
    text += &format!("  Replay: {}", replay_file::command(&path));
    announce(&format!("the command fails with {} of {fault_count} faults{remark}:", run.faults.len()));
    log::print(&text);

    let file = shell_word(&path.to_string_lossy());
    let headline = if finding.is_some_and(|finding| finding.cause == Cause::Flaky) {
        format!("{FLAKY}; the faults of seed {seed} are kept in {file}")
    } else if verdict == Verdict::Suspicious {
        format!("seed {seed} is suspicious; repeat it with --replay {file}")
    } else {
        format!("seed {seed} failed; repeat it with --replay {file}")
    };
    announce(&headline);
    Ok(Outcome::new(verdict, &headline, &text))
}

/// Checks whether the command also fails without faults. If so, reports that and returns the outcome.
async fn failure_without_faults(pool: &Pool<'_>, failed: &Run) -> Result<Option<Outcome>> {
    let report = |headline: &str, run: &Run| {
        announce(headline);
        let verdict = pool.verdict(run).max(Verdict::Suspicious);
        Some(Outcome::new(verdict, headline, &evidence::describe(run, &pool.differences(run))))
    };

    if pool.clean().runs == 0
        && let Some(clean) = pool.run(Plan::CLEAN, Patience::Full).await?
    {
        if clean.code != 0 {
            return Ok(report(BROKEN, &clean));
        }
        pool.learn_clean(&clean);
    }
    Ok(if failed.faults.is_empty() { report(FLAKY, failed) } else { None })
}

/// Replaces `smallest` and its replay file whenever a run with fewer faults goes wrong in the same way.
async fn shrink(pool: &Pool<'_>, path: &Path, smallest: &mut Run) -> Result<Shrunk> {
    announce(&format!(
        "looking for the faults that matter, in up to {SHRINK_RUNS_MAX} runs without output; Ctrl-C keeps what was \
         found"
    ));
    pool.progress.replace(Progress::new("reruns at most", SHRINK_RUNS_MAX as usize));

    let faults = smallest.faults.clone();
    let fault_count = faults.len();
    let code = pool.exit_code(smallest);
    let is_overdue = smallest.is_overdue;
    let rerun = async |plan: Vec<Fault>| {
        let Some(run) = pool.run(Plan::Listed(plan), Patience::Brief).await? else { return Ok(Rerun::Stopped) };
        pool.progress.borrow_mut().done += 1;
        if run.faults.is_empty() {
            pool.learn_clean(&run);
        }

        // A different exit code may mean a different failure, whose output the user has not seen, so it does not count.
        if run.is_overdue != is_overdue || pool.exit_code(&run) != code {
            return Ok(Rerun::Passed);
        }
        if (1..smallest.faults.len()).contains(&run.faults.len()) {
            replay_file::write(path, &run.faults)?;
            announce(&format!("it still fails with {} of {fault_count} faults", run.faults.len()));
            *smallest = run.clone();
        }
        Ok(Rerun::Failed(run.faults))
    };
    Shrinker::new(faults, rerun).shrink().await
}

/// Continues the sentence that says how many faults are left.
fn remark_on(shrunk: &Shrunk) -> String {
    let Shrunk { replays, replays_failed, .. } = shrunk;
    match shrunk.end {
        End::Minimal => format!(", and in {replays_failed} of {replays} replays"),
        End::FailsWithoutFaults => " (fewer may do: a run without faults has failed, too)".to_owned(),
        End::NotRepeated => {
            format!(", but in none of {replays} replays (it depends on timing, or the names of its objects are random)")
        }
        End::OutOfRuns => format!(" (fewer may do: {SHRINK_RUNS_MAX} runs were not enough)"),
        End::Stopped => " (fewer may do: the search was stopped)".to_owned(),
    }
}
