//! The control plane under faults: a store of three members, two schedulers, two sets of controllers, two API servers
//! and 200 fake nodes are killed, paused and cut off, and the history is compacted, while users change objects.
//!
//! In reading order: `trace` (the log of a run), `record` (the store's history, audited as it comes), `watchers`
//! (clients whose events are compared with it), `plane` (the processes), `api`, `users`, `tenant`, `faults`, `progress`
//! (a line every ten seconds), `settle` and `end` (whether the desired state is reached), `report`. This file runs
//! them.

mod trace;
mod record;
mod watchers;
mod plane;
mod api;
mod users;
mod tenant;
mod faults;
mod progress;
mod settle;
mod end;
mod report;

pub use report::{Outcome, PAGE, RESULT, Verdict};

use crate::cluster::{self, Needs, Program};
use crate::limits::CONVERGE_MAX;
use crate::pulse::Pulse;
use anyhow::{Context, Result, bail, ensure};
use api::Api;
use faults::Context as Faults;
use futures_util::future::join_all;
use mechi_client::{Client, Config};
use mechi_controller::kv::Etcd;
use mechi_controller::types::node::Node;
use mechi_harness::cluster::Cluster;
use plane::Plane;
use progress::Sums;
use record::Record;
use report::Facts;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;
use trace::Trace;
use users::User;
use watchers::Watcher;

/// Members of the store.
const MEMBERS: usize = 3;

/// Time before the first fault; less in a short run.
const WARM_UP: Duration = Duration::from_secs(10);

/// If this process waited for a CPU for this percentage of the time, late events are no findings.
const STARVED_PERCENT: f64 = 10.0;

/// What to run.
#[derive(Clone, Debug)]
pub struct ControlOptions {
    /// The server, as it was named.
    pub server: String,
    /// How long users send requests.
    pub load: Duration,
    /// Fake nodes.
    pub nodes: u32,
    /// Number of users.
    pub users: usize,
    /// Seed of all random choices; the order of events still differs between runs.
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

    /// Time before the faults, and with faults.
    fn parts(&self) -> (Duration, Duration) {
        let warm_up = WARM_UP.min(self.load / 4);
        (warm_up, self.load - warm_up)
    }
}

/// Runs the control plane under faults, judges it, and writes [`RESULT`] and [`PAGE`]. When this returns or is dropped, the
/// processes and the store's data are gone.
///
/// - Errors: the run itself failed: a program does not start, the disk is full, the recorder has lost history.
pub async fn run(options: &ControlOptions) -> Result<Outcome> {
    let program = Program::find(&options.server)?;
    let stores = options.dir.join("logs").join("stores");
    std::fs::create_dir_all(&stores).with_context(|| format!("create {}", stores.display()))?;
    let trace = Arc::new(Trace::create(&options.dir)?);
    trace.say(&options.command());
    let needs = Needs { plain: true, ..Needs::default() };
    let cluster = cluster::start(&program, MEMBERS, needs, options.seed).await.context("start the store")?;
    let mut run = Run::begin(options, &cluster, &trace).await?;
    let ran = run.run().await;
    // Also after a failure, for the logs.
    tokio::task::block_in_place(|| cluster.stop_all())?;
    cluster.write_logs(&stores)?;
    ran?;
    let mut outcome = run.conclude(&stores)?;
    outcome.find_gaps();
    outcome.write(options)?;
    Ok(outcome)
}

/// One run, while its processes are running.
struct Run<'a> {
    options: &'a ControlOptions,
    cluster: &'a Cluster,
    trace: Arc<Trace>,
    record: Arc<Record>,
    plane: Plane,
    /// A client of all members, without proxies.
    operator: Client,
    store: Etcd,
    lists: Arc<AtomicU64>,
    sums: Sums,
    facts: Facts,
    gaps: Vec<String>,
    recorder: JoinSet<Result<()>>,
    pulse: Pulse,
    begun: Instant,
}

/// A client with these endpoints.
fn client(endpoints: Vec<String>) -> Result<Client> {
    Ok(Client::lazy(Config::new(endpoints).require_leader())?)
}

