//! `--confirm-on`: replays a finding on a real cluster, to show that Mechi's imitation is not its cause.
//!
//! Nothing that was learned on Mechi is used. The command runs on the cluster without faults first, and those runs give
//! the expected objects. Runs happen one after the other, and each removes what it has created.

use super::calibrate::report_variations;
use super::conclusion::{Gap, Results};
use super::pool::Pool;
use super::replay::report_missed;
use super::report::evidence;
use super::run::{Mode, Run, Verdict};
use super::text::{announce, printable};
use crate::limits::{REAL_CLEAN_RUNS, REAL_REPLAYS_MAX};
use anyhow::{Context as _, Result, ensure};
use futures_util::future::BoxFuture;
use mechi_apiserver::body::Body;
use mechi_apiserver::faults::{Fault, Plan, RealCluster, Transport};
use mechi_apiserver::http::{Request, Response};
use mechi_node::{Client, Kubeconfig};
use std::io::IsTerminal as _;
use std::path::Path;
use std::sync::Arc;

/// The results fail if the finding repeats, and pass if it does not. Any other verdict proves neither.
pub(crate) async fn confirm(pool: &Pool<'_>, kubeconfig: &Path, faults: Vec<Fault>) -> Result<Results> {
    ensure!(!faults.is_empty(), "the file of --replay has no fault to confirm");
    let client = Client::read(&Kubeconfig::at(kubeconfig))?;
    let url = client.url();
    if !pool.test.yes {
        ask_for_consent(pool, &url).await?;
    }

    let connected = tokio::select! {
        connected = RealCluster::connect(Connection { client }) => connected,
        () = pool.ended() => {
            announce("nothing was written to the cluster");
            return Ok(Results::default());
        }
    };
    let cluster = Arc::new(connected.with_context(|| format!("reach {url}"))?);
    let results = compare_runs(pool, &cluster, &url, faults).await;

    announce_objects("the runs have changed objects that they had not created", &cluster.foreign_changes());
    announce_objects("writes with an unknown outcome may have created or changed", &cluster.uncertain_changes());
    results
}

/// Names every object, since the user may have to repair each one.
fn announce_objects(heading: &str, names: &[String]) {
    if !names.is_empty() {
        let names: Vec<String> = names.iter().map(|name| printable(name)).collect();
        announce(&format!("{heading}: {}", names.join(", ")));
    }
}

async fn ask_for_consent(pool: &Pool<'_>, url: &str) -> Result<()> {
    let warning = format!(
        "--confirm-on lets the set-up, the operator and the command write to the cluster at {url}, in any namespace, \
         and then deletes the objects that they have created"
    );
    ensure!(std::io::stdin().is_terminal(), "{warning}; add --yes to allow that");
    announce(&format!("{warning}. Type yes to go on:"));

    let answer = tokio::select! {
        line = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()) => line?.transpose()?,
        () = pool.ended() => None,
    };
    ensure!(answer.is_some_and(|answer| answer.trim() == "yes"), "nothing was sent to the cluster");
    Ok(())
}

async fn compare_runs(pool: &Pool<'_>, cluster: &Arc<RealCluster>, url: &str, faults: Vec<Fault>) -> Result<Results> {
    // Give the runs to the pool only after all have ended. Otherwise the second run would be compared with a single
    // sample, and wait for the repair of every random value.
    let mut clean = Vec::new();
    for number in 1..=REAL_CLEAN_RUNS {
        announce(&format!("run {number} of {REAL_CLEAN_RUNS} without faults on {url}"));
        let Some(run) = run_on(pool, cluster, Plan::CLEAN).await? else { return Ok(Results::default()) };
        if run.code != 0 {
            announce(&format!("undecided: it fails on {url} without faults: {}", evidence::failure_summary(&run)));
            return Ok(Results::of_run(Verdict::Suspicious, "undecided", 0));
        }
        clean.push(run);
    }
    for run in &clean {
        pool.learn_clean(run);
    }
    let is_unsteady = report_variations(pool).is_some();

    let mut passed = 0;
    for number in 1..=REAL_REPLAYS_MAX {
        announce(&format!("run {number} of up to {REAL_REPLAYS_MAX} with the faults on {url}"));
        let Some(run) = run_on(pool, cluster, Plan::Listed(faults.clone())).await? else {
            return Ok(Results::default());
        };
        report_missed(&run, &faults);

        if pool.verdict(&run) == Verdict::Passed {
            passed += usize::from(faults.iter().all(|fault| run.has_injected(fault)));
        } else if run.faults.is_empty() {
            evidence::print("undecided: a run went wrong without any fault:", &run, &pool.differences(&run));
            return Ok(Results::of_run(Verdict::Suspicious, "undecided", 0));
        } else {
            let heading = format!("confirmed on {url}: {REAL_CLEAN_RUNS} runs pass without faults, but not this one:");
            evidence::print(&heading, &run, &pool.differences(&run));
            return Ok(Results::of_run(Verdict::Failed, "confirmed", 0));
        }
    }

    if is_unsteady {
        announce(&format!("undecided: the runs without faults disagree on {url}"));
        return Ok(Results::of_run(Verdict::Suspicious, "undecided", 0));
    }
    if passed == 0 {
        announce(&format!("undecided: no run has reached all faults on {url}"));
        return Ok(Results { gaps: vec![Gap::ReplayMissed], ..Results::default() });
    }
    announce(&format!("not repeated on {url}: {passed} runs have passed with the faults"));
    Ok(Results::default())
}

/// Returns `None` if the run was stopped.
async fn run_on(pool: &Pool<'_>, cluster: &Arc<RealCluster>, plan: Plan) -> Result<Option<Run>> {
    let run = pool.run_here(Some(plan), Mode::Real(cluster)).await?;
    if pool.is_stopped() {
        announce("the objects that the runs had created are deleted");
        return Ok(None);
    }
    Ok(Some(run))
}

struct Connection {
    client: Client,
}

impl Transport for Connection {
    fn send(&self, request: Request<Body>) -> BoxFuture<'_, Result<Response<Body>>> {
        Box::pin(self.client.forward(request))
    }
}
