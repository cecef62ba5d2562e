//! Tests the control plane under faults.
//!
//! A run has a store of three members, two schedulers, two processes of controllers, two API servers, and simulated
//! nodes. While users change objects through the API, the faults kill, pause and cut off these processes, and compact
//! the store's history. A recorder follows every revision of the store, and audits it as it comes. After healing, the
//! control plane must reach the desired state, and no acknowledged request may be lost. Labels such as S9 and L1 name
//! the rules in `jepsen/README.md`.
//!
//! | part | files |
//! | --- | --- |
//! | the processes | `plane.rs` |
//! | the load | `users.rs` and `tenant.rs`, through `api.rs` |
//! | the faults | `faults.rs` |
//! | the checks | `recorder.rs` and `watchers.rs` during the run, `convergence.rs` and `final_checks.rs` after it |
//! | the output | `trace.rs`, `progress.rs` and `report.rs` |

mod trace;
mod recorder;
mod watchers;
mod plane;
mod api;
mod users;
mod tenant;
mod faults;
mod progress;
mod convergence;
mod final_checks;
mod report;

pub use report::{Outcome, PAGE, RESULT, Verdict};

use crate::cluster::{self, Needs, Program};
use crate::limits::{CONVERGE_MAX, REQUEST_TIMEOUT, SETTLE_MAX};
use crate::run_files::LOGS;
use crate::starvation::StarvationMeter;
use anyhow::{Context, Result, bail, ensure};
use api::Api;
use futures_util::future::join_all;
use mechi_client::{Client, Config};
use mechi_controller::kv::Etcd;
use mechi_controller::types::node::Node;
use mechi_harness::cluster::Cluster;
use plane::Plane;
use progress::Counters;
use recorder::Recorder;
use report::Facts;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;
use trace::Trace;
use users::User;
use watchers::Watcher;

const STORE_MEMBERS: usize = 3;

/// The time before the first fault. Short runs use a shorter warm-up.
const WARM_UP: Duration = Duration::from_secs(10);

/// If this process waited for a CPU for at least this percentage of the time, the machine counts as overloaded, and
/// missed deadlines are not findings.
const STARVED_PERCENT: f64 = 10.0;

/// What to run.
#[derive(Clone, Debug)]
pub struct ControlOptions {
    /// The value of `--server`: `mechi`, `etcd`, or the path of a program.
    pub server: String,
    /// How long users send requests.
    pub load: Duration,
    /// The number of simulated nodes.
    pub nodes: u32,
    /// The number of users.
    pub users: usize,
    /// Seed of all random choices. The order of events still differs between runs.
    pub seed: u64,
    /// A new folder for the run's files.
    pub dir: PathBuf,
}

impl ControlOptions {
    /// The command that repeats the run.
    pub fn command(&self) -> String {
        let Self { server, load, nodes, users, seed, .. } = self;
        let minutes = load.as_secs_f64() / 60.0;
        format!("jepsen control --minutes {minutes} --server {server} --nodes {nodes} --users {users} --seed {seed}")
    }

    /// The part of the load before the first fault.
    fn warm_up(&self) -> Duration {
        WARM_UP.min(self.load / 4)
    }
}

/// Runs the control plane under faults, judges it, and writes [`RESULT`] and [`PAGE`]. When this returns or is dropped,
/// the processes and the store's data are gone.
///
/// # Errors
///
/// Fails if the run cannot be carried out: a program does not start, the disk is full, or the recorder has lost
/// history.
pub async fn run(options: &ControlOptions) -> Result<Outcome> {
    let program = Program::find(&options.server)?;
    let store_logs = options.dir.join(LOGS).join("stores");
    std::fs::create_dir_all(&store_logs).with_context(|| format!("create {}", store_logs.display()))?;
    let trace = Arc::new(Trace::create(&options.dir)?);
    trace.log(&options.command());

    let needs = Needs { default_flags: true, ..Needs::default() };
    let cluster = cluster::start(&program, STORE_MEMBERS, needs, options.seed).await.context("start the store")?;
    let mut run = Run::start(options, &cluster, trace).await?;

    // Save the members' logs even if the run has failed, since they help to explain the failure.
    let result = run.run().await;
    tokio::task::block_in_place(|| cluster.stop_all())?;
    cluster.write_logs(&store_logs)?;
    result?;

    let mut outcome = run.conclude(&store_logs)?;
    outcome.find_gaps();
    outcome.write(options)?;
    Ok(outcome)
}

