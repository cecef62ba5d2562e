//! `--replay`: one run with the faults of a file, and with all output.

use super::calibrate::{Calibration, calibrate, report_variations};
use super::pool::Pool;
use super::report::evidence;
use super::run::{Mode, Run, Verdict};
use super::text::announce;
use crate::limits::FAULTS_SHOWN_MAX;
use anyhow::Result;
use mechi_apiserver::faults::{Fault, Plan};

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
        Verdict::Passed if report_variations(pool).is_some() => return Ok(Verdict::Suspicious.exit_code()),
        Verdict::Passed => return Ok(0),
        _ if run.faults.is_empty() => "the replay went wrong without any fault:",
        Verdict::Suspicious => "the replay is suspicious with these faults:",
        Verdict::Failed => "the replay failed with these faults:",
    };
    evidence::print(heading, &run, &pool.differences(&run));
    Ok(pool.exit_code(&run))
}

/// Names the planned faults that a run has not reached.
pub(crate) fn report_missed(run: &Run, planned: &[Fault]) {
    for fault in planned.iter().filter(|fault| !run.has_injected(fault)).take(FAULTS_SHOWN_MAX) {
        announce(&format!("not injected, since the command never reached this step: {}", serde_json::json!(fault)));
    }
}
