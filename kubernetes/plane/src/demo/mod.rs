//! The command `demo`: starts a store, two replicas of the control plane and simulated nodes on this machine, and shows
//! a Deployment becoming available. It ends by itself and removes its files.

mod process;
mod view;

use crate::audit;
use crate::clock;
use crate::limits::STORE_START_MAX;
use crate::metrics::Metrics;
use crate::store::Store;
use anyhow::{Context as _, Result, bail};
use clap::Args;
use mechi_model::cache::Cache;
use mechi_model::client::{Api, read};
use mechi_model::keys::ROOT;
use mechi_model::kv::{Etcd, Kv as _, Range};
use mechi_model::types::node::Namespace;
use mechi_model::types::workload::Deployment;
use mechi_runtime::host::Machine;
use mechi_runtime::watcher::Watcher;
use process::{Folder, Process, free_ports};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use view::{Progress, View};

const NAMESPACE: &str = "default";
const NAME: &str = "web";

/// Parse this file's manifests strictly, so that a misspelled field is an error.
const IS_STRICT: bool = true;

/// The longest time between two checks that the processes still run.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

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
    let mut interruption = stop.clone();
    tokio::select! {
        biased;
        _ = interruption.wait_for(|is_stopped| *is_stopped) => bail!("interrupted"),
        result = demonstrate(demo, &mut stop) => result,
    }
}

async fn demonstrate(demo: &Demo, stop: &mut watch::Receiver<bool>) -> Result<bool> {
    let own_program = std::env::current_exe().context("find this program")?;
    let store_program = store_program(demo, &own_program)?;
    let mut view = View::new(demo.pods as usize);
    let folder = Folder::new()?;

    let [client_port, peer_port] = free_ports()?;
    view.print(&format!("starting {} on 127.0.0.1:{client_port}", store_program.display()));
    let args = store_args(folder.path(), client_port, peer_port);
    let mut store = Process::start("store", folder.path(), &store_program, &args)?;
    let kv = Store::local(client_port).open()?;
    wait_for_store(&kv, &mut store).await?;

    let mut clients = start_clients(demo, &own_program, folder.path(), client_port, &mut view)?;

    let limit = Duration::from_secs(demo.timeout);
    let rollout = timeout(limit, roll_out(demo, &kv, &mut view, &mut store, &mut clients)).await;
    let duration = rollout.with_context(|| format!("not all pods became available within {limit:?}"))??;
    let seconds = duration.as_secs_f64();
    let per_second = f64::from(demo.pods) / seconds;
    view.print(&format!(
        "{} pods available {seconds:.2} s after the Deployment was made: {per_second:.0} a second",
        demo.pods
    ));

    for client in clients.iter_mut().rev() {
        client.stop();
    }
    let follow = false;
    let report = audit::run(&kv, follow, stop, &mut std::io::stdout()).await?;
    // Nothing needs the store after the audit. Dropping it kills its process.
    drop(store);
    Ok(report.violations == 0)
}

/// Returns the program of `--server`, or else `mechi` beside this program.
fn store_program(demo: &Demo, own_program: &Path) -> Result<PathBuf> {
    if let Some(server) = &demo.server {
        return Ok(server.clone());
    }

    let beside = own_program.with_file_name("mechi");
    if !beside.exists() {
        bail!(
            "there is no {}: build it with `cargo build -p mechi-server`, or name a store with --server PATH",
            beside.display()
        );
    }
    Ok(beside)
}

/// Returns the store's flags, using only flags that both mechi and etcd accept.
fn store_args(folder: &Path, client_port: u16, peer_port: u16) -> Vec<String> {
    let client_url = format!("http://127.0.0.1:{client_port}");
    let peer_url = format!("http://127.0.0.1:{peer_port}");

    vec![
        "--name=demo".to_owned(),
        format!("--data-dir={}", folder.join("data").display()),
        format!("--listen-client-urls={client_url}"),
        format!("--advertise-client-urls={client_url}"),
        format!("--listen-peer-urls={peer_url}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster=demo={peer_url}"),
    ]
}

/// Waits until the store answers reads.
async fn wait_for_store(kv: &Etcd, store: &mut Process) -> Result<()> {
    let deadline = Instant::now() + STORE_START_MAX;
    loop {
        let range = Range { key: ROOT.into(), limit: 1, ..Range::default() };
        let response = timeout(Duration::from_secs(1), kv.range(range)).await;
        let is_late = Instant::now() > deadline;
        match response {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) if is_late => return Err(error).context("the store does not serve"),
            Err(_) if is_late => bail!("the store does not serve"),
            _ => {}
        }

        store.check_running()?;
        sleep(Duration::from_millis(20)).await;
    }
}

/// Starts the store's clients: two replicas of the control plane, and the simulated nodes.
fn start_clients(demo: &Demo, program: &Path, folder: &Path, store_port: u16, view: &mut View) -> Result<Vec<Process>> {
    let start = |name: &str, words: &[&str]| {
        let mut args: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        args.push(format!("--endpoints=127.0.0.1:{store_port}"));
        Process::start(name, folder, program, &args)
    };

    let mut clients = Vec::new();
    for identity in ["one", "two"] {
        clients.push(start(&format!("replica-{identity}"), &["run", "--with-parent", "--identity", identity])?);
    }
    view.print("two replicas of the scheduler and the controllers: one and two");

    clients.push(start("nodes", &["nodes", "--with-parent", "--count", &demo.nodes.to_string()])?);
    view.print(&format!("{} fake nodes; Deployment {NAMESPACE}/{NAME} of {} pods", demo.nodes, demo.pods));
    Ok(clients)
}

/// Creates the Deployment and shows its progress. Returns the time until all pods were available.
async fn roll_out(
    demo: &Demo,
    kv: &Etcd,
    view: &mut View,
    store: &mut Process,
    clients: &mut [Process],
) -> Result<Duration> {
    let mut watcher =
        Watcher::new(kv.clone(), Machine::default(), Cache::default(), "demo", Arc::new(Metrics::default()));
    let api = Api::new(kv.clone());
    api.create(namespace()?, clock::now()).await?;

    let mut created_at: Option<Instant> = None;
    loop {
        // Create the Deployment only once the nodes and leaders are up, so that the measured time excludes their
        // startup.
        let progress = Progress::read(&watcher.cache, NAMESPACE, NAME);
        let is_cluster_ready = progress.nodes_ready == demo.nodes as usize && progress.has_leaders();
        if created_at.is_none() && is_cluster_ready {
            api.create(deployment(demo)?, clock::now()).await?;
            created_at = Some(Instant::now());
        }

        view.show(&watcher.cache, &progress);
        if let Some(created_at) = created_at
            && progress.is_complete(demo.pods as usize)
        {
            return Ok(created_at.elapsed());
        }

        if timeout(CHECK_INTERVAL, watcher.next()).await.is_ok() {
            watcher.apply_arrived(|_, _| {});
        }
        for client in clients.iter_mut() {
            client.check_running()?;
        }
        store.check_running()?;
    }
}

fn namespace() -> Result<Namespace> {
    let manifest = json!({"metadata": {"name": NAMESPACE}});
    Ok(read(manifest.to_string().as_bytes(), IS_STRICT)?)
}

fn deployment(demo: &Demo) -> Result<Deployment> {
    let manifest = json!({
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
    Ok(read(manifest.to_string().as_bytes(), IS_STRICT)?)
}
