//! The processes of the control plane. Each has its own proxy to each member of the store, so that it can be cut off.

use super::ControlOptions;
use crate::run_files::LOGS;
use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::Cluster;
use mechi_harness::cluster::proxy::{Diallers, Proxy};
use mechi_harness::oracle;
use mechi_harness::port::Port;
use mechi_harness::process::{STOP_MAX, Server, http_get};
use std::path::PathBuf;
use std::time::Duration;

/// The components that elect a leader.
pub(super) const COMPONENTS: [&str; 2] = ["scheduler", "controllers"];

/// The name of the processes that serve the API. They also run standby replicas of the controllers.
pub(super) const API: &str = "api";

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

const SIGTERM: i32 = 15;

pub(super) struct Plane {
    /// The replicas of the components and of the API, followed by the process of the simulated nodes.
    processes: Vec<Process>,
}

impl Plane {
    /// Starts all processes. Must be called within a tokio runtime, on which the proxies run.
    pub(super) fn start(cluster: &Cluster, options: &ControlOptions) -> Result<Self> {
        let mut plane = Self { processes: Vec::new() };

        for component in COMPONENTS {
            for replica in 1..=REPLICAS {
                let name = format!("{component}-{replica}");
                let args = ["run", "--roles", component, "--identity", &name, "--audit-queues", LEASE_FLAG];
                plane.add(&name, &args, cluster, options)?;
            }
        }

        for replica in 1..=REPLICAS {
            let args = ["up", "--nodes=0", "--controllers=-scheduler", "--compaction-interval=0s", LEASE_FLAG];
            plane.add(&format!("{API}-{replica}"), &args, cluster, options)?;
        }

        let count = options.nodes.to_string();
        let journal = options.dir.join(JOURNAL);
        let journal = journal.to_str().context("the run's folder has no name in UTF-8")?;
        let args = [
            "nodes",
            "--count",
            &count,
            "--script",
            POD_SCRIPT,
            "--journal",
            journal,
            "--cpu",
            NODE_CPU,
            "--memory=32Gi",
        ];
        plane.add("nodes", &args, cluster, options)?;

        for process in &plane.processes {
            process.server.spawn_only()?;
        }
        Ok(plane)
    }

    /// Adds a process that does not run yet, with its proxies.
    fn add(&mut self, name: &str, args: &[&str], cluster: &Cluster, options: &ControlOptions) -> Result<()> {
        let process_number = self.processes.len() as u64 + 1;
        let mut proxies = Vec::new();
        for (member, member_number) in cluster.members.iter().zip(0_u64..) {
            let address = member.endpoint().parse().context("a member's address")?;
            let seed = options.seed ^ (process_number << 48) ^ (member_number << 40);
            proxies.push(Proxy::start(address, Diallers::Anybody, seed)?);
        }

        let endpoints: Vec<String> = proxies.iter().map(Proxy::endpoint).collect();
        let port = Port::keep();
        let mut server = Server::control(oracle::mechi_control(), &options.dir.join(LOGS), name, &endpoints, args)?;

        let kubeconfig = kubeconfig_path(&server);
        let command_line = server.command_line.get_or_insert_default();
        if name.starts_with(API) {
            command_line.retain(|word| word != "--with-parent");
            command_line.push(format!("--kubeconfig={}", kubeconfig.display()));
            command_line.push(format!("--listen=127.0.0.1:{port}"));
        } else {
            command_line.push(format!("--listen-metrics=127.0.0.1:{port}"));
        }

        self.processes.push(Process { server, proxies, port });
        Ok(())
    }

    pub(super) fn processes(&self) -> &[Process] {
        &self.processes
    }

    /// All processes except the one that simulates the nodes.
    pub(super) fn replicas(&self) -> &[Process] {
        &self.processes[..self.processes.len() - 1]
    }

    /// The processes of one of the [`COMPONENTS`], or of the [`API`].
    pub(super) fn replicas_of(&self, component: &str) -> Vec<&Process> {
        self.processes.iter().filter(|process| process.name().starts_with(component)).collect()
    }

    /// The process of the simulated nodes.
    pub(super) fn nodes(&self) -> &Process {
        self.processes.last().expect("a plane has processes")
    }

    /// Finds a process by the identity that it uses in leader elections: either its name, or its host and process id.
    pub(super) fn with_identity(&self, identity: &str) -> Option<&Process> {
        let has_pid =
            |process: &Process| process.server.pid().is_some_and(|pid| identity.ends_with(&format!("-{pid}")));
        self.processes.iter().find(|process| process.name() == identity || has_pid(process))
    }

