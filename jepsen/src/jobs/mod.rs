//! Tests the example of the controller library, `examples/jobs`, under faults.
//!
//! This is a run of a [`plane`] with three replicas and five workers. Users create, grow and delete
//! batches, and two of the workers come and go. Labels such as J1 name the rules in `jepsen/README.md`.
//!
//! | part | file |
//! | --- | --- |
//! | the processes | `programs.rs` |
//! | the load | `users.rs` |
//! | the checks | `audit.rs` at every revision, and `state.rs` after healing |
//! | the output | `report.rs` |

mod state;
mod audit;
mod programs;
mod users;
mod report;

use crate::limits::{CONVERGE_MAX, QUIET_PERIOD};
use crate::plane::outcome::Facts;
use crate::plane::{self, Outcome, PRINT_INTERVAL, PlaneOptions};
use anyhow::{Context, Result};
use audit::{Auditor, Coverage};
use mechi_harness::wait;
use std::future::ready;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use users::Users;

type Run = plane::Run<Auditor>;

/// How often the runner looks for processes that have ended.
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(200);

/// The command that repeats a run.
pub fn command(options: &PlaneOptions) -> String {
    let PlaneOptions { server, load, seed, .. } = options;
    format!("jepsen jobs --minutes {} --server {server} --seed {seed}", load.as_secs_f64() / 60.0)
}

/// Runs the example under faults, judges it, and writes [`plane::RESULT`] and [`plane::PAGE`]. When this returns or is
/// dropped, the processes and the store's data are gone.
///
/// # Errors
///
/// Fails if the run cannot be carried out: a program does not start, the disk is full, or the recorder has lost
/// history.
pub async fn run(options: &PlaneOptions) -> Result<Outcome> {
    let configure = |cluster: &_| programs::configure(cluster, options);
    let run = Run::start(options, &command(options), |_, _| Auditor::default(), configure).await?;

    let work = async {
        tokio::select! {
            result = exercise(&run) => result,
            () = supervise(&run) => unreachable!("the supervisor never returns"),
            () = print_regularly(&run) => unreachable!("the progress never returns"),
        }
    };
    let (facts, under_faults) = run.record(work).await?;

    let total = run.recorder.audit().coverage;
    let mut outcome = run.conclude(Facts { revisions: total.revisions, ..facts })?;
    report::find_gaps(&total, &under_faults, &mut outcome);
    outcome.write(options, &report::details(&total, &under_faults, command(options)))?;
    Ok(outcome)
}

/// Runs the load and the faults, checks the convergence, and stops the processes. Also returns what the audit has seen
/// while there were faults.
async fn exercise(run: &Run) -> Result<(Facts, Coverage)> {
    let is_ready = || {
        let state = &run.recorder.audit().state;
        state.leader.is_some() && state.workers.len() == programs::WORKERS.len()
    };
    wait::within(CONVERGE_MAX, || ready(is_ready())).await.context("wait for a leader and for all workers")?;

    let users = Users::new(run);
    let is_healed = AtomicBool::new(false);
    let (healed, load, under_faults) = tokio::join!(
        run.disturb(programs::choose_victims, &is_healed),
        users.run(&is_healed),
        coverage_under_faults(run)
    );
    let healed = healed?;
    load?;

    // The last batch shows that the plane still works, even if the users have left nothing to do.
    let unfinished = || run.recorder.audit().state.unfinished(users::LAST_BATCH);
    let converged_at = run.converge(QUIET_PERIOD, async || users.create_last_batch().await, unfinished).await;
    if converged_at.is_some() {
        let uncollected = || run.recorder.audit().state.uncollected();
        run.converge(Duration::ZERO, async || users.delete_all_batches().await, uncollected).await;
    }

    run.check_processes();
    run.stop_plane().await?;
    if let Some(leader) = &run.recorder.audit().state.leader {
        run.trace.finding(format!("{leader} still leads after SIGTERM"));
    }
    for worker in run.recorder.audit().state.workers.keys() {
        run.trace.finding(format!("{worker} is still registered after SIGTERM"));
    }

    let facts = Facts {
        time_with_faults: healed.time_with_faults,
        converged_after: converged_at.map(|at| at - healed.at),
        requests: users.counts(),
        ..Facts::default()
    };
    Ok((facts, under_faults))
}

/// What the audit sees between the end of the warm-up and the end of the load.
async fn coverage_under_faults(run: &Run) -> Coverage {
    let warm_up = run.options.warm_up();
    tokio::time::sleep(warm_up).await;
    let before = run.recorder.audit().coverage;

    tokio::time::sleep(run.options.load - warm_up).await;
    run.recorder.audit().coverage.since(&before)
}

async fn supervise(run: &Run) {
    loop {
        tokio::time::sleep(SUPERVISION_INTERVAL).await;
        run.check_processes();
    }
}

async fn print_regularly(run: &Run) {
    loop {
        tokio::time::sleep(PRINT_INTERVAL).await;
        println!("{}", report::line(run));
    }
}
