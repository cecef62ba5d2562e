//! Decides whether the injected faults caused a run to go wrong, by rerunning the command with and without them.

use super::compare::Difference;
use super::pool::{Patience, Pool, Tally};
use super::run::{Run, Verdict};
use crate::limits::{CHANCE_MAX, CONFIRM_ROUNDS_MAX, CONFIRM_RUNS};
use anyhow::Result;
use mechi_apiserver::faults::Plan;
use std::time::Duration;

/// Why a run went wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// It fails with these faults so much more often than without that chance cannot explain it.
    Bug,
    /// The faults make the command fail, but the operator resumes its work after this pause: the test gave up too
    /// early.
    Impatient(Duration),
    /// The command also fails without faults, and not clearly less often.
    Flaky,
    /// It has failed only with these faults, but too rarely.
    Unconfirmed,
    /// The operator exited, a status message differs, or the objects keep changing. Reruns cannot tell whether that is
    /// intended.
    Debatable,
}

pub(crate) struct Finding {
    pub(crate) cause: Cause,
    pub(crate) verdict: Verdict,
    pub(crate) headline: &'static str,
    /// A line about the reruns; empty if there were none.
    pub(crate) rates: String,
}

/// Finds the cause of a run that has not passed.
pub(crate) async fn investigate(pool: &Pool<'_>, run: &Run) -> Result<Finding> {
    let has_exit = !run.exits.is_empty();
    if pool.verdict(run) == Verdict::Suspicious {
        let headline = if has_exit {
            "an exit of the operator"
        } else if pool.differences(run).contains(&Difference::Unsettled) {
            "objects that do not stop changing"
        } else {
            "a different message in a status"
        };
        return Ok(Finding { cause: Cause::Debatable, verdict: Verdict::Suspicious, headline, rates: String::new() });
    }

    let plan = Plan::Listed(run.plan());
    pool.progress.borrow_mut().investigations += 1;
    let (retry, with) = tokio::join!(late_retry(pool, run, &plan), rerun(pool, &plan));
    pool.progress.borrow_mut().investigations -= 1;

    let with = with?;
    let without = pool.clean();
    let cause = match (judge(with, without), retry?) {
        (Cause::Bug, Some(pause)) => Cause::Impatient(pause),
        // A flaky command explains neither an exit nor a difference.
        (Cause::Flaky, _) if run.code == 0 => Cause::Unconfirmed,
        (cause, _) => cause,
    };

    let (verdict, headline) = match cause {
        Cause::Bug => (Verdict::Failed, "a bug"),
        Cause::Impatient(_) => (Verdict::Failed, "a test that gives up before the operator retries"),
        Cause::Flaky => (Verdict::Failed, "a failure of a flaky test"),
        _ if run.code != 0 => (Verdict::Failed, "a failure that reruns do not confirm"),
        _ if has_exit => (Verdict::Suspicious, "an exit of the operator that reruns do not confirm"),
        _ if with.failed == 0 => (Verdict::Suspicious, "a lasting difference, seen once"),
        _ => (Verdict::Suspicious, "a lasting difference, seen in some runs"),
    };

    let these = if run.faults.len() == 1 { "this fault" } else { "these faults" };
    let mut rates = format!("  It fails again in {with} with {these}, and in {without} without.");
    if let Cause::Impatient(pause) = cause {
        rates += &format!(" The operator writes again after a pause of {} s.", pause.as_secs());
    } else if !pool.differences(run).is_empty() {
        let waited = pool.learned.borrow().settle + pool.test.patience();
        rates += &format!(" The operator does not repair it within {} s.", waited.as_secs());
    }
    Ok(Finding { cause, verdict, headline, rates: rates + "\n" })
}