/// One run, while its processes are running.
struct Run<'a> {
    options: &'a ControlOptions,
    cluster: &'a Cluster,
    plane: Plane,
    /// A client of all members. It has no proxy, so no fault of the network reaches it.
    operator: Client,

    trace: Arc<Trace>,
    recorder: Arc<Recorder>,
    /// The task that feeds the recorder. It ends only with an error.
    recording: JoinSet<Result<()>>,

    /// How many times the watchers have listed the store.
    lists: Arc<AtomicU64>,
    counters: Counters,
    facts: Facts,
    /// The reasons why the run is inconclusive.
    gaps: Vec<String>,
    starvation: StarvationMeter,
    start: Instant,
}

fn store_client(endpoints: Vec<String>) -> Result<Client> {
    Ok(Client::lazy(Config::new(endpoints).require_leader())?)
}

impl<'a> Run<'a> {
    /// Starts the recorder, and then the control plane.
    async fn start(options: &'a ControlOptions, cluster: &'a Cluster, trace: Arc<Trace>) -> Result<Self> {
        let starvation = StarvationMeter::start();
        let start = Instant::now();
        let operator = store_client(cluster.members.iter().map(|member| member.endpoint()).collect())?;
        let store = Etcd::new(operator.clone());

        let recorder::Position { cluster_id, revision } = recorder::read_position(&store).await?;
        ensure!(
            revision == 1,
            "the store begins at revision {revision}, so that the recorder misses earlier revisions"
        );
        let recorder = Arc::new(Recorder::new(cluster_id, revision));
        let mut recording = JoinSet::new();
        recording.spawn(recorder.clone().follow(store, trace.clone()));

        Ok(Self {
            options,
            cluster,
            plane: Plane::start(cluster, options)?,
            operator,
            trace,
            recorder,
            recording,
            lists: Arc::default(),
            counters: Counters::default(),
            facts: Facts::default(),
            gaps: Vec::new(),
            starvation,
            start,
        })
    }

    /// Runs the load and the faults, and all checks that need running processes. Then stops the control plane.
    async fn run(&mut self) -> Result<()> {
        let mut watchers = self.start_watchers()?;
        let api = self.wait_until_ready(self.options.nodes as usize).await?;
        users::create_giant(&api).await?;
        tenant::define_custom_resource(&api).await?;

        let recorder = self.recorder.clone();
        let ControlOptions { nodes, seed, .. } = *self.options;
        let mut users: Vec<User<'_>> =
            (0..self.options.users).map(|number| User::new(number, &api, &recorder, nodes, seed)).collect();
        let healed_at = self.run_load(&api, &mut users).await?;

        self.wait_for_recorder().await?;
        for user in &users {
            for request in recorder.with_cache(|cache| user.lost_requests(cache)) {
                self.trace.finding(format!("an acknowledged request is lost: {request}"));
            }
        }

        // Wait only for the API servers. The convergence check covers the nodes.
        let nodes_wanted = 0;
        self.wait_until_ready(nodes_wanted).await?;
        self.check_convergence(&api, healed_at).await;
        self.facts.requests = api.counts();
        self.check_members_agree().await?;

        watchers.shutdown().await;
        self.counters.scrape(&self.plane).await;
        if let Err(error) = tokio::task::block_in_place(|| self.plane.stop()) {
            self.trace.finding(format!("{error:#}"));
        }

        self.wait_for_recorder().await?;
        println!("{}", progress::line(&self.recorder, &self.trace, &api));
        self.check_recording()
    }

