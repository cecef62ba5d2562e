//! Runs the command without faults, to learn its steps, its final objects, and whether it can run side by side.

use super::compare::Expected;
use super::pool::{Patience, Pool};
use super::progress::Progress;
use super::report::evidence;
use super::report::junit::Outcome;
use super::run::{Run, Verdict};
use super::text::{announce, printable, short_list};
use crate::limits::{CALIBRATION_RUNS, CALIBRATION_SETTLE_FACTOR};
use anyhow::Result;
use mechi_apiserver::faults::{Plan, StepClass};

pub(crate) const BROKEN: &str = "the command is broken: it fails without faults, so no seed is to blame";

const UNIT: &str = "runs without faults";

pub(crate) enum Calibration {
    /// Contains the runs that passed, of which there is at least one.
    Passed(Vec<Run>),
    /// The command fails without faults, or was stopped.
    Failed { exit_code: u8 },
}

/// Runs the command alone, and then side by side.
pub(crate) async fn calibrate(pool: &Pool<'_>) -> Result<Calibration> {
    announce("running the command without faults, to learn what it does");
    pool.progress.replace(Progress::new(UNIT, 1 + CALIBRATION_RUNS));

    // A flaky command gets a second chance.
    let mut runs = run_clean(pool, 1).await?;
    if passed_count(&runs) == 0 {
        runs.extend(run_clean(pool, 1).await?);
    }
    let Some(last) = runs.last().filter(|_| !pool.is_stopped()) else {
        return Ok(Calibration::Failed { exit_code: 1 });
    };
    if last.code != 0 {
        report_broken(pool, last);
        return Ok(Calibration::Failed { exit_code: last.code });
    }
    pool.learn_duration(last.duration);
    pool.progress.borrow_mut().done = 1;

    runs.extend(run_side_by_side(pool).await?);
    repeat_if_unsettled(pool, &mut runs).await?;
    if pool.is_stopped() {
        return Ok(Calibration::Failed { exit_code: 1 });
    }
    if passed_count(&runs) == 0 {
        report_broken(pool, &runs[0]);
        return Ok(Calibration::Failed { exit_code: 1 });
    }

    for run in &runs {
        pool.learn_clean(run);
    }
    for pattern in pool.learned.borrow().expected.unused_patterns() {
        let pattern = printable(&pattern);
        announce(&format!("--ignore '{pattern}' matches no object without faults; names are RESOURCE/NAMESPACE/NAME"));
    }

    runs.retain(|run| run.code == 0);
    Ok(Calibration::Passed(runs))
}

/// Judges the runs without faults, and prints why they have not passed.
pub(crate) fn judge_clean_runs(pool: &Pool<'_>) -> Outcome {
    let unsteadiness = report_variations(pool);

    if let Some(flake) = &pool.learned.borrow().flake {
        let headline = format!("the test is flaky: it fails in {} without faults", pool.clean());
        evidence::print(&headline, flake, &[]);
        return Outcome::new(Verdict::Failed, &headline, &evidence::describe(flake, &[]));
    }
    unsteadiness.map_or(Outcome::Passed, |headline| Outcome::new(Verdict::Suspicious, &headline, ""))
}

/// Prints where the runs without faults disagree. Returns a headline if that is suspicious.
pub(crate) fn report_variations(pool: &Pool<'_>) -> Option<String> {
    if !pool.test.compares() {
        return None;
    }

    let variations = pool.learned.borrow().expected.variations();
    if !variations.numeric.is_empty() {
        announce(&format!(
            "these values vary without faults, and are not compared: {}",
            short_list(&variations.numeric)
        ));
    }
    if variations.unsteady.is_empty() {
        return None;
    }

    let headline = format!("even runs without faults end differently: {}", short_list(&variations.unsteady));
    announce(&format!("suspicious: {headline}; if that is intended, use --ignore"));
    Some(headline)
}

/// Runs the command several times at once. If it passes only alone, the pool runs one at a time from then on.
async fn run_side_by_side(pool: &Pool<'_>) -> Result<Vec<Run>> {
    let mut together = run_clean(pool, CALIBRATION_RUNS).await?;
    // If the runs competed for a port or file, only one of them would pass.
    if pool.slot_count() == 1 || passed_count(&together) > 1 {
        return Ok(together);
    }

    let mut alone = Vec::new();
    for _ in 0..CALIBRATION_RUNS {
        alone.extend(run_clean(pool, 1).await?);
    }

    if passed_count(&alone) == CALIBRATION_RUNS
        && let Some(failed) = together.iter().find(|run| run.code != 0)
    {
        announce(&format!(
            "the command passes alone and fails side by side ({}), so it now runs one at a time; does it use a fixed \
             port or file?",
            evidence::failure_summary(failed)
        ));
        pool.serialize();
        return Ok(alone);
    }
    together.extend(alone);
    Ok(together)
}

/// Repeats runs that disagree, and lets them settle for longer.
///
/// On a busy machine, a run may end before the operator has acted. Its missing objects would count as optional, and
/// hide the bugs that lose them.
async fn repeat_if_unsettled(pool: &Pool<'_>, runs: &mut Vec<Run>) -> Result<()> {
    let variations = expected_from(pool, runs).variations();
    if variations.is_empty() || !pool.test.compares() || pool.is_stopped() {
        return Ok(());
    }

    let usual = pool.test.settle();
    let longer = usual * CALIBRATION_SETTLE_FACTOR;
    announce(&format!(
        "the runs without faults end with different objects ({}); repeating them with --settle={}s",
        short_list(&[variations.unsteady, variations.numeric].concat()),
        longer.as_secs()
    ));

    pool.progress.replace(Progress::new(UNIT, passed_count(runs)));
    pool.learned.borrow_mut().settle = longer;
    let repeated = run_clean(pool, passed_count(runs)).await?;

    let pause = repeated.iter().map(|run| run.pause).max().unwrap_or_default();
    let mut settle = usual;
    if pause * 2 > usual {
        settle += pause;
        announce(&format!(
            "the operator pauses for {} s without faults, so runs now settle for {} s",
            pause.as_secs(),
            settle.as_secs()
        ));
    }
    pool.learned.borrow_mut().settle = settle;

    // Drop the earlier passing runs that may have ended too soon: those with fewer writes than the repeated runs, or
    // all if the settle time was raised. Keep the rest, since their disagreement is evidence of a race.
    let complete = repeated.iter().filter(|run| run.code == 0).map(write_count).min().unwrap_or(usize::MAX);
    runs.retain(|run| run.code != 0 || (settle == usual && write_count(run) >= complete));
    runs.splice(..0, repeated);
    Ok(())
}

fn expected_from(pool: &Pool<'_>, runs: &[Run]) -> Expected {
    let mut expected = Expected::ignoring(pool.test.ignore.clone());
    for state in runs.iter().filter_map(|run| run.state.as_ref()) {
        expected.learn(state);
    }
    expected
}

async fn run_clean(pool: &Pool<'_>, count: usize) -> Result<Vec<Run>> {
    pool.repeat(&Plan::CLEAN, Patience::Full, count).await
}

fn write_count(run: &Run) -> usize {
    run.trace.iter().filter(|step| step.class() == Some(StepClass::Write) && step.is_change).count()
}

fn passed_count(runs: &[Run]) -> usize {
    runs.iter().filter(|run| run.code == 0).count()
}

fn report_broken(pool: &Pool<'_>, run: &Run) {
    evidence::print_output(run);
    if pool.test.is_seeded() {
        announce(BROKEN);
    } else {
        announce(&format!("it fails without faults: {}", evidence::failure_summary(run)));
    }
}
