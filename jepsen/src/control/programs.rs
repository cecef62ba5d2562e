//! The processes of Kubernetes' control plane, and which of them a fault hits.

use super::ControlOptions;
use super::recorder::Recorder;
use crate::plane::processes::{Plane, Process};
use anyhow::{Context, Result};
use mechi_harness::cluster::Cluster;
use mechi_harness::oracle;
use mechi_harness::process::http_get;
use mechi_harness::rng::Rng;
use std::path::PathBuf;
use std::time::Duration;

/// The components that elect a leader.
pub(super) const COMPONENTS: [&str; 2] = ["scheduler", "controllers"];

/// The name of the processes that serve the API. They also run standby replicas of the controllers.
const API: &str = "api";

/// The name of the process that simulates the nodes.
const NODES: &str = "nodes";

/// The number of processes of each component, and of the API.
const REPLICAS: usize = 2;

/// What an API server logs once it serves.
const READY: &str = "ready; set KUBECONFIG";

/// Makes the leaders' leases shorter than most faults, so that the faults cause changes of leader.
const LEASE_FLAG: &str = "--leader-elect-lease-duration=3s";

/// How the simulated nodes run pods. Some pods fail after a while.
const POD_SCRIPT: &str = "start=100ms,ready=200ms,stop=100ms,fail=20s@2%";

/// The cores of each simulated node.
pub(super) const NODE_CPU: &str = "8";

/// The journal of the simulated nodes, in the run's folder.
pub(super) const JOURNAL: &str = "journal.jsonl";

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(1);

/// Configures the replicas of the components and of the API, followed by the process of the simulated nodes.
pub(super) fn configure(cluster: &Cluster, options: &ControlOptions) -> Result<Plane> {
    let mut plane = Plane::default();
    let mut add = |name: &str, args: &[&str]| -> Result<()> {
        let process = plane.add(oracle::mechi_control(), name, args, cluster, &options.plane)?;
        let address = process.server.endpoint();
        if name.starts_with(API) {
            process.supervise(|log| !log.contains(READY));
            process.add_flag(format!("--kubeconfig={}", kubeconfig_path(process).display()));
            process.add_flag(format!("--listen={address}"));
        } else {
            process.add_flag(format!("--listen-metrics={address}"));
        }
        Ok(())
    };

    for component in COMPONENTS {
        for replica in 1..=REPLICAS {
            let name = format!("{component}-{replica}");
            add(&name, &["run", "--roles", component, "--identity", &name, "--audit-queues", LEASE_FLAG])?;
        }
    }

    for replica in 1..=REPLICAS {
        let args = ["up", "--nodes=0", "--controllers=-scheduler", "--compaction-interval=0s", LEASE_FLAG];
        add(&format!("{API}-{replica}"), &args)?;
    }

    let count = options.nodes.to_string();
    let journal = options.plane.dir.join(JOURNAL);
    let journal = journal.to_str().context("the run's folder has no name in UTF-8")?;
    add(
        NODES,
        &["nodes", "--count", &count, "--script", POD_SCRIPT, "--journal", journal, "--cpu", NODE_CPU, "--memory=32Gi"],
    )?;
    Ok(plane)
}

/// Chooses the processes for a fault: mostly a leading replica, sometimes an API server or any replica, and rarely a
/// whole component or the nodes.
pub(super) fn choose_victims<'a>(plane: &'a Plane, recorder: &Recorder, rng: &mut Rng) -> Vec<&'a Process> {
    let (_nodes, replicas) = plane.processes().split_last().expect("a plane has processes");
    let component = *rng.pick(&COMPONENTS);
    let any = rng.pick(replicas);
    match rng.below(10) {
        0..4 => vec![recorder.leader_of(component).and_then(|leader| plane.with_identity(&leader)).unwrap_or(any)],
        4..7 => vec![*rng.pick(&plane.named(API))],
        7 => vec![any],
        8 => plane.named(component),
        _ => plane.named(NODES),
    }
}

/// The kubeconfigs of the API servers, or `None` unless all of them serve.
pub(super) fn kubeconfigs(plane: &Plane) -> Option<Vec<PathBuf>> {
    let api_servers = plane.named(API);
    if !api_servers.iter().all(|process| process.server.log().contains(READY)) {
        return None;
    }
    Some(api_servers.into_iter().map(kubeconfig_path).collect())
}

fn kubeconfig_path(process: &Process) -> PathBuf {
    process.server.home.join("kubeconfig")
}

/// The metrics of a process in Prometheus' text format, or `None` if it does not answer.
pub(super) async fn metrics(process: &Process) -> Option<String> {
    let endpoint = process.server.endpoint();
    let request = tokio::task::spawn_blocking(move || http_get(&endpoint, "/metrics"));
    match tokio::time::timeout(SCRAPE_TIMEOUT, request).await {
        Ok(Ok(Ok((200, text)))) => Some(text),
        _ => None,
    }
}
