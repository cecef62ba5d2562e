//! Tests Kubernetes' control plane under faults.
//!
//! This is a run of a [`plane`] with two schedulers, two processes of controllers, two API servers, and
//! simulated nodes. Users change objects through the API, and none of their acknowledged requests may be lost. Labels
//! such as S9 and L1 name the rules in `jepsen/README.md`.
//!
//! | part | files |
//! | --- | --- |
//! | the processes | `programs.rs` |
//! | the load | `users.rs` and `tenant.rs`, through `api.rs` |
//! | the checks | `recorder.rs` and `watchers.rs` during the run, `convergence.rs` and `final_checks.rs` after it |
//! | the output | `progress.rs` and `report.rs` |

mod recorder;
mod watchers;
mod programs;
mod api;
mod users;
mod tenant;
mod progress;
mod convergence;
mod final_checks;
mod report;

use crate::limits::{CONVERGE_MAX, QUIET_PERIOD, REQUEST_TIMEOUT};
use crate::plane::outcome::Facts;
use crate::plane::{self, Healed, Outcome, PlaneOptions, store_client};
use crate::run_files::LOGS;
use anyhow::{Result, bail, ensure};
use api::Api;
use futures_util::future::join_all;
use mechi_controller::kv::Etcd;
use mechi_controller::types::node::Node;
use progress::Counters;
use recorder::State;
use report::Activity;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;
use users::User;
use watchers::Watcher;

type Run = plane::Run<State>;

/// What to run.
#[derive(Clone, Debug)]
pub struct ControlOptions {
    /// The store, the time, the seed and the folder.
    pub plane: PlaneOptions,
    /// The number of simulated nodes.
    pub nodes: u32,
    /// The number of users.
    pub users: usize,
}

impl ControlOptions {
    /// The command that repeats the run.
    pub fn command(&self) -> String {
        let Self { plane: PlaneOptions { server, load, seed, .. }, nodes, users } = self;
        let minutes = load.as_secs_f64() / 60.0;
        format!("jepsen control --minutes {minutes} --server {server} --nodes {nodes} --users {users} --seed {seed}")
    }
}

/// Runs the control plane under faults, judges it, and writes [`plane::RESULT`] and [`plane::PAGE`]. When this returns
/// or is dropped, the processes and the store's data are gone.
///
/// # Errors
///
/// Fails if the run cannot be carried out: a program does not start, the disk is full, or the recorder has lost
/// history.
pub async fn run(options: &ControlOptions) -> Result<Outcome> {
    let run =
        Run::start(&options.plane, &options.command(), State::new, |cluster| programs::configure(cluster, options))
            .await?;
    let mut activity = Activity::default();
    let facts = run.record(exercise(&run, options, &mut activity)).await?;

    let running_pods = run.recorder.with_cache(final_checks::running_pods);
    activity.journal_lines = final_checks::check_journal(&options.plane.dir, &running_pods, &run.trace)?;
    final_checks::check_queues(&run.plane, &run.trace)?;
    activity.coverage = run.recorder.coverage();

    let mut outcome = run.conclude(Facts { revisions: activity.coverage.revisions, ..facts })?;
    outcome.omitted_findings += run.recorder.omitted_findings();
    activity.find_gaps(&mut outcome);
    outcome.write(&options.plane, &activity.details(options))?;
    Ok(outcome)
}

