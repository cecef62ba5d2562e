//! `--replay`: one run with the faults of a file, and with all output.

use super::calibrate::{Calibration, calibrate, judge_clean_runs};
use super::pool::Pool;
use super::report::evidence;
use super::run::{Mode, Run, Verdict};
use super::text::announce;
use crate::limits::FAULTS_SHOWN_MAX;
use anyhow::Result;
use mechi_apiserver::faults::{Fault, Plan, Source};

/// Returns the exit code.
pub(crate) async fn replay(pool: &Pool<'_>, faults: Vec<Fault>) -> Result<u8> {
    if pool.test.compares()
        && let Calibration::Failed { exit_code } = calibrate(pool).await?
    {
        return Ok(exit_code);
    }

    let run = pool.run_here(Some(Plan::Listed(faults.clone())), Mode::Explained).await?;
    if pool.is_stopped() {
        return Ok(run.code.max(1));
    }
    report_missed(&run, &faults);

    let heading = match pool.verdict(&run) {
        Verdict::Passed => return Ok(conclude(pool, &run, &faults).exit_code()),
        _ if run.faults.is_empty() => "the replay went wrong without any fault:",
        Verdict::Suspicious => "the replay is suspicious with these faults:",
        Verdict::Failed => "the replay failed with these faults:",
    };
    evidence::print(heading, &run, &pool.differences(&run));
    Ok(pool.exit_code(&run))
}

/// Judges a replay whose run has passed, and says so if it has injected no fault.
fn conclude(pool: &Pool<'_>, run: &Run, planned: &[Fault]) -> Verdict {
    let verdict = judge_clean_runs(pool).verdict();
    if planned.is_empty() || !run.faults.is_empty() {
        return verdict;
    }

    // A fixed operator may no longer send the request that had the fault, but it still sends others.
    if run.trace.iter().any(|step| step.source == Source::Program) {
        announce("no fault was injected, so this replay proves no fix; search again");
    } else {
        announce("nothing was tested: only requests with the file in KUBECONFIG get faults");
    }
    verdict
}

/// Names the planned faults that a run has not reached.
pub(crate) fn report_missed(run: &Run, planned: &[Fault]) {
    for fault in planned.iter().filter(|fault| !run.has_injected(fault)).take(FAULTS_SHOWN_MAX) {
        announce(&format!("not injected, since the command never reached this step: {}", serde_json::json!(fault)));
    }
}
