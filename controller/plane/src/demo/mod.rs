//! The command `demo`: starts a store, two replicas of the control plane and simulated nodes on this machine, and shows
//! a Deployment becoming available. It ends by itself and removes its files.

mod process;
mod view;

use crate::audit;
use crate::clock;
use crate::limits::STORE_START_MAX;
use crate::metrics::Metrics;
use crate::store::Store;
use crate::watcher::Watcher;
use anyhow::{Context as _, Result, bail};
use clap::Args;
use mechi_model::api::{Api, read};
use mechi_model::cache::Cache;
use mechi_model::keys::ROOT;
use mechi_model::kv::{Etcd, Kv as _, Range};
use mechi_model::types::node::Namespace;
use mechi_model::types::workload::Deployment;
use process::{Folder, Process, free_ports};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use view::{Counts, View};

const NAMESPACE: &str = "default";
const NAME: &str = "web";

/// Interval at which the processes are checked.
const LOOK: Duration = Duration::from_millis(200);

/// The command's options.
#[derive(Args, Clone, Debug)]
pub struct Demo {
    /// The store's program, mechi or etcd [default: mechi beside this program]
    #[arg(long, value_name = "PATH")]
    server: Option<PathBuf>,
    /// Number of simulated nodes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=5_000))]
    nodes: u32,
    /// Pods of the Deployment
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(0..=50_000))]
    pods: u32,
    /// Seconds that it may take until all pods are available
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    timeout: u64,
}

/// Runs the demonstration. Returns whether all pods became available and the auditor found no violation.
pub async fn run(demo: &Demo, mut stop: watch::Receiver<bool>) -> Result<bool> {
    let mut ended = stop.clone();
    tokio::select! {
        biased;
        _ = ended.wait_for(|stop| *stop) => bail!("interrupted"),
        done = play(demo, &mut stop) => done,
    }
}

async fn play(demo: &Demo, stop: &mut watch::Receiver<bool>) -> Result<bool> {
    let own = std::env::current_exe().context("find this program")?;
    let server = server(demo, &own)?;
    let mut view = View::new(demo.pods as usize);
    let folder = Folder::new()?;
    let [client, peer] = free_ports()?;
    view.print(&format!("starting {} on 127.0.0.1:{client}", server.display()));
    let mut store = Process::start("store", folder.path(), &server, &store_args(folder.path(), client, peer))?;
    let kv = Store::local(client).open()?;
    serves(&kv, &mut store).await?;

    let endpoints = format!("--endpoints=127.0.0.1:{client}");
    let words =
        |words: &[&str]| words.iter().map(|word| (*word).to_owned()).chain([endpoints.clone()]).collect::<Vec<_>>();
    let mut others = Vec::new();
    for name in ["one", "two"] {
        let args = words(&["run", "--with-parent", "--identity", name]);
        others.push(Process::start(&format!("replica-{name}"), folder.path(), &own, &args)?);
    }
    view.print("two replicas of the scheduler and the controllers: one and two");
    others.push(Process::start(
        "nodes",
        folder.path(),
        &own,
        &words(&["nodes", "--with-parent", "--count", &demo.nodes.to_string()]),
    )?);
    view.print(&format!("{} fake nodes; Deployment {NAMESPACE}/{NAME} of {} pods", demo.nodes, demo.pods));

    let limit = Duration::from_secs(demo.timeout);
    let shown = timeout(limit, show(demo, &kv, &mut view, &mut store, &mut others)).await;
    let took = shown.with_context(|| format!("not all pods became available within {limit:?}"))??;
    let per_second = f64::from(demo.pods) / took.as_secs_f64();
    view.print(&format!(
        "{} pods available {:.2} s after the Deployment was made: {per_second:.0} a second",
        demo.pods,
        took.as_secs_f64()
    ));

    others.iter_mut().rev().for_each(Process::stop);
    let report = audit::run(&kv, false, stop, &mut std::io::stdout()).await?;
    // The audit was the store's last use.
    drop(store);
    Ok(report.violations == 0)
}

fn server(demo: &Demo, own: &Path) -> Result<PathBuf> {
    if let Some(server) = &demo.server {
        return Ok(server.clone());
    }
    let beside = own.with_file_name("mechi");
    if beside.exists() {
        return Ok(beside);
    }
    bail!(
        "there is no {}: build it with `cargo build -p mechi-server`, or name a store with --server PATH",
        beside.display()
    )
}

/// Flags that mechi and etcd have in common.
fn store_args(folder: &Path, client: u16, peer: u16) -> Vec<String> {
    let (client, peer) = (format!("http://127.0.0.1:{client}"), format!("http://127.0.0.1:{peer}"));
    vec![
        "--name=demo".to_owned(),
        format!("--data-dir={}", folder.join("data").display()),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=demo={peer}"),
    ]
}

/// Waits until the store answers reads.
async fn serves(kv: &Etcd, store: &mut Process) -> Result<()> {
    let deadline = Instant::now() + STORE_START_MAX;
    loop {
        let range = Range { key: ROOT.into(), limit: 1, ..Range::default() };
        match timeout(Duration::from_secs(1), kv.range(range)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) if Instant::now() > deadline => return Err(error).context("the store does not serve"),
            Err(_) if Instant::now() > deadline => bail!("the store does not serve"),
            _ => {}
        }
        if let Some(why) = store.has_ended() {
            bail!(why);
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Creates the Deployment and shows its progress. Returns the time until all pods were available.
async fn show(
    demo: &Demo,
    kv: &Etcd,
    view: &mut View,
    store: &mut Process,
    others: &mut [Process],
) -> Result<Duration> {
    let mut watcher: Watcher<Etcd, Cache> = Watcher::new(kv.clone(), "demo", Arc::new(Metrics::default()));
    let api = Api::new(kv.clone());
    let namespace = serde_json::json!({"metadata": {"name": NAMESPACE}}).to_string();
    api.create(read::<Namespace>(namespace.as_bytes(), true)?, clock::now()).await?;
    let mut made: Option<Instant> = None;
    loop {
        // Only once nodes and leaders are there, so that the time does not include the start of the processes.
        let counts = Counts::of(&watcher.cache, NAMESPACE, NAME);
        let is_led = counts.scheduler != "nobody" && counts.controllers != "nobody";
        if made.is_none() && counts.nodes_ready == demo.nodes as usize && is_led {
            api.create(deployment(demo)?, clock::now()).await?;
            made = Some(Instant::now());
        }
        let desired = demo.pods as usize;
        let is_done = counts.available == desired && counts.ready == desired && counts.created == desired;
        view.show(&watcher.cache, &counts, is_done);
        if let Some(made) = made.filter(|_| is_done) {
            return Ok(made.elapsed());
        }
        if timeout(LOOK, watcher.next()).await.is_ok() {
            let mut taken = 0;
            while watcher.more(taken).is_some() {
                taken += 1;
            }
        }
        if let Some(why) = others.iter_mut().chain([&mut *store]).find_map(Process::has_ended) {
            bail!(why);
        }
    }
}

fn deployment(demo: &Demo) -> Result<Deployment> {
    let text = serde_json::json!({
        "metadata": {"name": NAME, "namespace": NAMESPACE},
        "spec": {
            "replicas": demo.pods,
            "selector": {"matchLabels": {"app": NAME}},
            "template": {
                "metadata": {"labels": {"app": NAME}},
                "spec": {"containers": [{
                    "name": NAME,
                    "image": "nginx",
                    "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
                }]},
            },
        },
    });
    Ok(read(text.to_string().as_bytes(), true)?)
}