/// Runs the load and the faults, and all checks that need running processes. Then stops the control plane.
async fn exercise(run: &Run, options: &ControlOptions, activity: &mut Activity) -> Result<Facts> {
    let Run { plane, recorder, trace, .. } = run;
    let lists = Arc::default();
    let mut watchers = start_watchers(run, &lists)?;
    let api = wait_until_ready(run, options.nodes as usize).await?;
    users::create_giant(&api).await?;
    tenant::define_custom_resource(&api).await?;

    let mut counters = Counters::default();
    let mut users: Vec<User<'_>> =
        (0..options.users).map(|number| User::new(number, &api, recorder, options.nodes, options.plane.seed)).collect();
    let healed = tokio::select! {
        healed = run_load(run, &mut users) => healed?,
        () = tenant::run(&api, trace, &mut activity.namespaces) => unreachable!("the tenant never returns"),
        () = progress::print_regularly(plane, recorder, trace, &api, &mut counters) => {
            unreachable!("the progress never returns")
        }
    };

    run.wait_for_recorder().await?;
    for user in &users {
        for request in recorder.with_cache(|cache| user.lost_requests(cache)) {
            trace.finding(format!("an acknowledged request is lost: {request}"));
        }
    }

    // Wait only for the API servers. The convergence check covers the nodes.
    let nodes_wanted = 0;
    wait_until_ready(run, nodes_wanted).await?;

    // Uncordon nodes and resume rollouts in every round, because a delayed request of a user may still cordon or pause
    // one.
    let prepare = async || users::remove_obstacles(&api, recorder).await;
    let converged_at = run.converge(QUIET_PERIOD, prepare, || recorder.with_cache(convergence::differences)).await;
    run.check_processes();
    check_members_agree(run).await?;

    watchers.shutdown().await;
    counters.scrape(plane).await;
    run.stop_plane().await?;
    println!("{}", progress::line(recorder, trace, &api));

    activity.lists = lists.load(Ordering::Relaxed);
    activity.metrics = counters.totals();
    activity.queue_audits = activity.metrics.get(progress::QUEUE_AUDITS).copied().unwrap_or(0);
    Ok(Facts {
        time_with_faults: healed.time_with_faults,
        converged_after: converged_at.map(|at| at - healed.at),
        requests: api.counts(),
        ..Facts::default()
    })
}

/// Lets the users work until the faults are over and healed.
async fn run_load(run: &Run, users: &mut [User<'_>]) -> Result<Healed> {
    let is_healed = AtomicBool::new(false);
    let users = join_all(users.iter_mut().map(|user| user.run(&is_healed)));
    tokio::join!(run.disturb(programs::choose_victims, &is_healed), users).0
}

/// Starts a watcher at each member, through its proxy. They count their lists in `lists`.
fn start_watchers(run: &Run, lists: &Arc<AtomicU64>) -> Result<JoinSet<()>> {
    let mut watchers = JoinSet::new();
    for member in run.cluster.addresses() {
        let watcher = watcher(run, format!("the watcher at {}", member.name), member.endpoint)?;
        watchers.spawn(watcher.run(lists.clone()));
    }
    Ok(watchers)
}

fn watcher(run: &Run, name: String, endpoint: String) -> Result<Watcher> {
    let store = Etcd::new(store_client(vec![endpoint])?);
    Ok(Watcher::new(name, store, run.recorder.clone(), run.trace.clone()))
}

/// Waits until all API servers serve, and at least `nodes_wanted` nodes are ready. Returns a client of the API.
async fn wait_until_ready(run: &Run, nodes_wanted: usize) -> Result<Api> {
    let deadline = Instant::now() + CONVERGE_MAX;
    loop {
        let ready = run.recorder.with_cache(|cache| cache.all::<Node>().filter(|node| node.is_ready()).count());
        if ready >= nodes_wanted
            && let Some(kubeconfigs) = programs::kubeconfigs(&run.plane)
        {
            return Api::new(&kubeconfigs);
        }

        if let Some(exit) = run.plane.unexpected_exit() {
            bail!("{exit}; its log is in {}", run.options.dir.join(LOGS).display());
        }
        ensure!(Instant::now() < deadline, "the API does not serve, or only {ready} of {nodes_wanted} nodes are ready");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Lists the whole store through each member, and compares that with the history.
async fn check_members_agree(run: &Run) -> Result<()> {
    for member in &run.cluster.members {
        let mut watcher = watcher(run, member.name.clone(), member.endpoint())?;
        if timeout(REQUEST_TIMEOUT, watcher.list(&AtomicU64::default())).await.is_err() {
            run.trace.finding(format!("{} does not answer a list after healing", member.name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_a_warm_up_and_a_command_that_repeats_it() {
        let options = |seconds| {
            let load = Duration::from_secs(seconds);
            let plane = PlaneOptions { server: "etcd".to_owned(), load, seed: 7, dir: "".into() };
            ControlOptions { plane, nodes: 20, users: 2 }
        };
        assert_eq!(options(600).plane.warm_up(), Duration::from_secs(10));
        assert_eq!(options(20).plane.warm_up(), Duration::from_secs(5));
        assert_eq!(options(30).command(), "jepsen control --minutes 0.5 --server etcd --nodes 20 --users 2 --seed 7");
    }
}
