//! Runs a scenario on fresh servers. Those in this file run fake nodes and `mechi-control`, and read their figures from
//! the store.

use super::binds::{Bind, Binds};
use super::limits::{PODS_MAX, POLL_INTERVAL, SETTLE_MAX};
use super::pods::{Store, now};
use super::reconciles::{self, KubeRs};
use super::{Scale, leader_change, operations};
use crate::load::limits::{LATENCY_DIGITS, LATENCY_NS_MAX};
use crate::process;
use crate::scenario::Sample;
use crate::servers::{Programs, Servers};
use anyhow::{Context, Result, anyhow, bail, ensure};
use hdrhistogram::Histogram;
use mechi_controller::api::{Api, read};
use mechi_controller::types::workload::Deployment;
use mechi_harness::process::{Kind, Server};
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Pause between two pods of the open loop: 500 a second.
const PACE: Duration = Duration::from_millis(2);

/// Pods do not start, so that the nodes write nothing while binds are counted.
const SCRIPT_STATIC: &str = "start=60m";

/// Pods become ready quickly.
const SCRIPT_READY: &str = "start=20ms,ready=20ms,stop=20ms";

/// A store is idle after this time without a new revision.
const QUIET: Duration = Duration::from_secs(2);

/// The programs and sizes.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The programs of both servers.
    pub programs: Programs,
    /// The program `mechi-control`.
    pub control: PathBuf,
    /// The program `widgets`.
    pub widgets: PathBuf,
    /// If set, these programs take the place of `widgets`.
    pub kube_rs: Option<KubeRs>,
    /// The sizes.
    pub scale: Scale,
}

/// A store with fake nodes and controllers.
pub(super) struct Testbed<'a> {
    setting: &'a Setting,
    // The first field, so that they stop before the servers.
    processes: Vec<Server>,
    /// The store's client.
    pub(super) store: Store,
    servers: &'a Servers,
}