/// Reruns a failed command, and returns the pause after which the operator resumes its work, if that is a long one.
async fn late_retry(pool: &Pool<'_>, failed: &Run, plan: &Plan) -> Result<Option<Duration>> {
    // An operator that has exited is to blame however long the test waits.
    if failed.code == 0 || !failed.exits.is_empty() || pool.test.operator.is_none() {
        return Ok(None);
    }

    let rerun = pool.run(plan.clone(), Patience::UntilRetry).await?;
    let settle = pool.learned.borrow().settle;
    Ok(rerun.and_then(|rerun| rerun.retry).filter(|pause| *pause * 2 > settle))
}

/// Reruns the command with and without the faults, in rounds, until the cause is clear. Returns the tally with them.
///
/// The original run is not counted: it was selected because it failed, so it would bias the tally.
async fn rerun(pool: &Pool<'_>, plan: &Plan) -> Result<Tally> {
    let mut reruns = Vec::new();
    let mut with = Tally::default();
    for round in 1..=CONFIRM_ROUNDS_MAX {
        // Two extra runs without faults allow even the first round to be statistically significant.
        let clean_count = (round * CONFIRM_RUNS + 2).saturating_sub(pool.clean().runs) as usize;
        let clean_plan = Plan::CLEAN;
        let faulty = pool.repeat(plan, Patience::Brief, CONFIRM_RUNS as usize);
        let (faulty, clean) = tokio::join!(faulty, pool.repeat(&clean_plan, Patience::Full, clean_count));
        if pool.has_ended() {
            break;
        }

        for run in clean? {
            pool.learn_clean(&run);
        }
        reruns.extend(faulty?.into_iter().filter(|run| !run.faults.is_empty()));

        // What counts as a difference may have changed with the new runs without faults.
        with = Tally::default();
        for run in &reruns {
            with.add(pool.verdict(run) == Verdict::Failed);
        }

        let without = pool.clean();
        let is_no_worse = with.failed * without.runs <= without.failed * with.runs;
        let is_hopeless = is_no_worse && (round > 1 || without.failed > 0);
        if is_hopeless || judge(with, without) == Cause::Bug {
            break;
        }
    }
    Ok(with)
}

fn judge(with: Tally, without: Tally) -> Cause {
    if chance(with, without) <= CHANCE_MAX {
        Cause::Bug
    } else if without.failed > 0 {
        Cause::Flaky
    } else {
        Cause::Unconfirmed
    }
}

/// Fisher's exact test, one-sided: the probability that at least this many of the failures would fall into `with` if
/// faults made no difference.
fn chance(with: Tally, without: Tally) -> f64 {
    let runs = with.runs + without.runs;
    let failed = with.failed + without.failed;

    let ways = |failures| binomial(failed, failures) * binomial(runs - failed, with.runs - failures);
    (with.failed..=with.runs).map(ways).sum::<f64>() / binomial(runs, with.runs)
}

fn binomial(n: u32, k: u32) -> f64 {
    (0..k).map(|i| f64::from(n.saturating_sub(i)) / f64::from(i + 1)).product()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_blamed_only_if_chance_cannot_explain_its_failures() {
        for (with, without, verdict) in [
            ((3, 3), (0, 5), Cause::Bug),
            ((6, 12), (0, 14), Cause::Bug),
            ((12, 12), (4, 14), Cause::Bug),
            ((3, 3), (1, 5), Cause::Flaky),
            ((5, 12), (4, 14), Cause::Flaky),
            ((2, 3), (0, 5), Cause::Unconfirmed),
            ((0, 6), (0, 8), Cause::Unconfirmed),
            ((0, 0), (0, 0), Cause::Unconfirmed),
        ] {
            let [with, without] = [with, without].map(|(failed, runs)| Tally { failed, runs });
            assert_eq!(judge(with, without), verdict, "{with} and {without}");
        }
        let exact = chance(Tally { failed: 3, runs: 4 }, Tally { failed: 1, runs: 4 });
        assert!((exact - 17.0 / 70.0).abs() < 1e-12, "{exact}");
    }
}