impl<'a> Run<'a> {
    /// Starts the recorder and the control plane.
    async fn begin(options: &'a ControlOptions, cluster: &'a Cluster, trace: &Arc<Trace>) -> Result<Self> {
        let (pulse, begun) = (Pulse::start(), Instant::now());
        let operator = client((0..cluster.len()).map(|n| cluster.members[n].endpoint()).collect())?;
        let store = Etcd::new(operator.clone());
        let (cluster_id, at) = record::whereabouts(&store).await?;
        ensure!(at == 1, "the store begins at revision {at}, so that the recorder misses earlier revisions");
        let record = Arc::new(Record::begin(cluster_id, at));
        let mut recorder = JoinSet::new();
        {
            let (record, trace, store) = (record.clone(), trace.clone(), store.clone());
            recorder.spawn(async move { record.follow(&store, &trace).await });
        }
        let plane = Plane::start(cluster, options)?;
        let trace = trace.clone();
        let lists = Arc::new(AtomicU64::new(0));
        let (sums, facts, gaps) = (Sums::default(), Facts::default(), Vec::new());
        Ok(Self {
            options,
            cluster,
            trace,
            record,
            plane,
            operator,
            store,
            lists,
            sums,
            facts,
            gaps,
            recorder,
            pulse,
            begun,
        })
    }

    /// The whole run while processes live: load, faults, healing, convergence.
    async fn run(&mut self) -> Result<()> {
        let mut watchers = self.watch()?;
        let api = self.wait_until_ready(self.options.nodes as usize).await?;
        users::prepare(&api).await?;
        tenant::prepare(&api).await?;
        let (record, trace, options) = (self.record.clone(), self.trace.clone(), self.options);
        let user = |number| User::new(number, &api, &record, options.nodes, options.seed);
        let mut users: Vec<User<'_>> = (0..options.users).map(user).collect();
        let ((stop, stopped), mut namespaces) = (watch::channel(false), 0);
        let faults = async {
            let injected = self.inject_faults(&api).await;
            if let Err(error) = end::heal(self.cluster, &self.plane).await {
                // Each such member has a violation in its log.
                self.trace.say(&format!("after healing: {error:#}"));
            }
            self.trace.say("healed");
            stop.send_replace(true);
            injected.map(|()| Instant::now())
        };
        let load = async { tokio::join!(faults, join_all(users.iter_mut().map(|user| user.run(stopped.clone())))).0 };
        let healed = tokio::select! {
            healed = load => healed?,
            () = tenant::run(&api, &trace, &mut namespaces) => unreachable!("it never returns"),
        };
        end::catch_up(&self.store, &self.record).await?;
        for lost in users.iter().flat_map(|user| record.with(|cache| user.lost(cache))) {
            trace.finding(format!("an acknowledged request is lost: {lost}"));
        }
        self.wait_until_ready(0).await?;
        self.settle(&api, healed).await;
        (self.facts.requests, self.facts.namespaces) = (api.counts(), namespaces);

        let stores = (0..self.cluster.len()).map(|n| {
            let kv = Etcd::new(client(vec![self.cluster.members[n].endpoint()])?);
            anyhow::Ok((self.cluster.name(n).to_owned(), kv))
        });
        let stores = stores.collect::<Result<Vec<_>>>()?;
        end::read_all(stores, &self.record, &self.trace).await;
        watchers.shutdown().await;
        self.sums.ask(&self.plane).await;
        if let Err(error) = tokio::task::block_in_place(|| self.plane.stop()) {
            self.trace.finding(format!("{error:#}"));
        }
        end::catch_up(&self.store, &self.record).await?;
        println!("{}", progress::line(&self.record, &self.trace, &api));
        self.check_recorder()
    }

    /// Starts a watcher at each member, through its proxy.
    fn watch(&self) -> Result<JoinSet<()>> {
        let mut watchers = JoinSet::new();
        for member in self.cluster.addresses() {
            let kv = Etcd::new(client(vec![member.endpoint.clone()])?);
            let (name, record, trace) = (format!("the watcher at {}", member.name), &self.record, &self.trace);
            let (record, trace, lists) = (record.clone(), trace.clone(), self.lists.clone());
            watchers.spawn(Watcher { name, kv, record, trace, lists }.run());
        }
        Ok(watchers)
    }