impl<'a> Testbed<'a> {
    async fn open(setting: &'a Setting, servers: &'a Servers, nodes: usize, script: &str) -> Result<Self> {
        let store = Store::open(servers.endpoints()).await?;
        let mut testbed = Self { setting, processes: Vec::new(), store, servers };
        let count = nodes.to_string();
        let node_process = testbed.start("nodes", &["nodes", "--count", &count, "--script", script])?;
        testbed.processes.push(node_process);
        let controllers = testbed.start("controllers", &["run", "--roles", "controllers"])?;
        testbed.processes.push(controllers);
        let deadline = Instant::now() + SETTLE_MAX;
        while testbed.store.nodes(nodes).await? < nodes {
            testbed.processes.iter().try_for_each(check)?;
            ensure!(Instant::now() < deadline, "{nodes} nodes are not registered within {SETTLE_MAX:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(testbed)
    }

    fn start(&self, name: &str, words: &[&str]) -> Result<Server> {
        let (program, home) = (self.setting.control.clone(), self.servers.cluster.home());
        let process = Server::control(program, &home, name, &self.servers.endpoints(), words)?;
        process.spawn_only()?;
        Ok(process)
    }

    /// Starts a scheduler with this identity.
    pub(super) fn scheduler(&self, name: &str) -> Result<Server> {
        self.start(name, &["run", "--roles", "scheduler", "--identity", name, "--leader-elect-lease-duration=3s"])
    }

    /// Records binds from now on.
    pub(super) async fn binds(&self) -> Result<Binds> {
        Binds::watch(&self.store.kv, self.store.revision().await? + 1).await
    }

    fn control_cpu(&self) -> Duration {
        self.processes.iter().filter_map(|it| process::cpu(it.pid()?).ok()).sum()
    }

    /// Waits until the store has been idle for [`QUIET`].
    async fn settle(&self) -> Result<()> {
        let deadline = Instant::now() + SETTLE_MAX;
        let (mut last, mut since) = (self.store.revision().await?, Instant::now());
        while since.elapsed() < QUIET {
            ensure!(Instant::now() < deadline, "the store is still written to after {SETTLE_MAX:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
            let now = self.store.revision().await?;
            if now != last {
                (last, since) = (now, Instant::now());
            }
        }
        Ok(())
    }
}

/// Checks that a process is running.
///
/// - Errors: its exit status and its log.
pub(super) fn check(process: &Server) -> Result<()> {
    match process.wait_exit(Duration::ZERO) {
        Ok(status) => bail!("{} ended with {status}:\n{}", process.name, process.log()),
        Err(_) => Ok(()),
    }
}

/// Runs one scenario on fresh servers.
///
/// - Panics: inside a Tokio runtime.
/// - Errors: a `name` that is not in [`super::SCENARIOS`], a failed process or request, and a passed time limit.
pub fn run(setting: &Setting, name: &str, kind: Kind, members: usize) -> Result<Vec<Sample>> {
    // Declared first, so that the servers outlive the testbed's processes.
    let servers = Servers::start(&setting.programs, kind, members, &[])?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let mut samples = runtime.block_on(one(setting, name, &servers))?;
    for sample in &mut samples {
        sample.metric = format!("{}_{members}", sample.metric);
    }
    Ok(samples)
}

async fn one(setting: &Setting, name: &str, servers: &Servers) -> Result<Vec<Sample>> {
    let (small, large) = (setting.scale.objects, setting.scale.large_objects());
    match name {
        "reconcile" => reconciles::throughput(setting, servers, name, small).await,
        "reconcile_large" => reconciles::throughput(setting, servers, name, large).await,
        "react" => reconciles::latency(setting, servers, name, small).await,
        "react_large" => reconciles::latency(setting, servers, name, large).await,
        "client" => operations::client(servers, small).await,
        "place" => operations::place(servers, name, large, |_| 0).await,
        "place_mixed" => operations::place(servers, name, large, |n| n).await,
        "collect" => operations::collect(servers, large).await,
        _ => with_pods(setting, name, servers).await,
    }
}

async fn with_pods(setting: &Setting, name: &str, servers: &Servers) -> Result<Vec<Sample>> {
    let scale = setting.scale;
    let (nodes, script) = match name {
        "deployment" | "rest" => (scale.deployment_nodes, SCRIPT_READY),
        _ => (scale.nodes, SCRIPT_STATIC),
    };
    let mut testbed = Testbed::open(setting, servers, nodes, script).await?;
    match name {
        "bound" | "owned" => bound(&mut testbed, name, scale.pods).await,
        "latency" => latency(&mut testbed, scale.paced).await,
        "deployment" => Ok(vec![sample("deployment", deployment(&mut testbed, scale.replicas).await?)]),
        "killed" => leader_change::measure(&testbed, "killed", leader_change::Signal::Kill, scale.leader_changes).await,
        "stopped" => {
            leader_change::measure(&testbed, "stopped", leader_change::Signal::Term, scale.leader_changes).await
        }
        "rest" => rest(&mut testbed, scale.replicas, Duration::from_secs(scale.rest_seconds)).await,
        "memory" => memory(&mut testbed, scale.memory_pods).await,
        other => bail!("unknown scenario {other:?}"),
    }
}

/// A figure that is no throughput.
pub(super) fn sample(metric: &str, value: f64) -> Sample {
    Sample { metric: metric.into(), value, server_us: None, client_us: None }
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Binds pods that existed before the scheduler started. The rate counts from the first batch of binds, without it.
/// In `owned` a ReplicaSet has adopted them, so each bind also wakes its controller and the garbage collector.
async fn bound(testbed: &mut Testbed<'_>, name: &str, pods: usize) -> Result<Vec<Sample>> {
    testbed.store.create_many(pods).await?;
    if name == "owned" {
        testbed.store.adopt(pods).await?;
    }
    testbed.settle().await?;
    let binds = testbed.binds().await?;
    let (servers, control, begun) = (testbed.servers.cpu(), testbed.control_cpu(), Instant::now());
    let scheduler = testbed.scheduler("scheduler")?;
    testbed.processes.push(scheduler);
    let all = binds.all(pods, PODS_MAX).await?;
    let each = |cpu: Duration| Some(cpu.as_secs_f64() * 1e6 / pods as f64);
    let (server_us, client_us) = (each(testbed.servers.cpu() - servers), each(testbed.control_cpu() - control));
    let first = all.values().map(|bind| bind.at).min().context("there are pods")?;
    let last = all.values().map(|bind| bind.at).max().context("there are pods")?;
    let later = all.values().filter(|bind| bind.at > first).count();
    let rate = later as f64 / (last - first).as_secs_f64().max(1e-3);
    let total = sample(&format!("{name}_all"), ms(last - begun));
    Ok(vec![Sample { metric: name.into(), value: rate, server_us, client_us }, total])
}

/// Creates pods in an open loop: each at its time, whether the earlier ones are bound or not. Latencies count from that
/// time.
async fn latency(testbed: &mut Testbed<'_>, pods: usize) -> Result<Vec<Sample>> {
    let binds = testbed.binds().await?;
    let scheduler = testbed.scheduler("scheduler")?;
    testbed.processes.push(scheduler);
    // After the first bind there is a leader whose cache has all nodes.
    testbed.store.create_one(pods).await?;
    binds.all(1, SETTLE_MAX).await?;
    let begun = Instant::now();
    let due = |n: usize| begun + PACE * n as u32;
    let mut made: JoinSet<Result<()>> = JoinSet::new();
    for n in 0..pods {
        tokio::time::sleep_until(due(n).into()).await;
        let store = testbed.store.clone();
        made.spawn(async move { store.create_one(n).await });
        while let Some(done) = made.try_join_next() {
            done??;
        }
    }
    while let Some(done) = made.join_next().await {
        done??;
    }
    let all = binds.all(pods + 1, PODS_MAX).await?;
    let mut histogram = Histogram::<u64>::new_with_bounds(1, LATENCY_NS_MAX, LATENCY_DIGITS)?;
    for (n, Bind { at, .. }) in all.iter().filter(|(n, _)| **n < pods) {
        histogram.saturating_record(at.saturating_duration_since(due(*n)).as_nanos() as u64);
    }
    let quantile = |quantile: f64| histogram.value_at_quantile(quantile) as f64 / 1e6;
    Ok(vec![sample("latency_p50", quantile(0.5)), sample("latency_p99", quantile(0.99))])
}

/// Milliseconds from the creation of a Deployment until its status reports all replicas as available.
async fn deployment(testbed: &mut Testbed<'_>, replicas: usize) -> Result<f64> {
    let binds = testbed.binds().await?;
    let scheduler = testbed.scheduler("scheduler")?;
    testbed.processes.push(scheduler);
    testbed.store.create_one(0).await?;
    binds.all(1, SETTLE_MAX).await?;
    let api = Api::new(testbed.store.kv.clone());
    let json = json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "100m"}}}]},
            },
        },
    });
    let desired: Deployment = read(json.to_string().as_bytes(), true).map_err(|status| anyhow!("{status:?}"))?;
    let begun = Instant::now();
    api.create(desired, now()).await.map_err(|status| anyhow!("create the Deployment: {status:?}"))?;
    loop {
        let found = api.get::<Deployment>("default", "web").await;
        let available = found.map_err(|status| anyhow!("read the Deployment: {status:?}"))?.status.available_replicas;
        if available as usize == replicas {
            return Ok(ms(begun.elapsed()));
        }
        ensure!(begun.elapsed() < SETTLE_MAX, "{available} of {replicas} are available after {SETTLE_MAX:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Counts the revisions that an idle control plane writes. Renewals of leases write none.
async fn rest(testbed: &mut Testbed<'_>, replicas: usize, time: Duration) -> Result<Vec<Sample>> {
    deployment(testbed, replicas).await?;
    testbed.settle().await?;
    let before = testbed.store.revision().await?;
    tokio::time::sleep(time).await;
    let written = testbed.store.revision().await? - before;
    Ok(vec![sample("rest", written as f64)])
}

/// Measures the scheduler's memory after it has bound all pods.
async fn memory(testbed: &mut Testbed<'_>, pods: usize) -> Result<Vec<Sample>> {
    testbed.store.create_many(pods).await?;
    let binds = testbed.binds().await?;
    let scheduler = testbed.scheduler("scheduler")?;
    let pid = scheduler.pid().context("the scheduler runs")?;
    testbed.processes.push(scheduler);
    binds.all(pods, PODS_MAX).await?;
    testbed.settle().await?;
    Ok(vec![sample("memory", process::memory(pid)?.rss() as f64 / 1e6)])
}