    /// The kubeconfigs of the API servers, or `None` unless all of them serve.
    pub(super) fn kubeconfigs(&self) -> Option<Vec<PathBuf>> {
        let api_servers = self.replicas_of(API);
        if !api_servers.iter().all(|process| process.has_logged_ready()) {
            return None;
        }
        Some(api_servers.iter().map(|process| kubeconfig_path(&process.server)).collect())
    }

    /// Heals all links, and resumes or starts all processes.
    pub(super) fn heal(&self) -> Result<()> {
        for process in &self.processes {
            let all_members: Vec<usize> = (0..process.proxies.len()).collect();
            process.set_cut(&all_members, false);
            process.thaw()?;
            process.spawn()?;
        }
        Ok(())
    }

    /// Describes a process that has ended by itself since the last call.
    pub(super) fn unexpected_exit(&self) -> Option<String> {
        self.processes.iter().find_map(Process::unexpected_exit)
    }

    /// Stops all processes.
    ///
    /// # Errors
    ///
    /// Fails if one does not stop in time, or stops with an error.
    pub(super) fn stop(&self) -> Result<()> {
        let running: Vec<&Process> = self.processes.iter().filter(|process| process.is_running()).collect();
        for process in &running {
            process.server.signal(SIGTERM)?;
        }

        for process in running {
            let status = process.server.wait_exit(STOP_MAX).with_context(|| format!("stop {}", process.name()))?;
            ensure!(status.success(), "{} ended with {status} after SIGTERM", process.name());
        }
        Ok(())
    }
}

fn kubeconfig_path(server: &Server) -> PathBuf {
    server.home.join("kubeconfig")
}

/// One process of the control plane.
pub(super) struct Process {
    server: Server,
    /// One proxy in front of each member, in their order.
    proxies: Vec<Proxy>,
    /// The port of its metrics, or of its API.
    port: Port,
}

impl Process {
    pub(super) fn name(&self) -> &str {
        &self.server.name
    }

    fn is_running(&self) -> bool {
        self.server.pid().is_some()
    }

    fn has_logged_ready(&self) -> bool {
        self.server.log().contains(READY)
    }

    /// Starts the process, unless it runs.
    pub(super) fn spawn(&self) -> Result<()> {
        if self.is_running() { Ok(()) } else { self.server.spawn_only() }
    }

    /// Sends SIGKILL, and returns whether the process was running.
    pub(super) fn kill(&self) -> Result<bool> {
        self.server.kill()
    }

    /// Sends SIGSTOP, and returns whether the process was running.
    pub(super) fn freeze(&self) -> Result<bool> {
        if !self.is_running() {
            return Ok(false);
        }
        self.server.freeze()?;
        Ok(true)
    }

    /// Sends SIGCONT, if the process runs.
    pub(super) fn thaw(&self) -> Result<()> {
        if self.is_running() { self.server.thaw() } else { Ok(()) }
    }

    /// Cuts or heals the links to some members.
    pub(super) fn set_cut(&self, members: &[usize], is_cut: bool) {
        for &member in members {
            self.proxies[member].change(0, |rule| rule.both(|link| link.is_cut = is_cut));
        }
    }

    /// How many times the process's cut links have blocked traffic so far.
    pub(super) fn held_up(&self) -> u64 {
        self.proxies.iter().map(Proxy::held_up).sum()
    }

    fn unexpected_exit(&self) -> Option<String> {
        let status = self.server.wait_exit(Duration::ZERO).ok()?;

        // An API server exits if it cannot reach the store during its start. Restart it, as a supervisor would.
        let gave_up = self.name().starts_with(API) && !self.has_logged_ready() && status.code() == Some(1);
        if gave_up {
            return self.server.spawn_only().err().map(|error| format!("{error:#}"));
        }
        Some(format!("{} ended by itself with {status}", self.name()))
    }

    /// Its metrics in Prometheus' text format, or `None` if it does not answer.
    pub(super) async fn metrics(&self) -> Option<String> {
        let endpoint = format!("127.0.0.1:{}", self.port);
        let request = tokio::task::spawn_blocking(move || http_get(&endpoint, "/metrics"));
        match tokio::time::timeout(SCRAPE_TIMEOUT, request).await {
            Ok(Ok(Ok((200, text)))) => Some(text),
            _ => None,
        }
    }

    /// The logs of all its starts.
    pub(super) fn read_logs(&self) -> Result<Vec<u8>> {
        let mut logs = Vec::new();
        self.server.write_logs(&mut logs)?;
        Ok(logs)
    }
}
