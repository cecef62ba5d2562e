//! The command `demo`: starts a store and a control plane as `up --data-dir` does, and shows a Deployment becoming
//! available on simulated nodes. It ends by itself and removes its files.

mod view;

use crate::election::Election;
use crate::local::up::temporary_folder;
use crate::local::{Durable, Members, Nodes};
use crate::metrics::Metrics;
use crate::store::Store;
use crate::{audit, clock, migrate};
use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use mechi_model::cache::Cache;
use mechi_model::client::{Api, read};
use mechi_model::kv::Etcd;
use mechi_model::types::workload::Deployment;
use mechi_runtime::host::Machine;
use mechi_runtime::watcher::Watcher;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;
use view::{Progress, View};

const NAMESPACE: &str = "default";
const NAME: &str = "web";

/// Parse this file's manifests strictly, so that a misspelled field is an error.
const IS_STRICT: bool = true;

/// The audit reads the whole history.
const NO_COMPACTION: Duration = Duration::ZERO;

/// The longest time between two updates of the view.
const VIEW_INTERVAL: Duration = Duration::from_millis(200);

/// The command's options.
#[derive(Args, Clone, Debug)]
pub struct Demo {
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
    let mut view = View::new(demo.pods as usize);
    let folder = temporary_folder()?;
    let mut members = Members::start(&folder.path().join("store"), None, None).await?;
    view.print(&format!("a store in {}", folder.path().display()));

    let store = Store::at(members.endpoints.clone());
    let mut interruption = stop.clone();
    let outcome = tokio::select! {
        biased;
        _ = interruption.wait_for(|is_stopped| *is_stopped) => Err(anyhow!("interrupted")),
        () = members.log_until_exit() => Err(anyhow!("the store has ended")),
        outcome = demonstrate(demo, &store, &mut view, &mut stop) => outcome,
    };

    // The members must have stopped before their folder is removed.
    let stopped = members.stop().await;
    outcome.and_then(|is_passed| stopped.map(|()| is_passed))
}

async fn demonstrate(demo: &Demo, store: &Store, view: &mut View, stop: &mut watch::Receiver<bool>) -> Result<bool> {
    let may_lead = true;
    migrate::ready(store, may_lead, stop).await?;
    let nodes = Arc::new(Nodes::with_count(demo.nodes)?);
    let mut plane = Durable::start(store, &nodes, Election::default(), NO_COMPACTION, None).await?;
    view.print(&format!("{} simulated nodes; Deployment {NAMESPACE}/{NAME} of {} pods", demo.nodes, demo.pods));

    let kv = store.open()?;
    let limit = Duration::from_secs(demo.timeout);
    let rollout = tokio::select! {
        rollout = timeout(limit, roll_out(demo, &kv, view)) => {
            rollout.with_context(|| format!("not all pods became available within {limit:?}"))
        }
        reason = plane.failed() => Err(anyhow!(reason)),
    };
    plane.stop().await;

    let duration = rollout??;
    let seconds = duration.as_secs_f64();
    let per_second = f64::from(demo.pods) / seconds;
    view.print(&format!(
        "{} pods available {seconds:.2} s after the Deployment was made: {per_second:.0} a second",
        demo.pods
    ));

    let follow = false;
    let report = audit::run(&kv, follow, stop, &mut std::io::stdout()).await?;
    Ok(report.violations == 0)
}

/// Creates the Deployment and shows its progress. Returns the time until all pods were available.
async fn roll_out(demo: &Demo, kv: &Etcd, view: &mut View) -> Result<Duration> {
    let mut watcher =
        Watcher::new(kv.clone(), Machine::default(), Cache::default(), "demo", Arc::new(Metrics::default()));
    let api = Api::new(kv.clone());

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

        if timeout(VIEW_INTERVAL, watcher.next()).await.is_ok() {
            watcher.apply_arrived(|_, _| {});
        }
    }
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