    /// Starts a watcher at each member, through its proxy.
    fn start_watchers(&self) -> Result<JoinSet<()>> {
        let mut watchers = JoinSet::new();
        for member in self.cluster.addresses() {
            let watcher = self.watcher(format!("the watcher at {}", member.name), member.endpoint)?;
            watchers.spawn(watcher.run(self.lists.clone()));
        }
        Ok(watchers)
    }

    fn watcher(&self, name: String, endpoint: String) -> Result<Watcher> {
        let store = Etcd::new(store_client(vec![endpoint])?);
        Ok(Watcher::new(name, store, self.recorder.clone(), self.trace.clone()))
    }

    /// Waits until all API servers serve, and at least `nodes_wanted` nodes are ready. Returns a client of the API.
    async fn wait_until_ready(&mut self, nodes_wanted: usize) -> Result<Api> {
        let deadline = Instant::now() + CONVERGE_MAX;
        loop {
            let ready = self.recorder.with_cache(|cache| cache.all::<Node>().filter(|node| node.is_ready()).count());
            if ready >= nodes_wanted
                && let Some(kubeconfigs) = self.plane.kubeconfigs()
            {
                return Api::new(&kubeconfigs);
            }

            if let Some(exit) = self.plane.unexpected_exit() {
                bail!("{exit}; its log is in {}", self.options.dir.join(LOGS).display());
            }
            self.check_recording()?;
            ensure!(
                Instant::now() < deadline,
                "the API does not serve, or only {ready} of {nodes_wanted} nodes are ready"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Lets the users and the tenant work until the faults are over and healed. Returns the instant at which healing
    /// finished.
    async fn run_load(&mut self, api: &Api, users: &mut [User<'_>]) -> Result<Instant> {
        let trace = self.trace.clone();
        let is_healed = AtomicBool::new(false);
        let mut namespaces = 0;

        let faults = async {
            let result = self.inject_faults(api).await;
            self.heal().await;
            is_healed.store(true, Ordering::Relaxed);
            result.map(|()| Instant::now())
        };
        let users = join_all(users.iter_mut().map(|user| user.run(&is_healed)));
        let faults_and_users = async { tokio::join!(faults, users) };

        let healed_at = tokio::select! {
            (healed_at, _) = faults_and_users => healed_at?,
            () = tenant::run(api, &trace, &mut namespaces) => unreachable!("the tenant never returns"),
        };
        self.facts.namespaces = namespaces;
        Ok(healed_at)
    }

    /// Injects faults after the warm-up, and prints the progress meanwhile.
    async fn inject_faults(&mut self, api: &Api) -> Result<()> {
        let options = self.options;
        let start = Instant::now();
        let targets = faults::Targets {
            cluster: self.cluster,
            plane: &self.plane,
            recorder: &self.recorder,
            trace: &self.trace,
            operator: &self.operator,
        };

        let faults = async {
            tokio::time::sleep(options.warm_up()).await;
            faults::run(targets, options.seed, start + options.load).await.context("inject faults")
        };
        let progress = progress::print_regularly(&self.plane, &self.recorder, &self.trace, api, &mut self.counters);
        tokio::select! {
            result = faults => result?,
            () = progress => unreachable!("the progress never returns"),
            Some(result) = self.recording.join_next() => {
                result.context("the recorder")??;
                bail!("the recorder has ended");
            }
        }

        self.facts.time_with_faults = start.elapsed().saturating_sub(options.warm_up());
        Ok(())
    }

    async fn heal(&self) {
        if let Err(error) = faults::heal(self.cluster, &self.plane).await {
            // Continue the run. The harness has added a violation to the log of each member that does not serve, so the
            // final checks will report it.
            self.trace.log(&format!("after healing: {error:#}"));
        }
        self.trace.log("healed");
    }

    /// Waits until the recorder has seen the store's current revision.
    async fn wait_for_recorder(&self) -> Result<()> {
        let revision = recorder::read_position(&Etcd::new(self.operator.clone())).await?.revision;
        let reached = timeout(SETTLE_MAX, self.recorder.wait_for(revision)).await;
        reached.context("the recorder does not reach the store's revision")
    }

    /// Returns the error of the recorder's task, if the task has ended.
    fn check_recording(&mut self) -> Result<()> {
        match self.recording.try_join_next() {
            Some(result) => result.context("the recorder")?,
            None => Ok(()),
        }
    }

    /// L1: the control plane reaches the desired state.
    async fn check_convergence(&mut self, api: &Api, healed_at: Instant) {
        match convergence::wait(api, &self.recorder).await {
            Ok(converged) => self.facts.converged_after = Some(converged - healed_at),
            Err(differences) => {
                for difference in &differences {
                    self.trace.log(&format!("left: {difference}"));
                }
                let summary = final_checks::summarize(&differences);
                self.report_lateness(format!("L1: the desired state is not reached after healing: {summary}"));
            }
        }

        if let Some(exit) = self.plane.unexpected_exit() {
            self.trace.finding(exit);
        }
    }

    /// Lists the whole store through each member, and compares that with the history.
    async fn check_members_agree(&self) -> Result<()> {
        for member in &self.cluster.members {
            let mut watcher = self.watcher(member.name.clone(), member.endpoint())?;
            if timeout(REQUEST_TIMEOUT, watcher.list(&AtomicU64::default())).await.is_err() {
                self.trace.finding(format!("{} does not answer a list after healing", member.name));
            }
        }
        Ok(())
    }

    /// Reports that something took too long. On an overloaded machine, that leaves the verdict unknown.
    fn report_lateness(&mut self, text: String) {
        if self.late_percent() >= STARVED_PERCENT {
            self.gaps.push(text);
        } else {
            self.trace.finding(text);
        }
    }

    /// The percentage of the time that this process waited for a CPU.
    fn late_percent(&self) -> f64 {
        100.0 * self.starvation.late_ns() as f64 / self.start.elapsed().as_nanos().max(1) as f64
    }

    /// Checks the journal and the logs of the stopped processes, and collects the outcome.
    fn conclude(mut self, store_logs: &Path) -> Result<Outcome> {
        let late_percent = self.late_percent();
        let running_pods = self.recorder.with_cache(final_checks::running_pods);
        let journal_lines = final_checks::check_journal(&self.options.dir, &running_pods, &self.trace)?;

        let is_starved = late_percent >= STARVED_PERCENT;
        self.gaps.extend(final_checks::check_logs(&self.plane, store_logs, is_starved, &self.trace)?);

        let metrics = self.counters.totals();
        let facts = Facts {
            faults: self.trace.faults(),
            coverage: self.recorder.coverage(),
            lists: self.lists.load(Ordering::Relaxed),
            journal_lines,
            queue_audits: metrics.get(progress::QUEUE_AUDITS).copied().unwrap_or(0),
            metrics,
            late_percent,
            ..self.facts
        };
        let omitted_findings = self.trace.omitted_findings() + self.recorder.omitted_findings();
        Ok(Outcome { findings: self.trace.findings(), omitted_findings, gaps: self.gaps, facts })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_a_warm_up_and_a_command_that_repeats_it() {
        let options = |seconds| ControlOptions {
            server: "etcd".to_owned(),
            load: Duration::from_secs(seconds),
            nodes: 20,
            users: 2,
            seed: 7,
            dir: PathBuf::new(),
        };
        assert_eq!(options(600).warm_up(), Duration::from_secs(10));
        assert_eq!(options(20).warm_up(), Duration::from_secs(5));
        assert_eq!(options(30).command(), "jepsen control --minutes 0.5 --server etcd --nodes 20 --users 2 --seed 7");
    }
}
