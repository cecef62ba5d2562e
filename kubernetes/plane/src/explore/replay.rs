//! `--replay`: one run with the faults of a file, and with all output.

use super::calibrate::{Calibration, calibrate, judge_clean_runs};
use super::conclusion::{Gap, Results};
use super::pool::Pool;
use super::report::evidence;
use super::report::junit::Case;
use super::run::{Mode, Run, Verdict};
use super::text::announce;
use crate::limits::FAULTS_SHOWN_MAX;
use anyhow::Result;
use mechi_apiserver::faults::{Fault, Plan, Source};

pub(crate) async fn replay(pool: &Pool<'_>, faults: Vec<Fault>) -> Result<Results> {
    if pool.test.compares()
        && let Calibration::Failed { exit_code } = calibrate(pool).await?
    {
        return Ok(Results::without_faults(pool, exit_code));
    }

    let run = pool.run_here(Some(Plan::Listed(faults.clone())), Mode::Explained).await?;
    if pool.is_stopped() {
        return Ok(Results::default());
    }
    report_missed(&run, &faults);

    let verdict = pool.verdict(&run);
    let heading = match verdict {
        Verdict::Passed => {
            let cases = vec![Case::without_faults(judge_clean_runs(pool))];
            return Ok(Results { cases, gaps: Vec::from_iter(gap(&run, &faults)), command_code: 0 });
        }
        _ if run.faults.is_empty() => "the replay went wrong without any fault:",
        Verdict::Failed => "the replay failed with these faults:",
        _ => "the replay is suspicious with these faults:",
    };
    evidence::print(heading, &run, &pool.differences(&run));
    Ok(Results::of_run(verdict, heading, run.code))
}

/// Says why a run that has passed does not clear the program of the planned faults.
fn gap(run: &Run, planned: &[Fault]) -> Option<Gap> {
    if planned.is_empty() {
        Some(Gap::ReplayEmpty)
    } else if planned.iter().all(|fault| run.has_injected(fault)) {
        None
    } else if run.trace.iter().any(|step| step.source == Source::Program) {
        // A fixed operator may no longer send the request that had the fault, but it still sends others.
        Some(Gap::ReplayMissed)
    } else {
        Some(Gap::NoRequest)
    }
}

/// Names the planned faults that a run has not reached.
pub(crate) fn report_missed(run: &Run, planned: &[Fault]) {
    for fault in planned.iter().filter(|fault| !run.has_injected(fault)).take(FAULTS_SHOWN_MAX) {
        announce(&format!("not injected, since the command never reached this step: {}", serde_json::json!(fault)));
    }
}