    /// Waits until all API servers serve, and so many nodes are ready.
    async fn wait_until_ready(&mut self, wanted: usize) -> Result<Api> {
        let deadline = Instant::now() + CONVERGE_MAX;
        loop {
            let ready = self.record.with(|cache| cache.all::<Node>().filter(|node| node.is_ready()).count());
            if let Some(kubeconfigs) = self.plane.kubeconfigs().filter(|_| ready >= wanted) {
                return Api::new(&kubeconfigs);
            }
            if let Some(why) = self.plane.ended() {
                bail!("{why}; its log is in {}", self.options.dir.join("logs").display());
            }
            self.check_recorder()?;
            ensure!(Instant::now() < deadline, "the API does not serve, or only {ready} of {wanted} nodes are ready");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Injects faults after the warm-up, and prints a line every ten seconds.
    async fn inject_faults(&mut self, api: &Api) -> Result<()> {
        let (warm_up, faulty) = self.options.parts();
        let begun = Instant::now();
        let end = begun + warm_up + faulty;
        let ctx = Faults {
            cluster: self.cluster,
            plane: &self.plane,
            record: &self.record,
            trace: &self.trace,
            operator: &self.operator,
        };
        let seed = self.options.seed;
        let work = async {
            tokio::time::sleep(warm_up).await;
            faults::run(&ctx, seed, end).await.context("inject faults")
        };
        let shown = progress::show(&self.plane, &self.record, &self.trace, api, &mut self.sums);
        tokio::select! {
            done = work => done?,
            () = shown => unreachable!("it never returns"),
            Some(ended) = self.recorder.join_next() => {
                ended.context("the recorder")??;
                bail!("the recorder has ended");
            }
        }
        self.facts.faulty = begun.elapsed().saturating_sub(warm_up);
        Ok(())
    }

    /// Waits until the desired state is reached.
    async fn settle(&mut self, api: &Api, healed: Instant) {
        match end::settle(api, &self.record, healed).await {
            Ok(after) => self.facts.settled = Some(after),
            Err(left) => {
                let text = format!("L1: the desired state is not reached after healing: {}", end::first_of(&left));
                left.iter().for_each(|left| self.trace.say(&format!("left: {left}")));
                if self.late_percent() >= STARVED_PERCENT { self.gaps.push(text) } else { self.trace.finding(text) }
            }
        }
        if let Some(why) = self.plane.ended() {
            self.trace.finding(why);
        }
    }

    /// Percentage of the time that this process waited for a CPU.
    fn late_percent(&self) -> f64 {
        100.0 * self.pulse.late_ns() as f64 / self.begun.elapsed().as_nanos().max(1) as f64
    }

    /// - Errors: the recorder has ended, with the reason.
    fn check_recorder(&mut self) -> Result<()> {
        match self.recorder.try_join_next() {
            Some(ended) => ended.context("the recorder")?,
            None => Ok(()),
        }
    }

    /// Reads the journals and logs of the stopped processes.
    fn conclude(mut self, stores: &std::path::Path) -> Result<Outcome> {
        let late_percent = self.late_percent();
        let running = self.record.with(end::running);
        let journal_lines = end::journal(&self.options.dir, &running, &self.trace)?;
        let is_starved = late_percent >= STARVED_PERCENT;
        end::read_logs(&self.plane, stores, is_starved, &self.trace, &mut self.gaps)?;
        let metrics = self.sums.all();
        let (findings, more) = self.trace.findings();
        let facts = Facts {
            faults: self.trace.faults(),
            looked: self.record.looked(),
            lists: self.lists.load(Ordering::Relaxed),
            journal_lines,
            queue_audits: metrics.get(progress::QUEUE_AUDITS).copied().unwrap_or(0),
            metrics,
            late_percent,
            ..self.facts
        };
        Ok(Outcome { findings, more: more + self.record.more_findings(), gaps: self.gaps, facts })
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
        let parts = |seconds| options(seconds).parts();
        assert_eq!(parts(600), (Duration::from_secs(10), Duration::from_secs(590)));
        assert_eq!(parts(20), (Duration::from_secs(5), Duration::from_secs(15)));
        assert_eq!(options(30).command(), "jepsen control --minutes 0.5 --server etcd --nodes 20 --users 2 --seed 7");
    }
}
