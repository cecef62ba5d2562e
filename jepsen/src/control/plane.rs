//! The processes of the control plane. Each has its own proxy to each member of the store, so that it can be cut off.

use super::ControlOptions;
use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::Cluster;
use mechi_harness::cluster::proxy::{Diallers, Proxy};
use mechi_harness::oracle;
use mechi_harness::port::Port;
use mechi_harness::process::{STOP_MAX, Server, http_get};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The components that elect a leader, with so many replicas each.
pub(super) const COMPONENTS: [&str; 2] = ["scheduler", "controllers"];
const REPLICAS: usize = 2;

/// The name of the processes that serve the API. They also stand by for the controllers.
pub(super) const API: &str = "api";

/// What such a process logs once it serves.
const READY: &str = "ready; set KUBECONFIG";

/// Shorter than most faults, so that leaders change.
const LEASE: &str = "--leader-elect-lease-duration=3s";

/// How the fake nodes run pods: some fail after a while.
const SCRIPT: &str = "start=100ms,ready=200ms,stop=100ms,fail=20s@2%";

/// Cores of each fake node.
pub(super) const NODE_CPU: &str = "8";

/// The fake nodes' journal, in the run's folder.
pub(super) const JOURNAL: &str = "journal.jsonl";

/// How long a request for metrics may take.
const SCRAPE_MAX: Duration = Duration::from_secs(1);

/// One process and its links.
struct Process {
    server: Server,
    /// One proxy in front of each member, in their order.
    links: Vec<Proxy>,
    /// Of its metrics, or of its API.
    port: Port,
}

impl Process {
    /// Prepares one that does not run yet.
    fn prepare(cluster: &Cluster, name: &str, args: &[&str], dir: &Path, seed: u64) -> Result<Self> {
        let mut links = Vec::new();
        for (member, n) in cluster.members.iter().zip(0_u64..) {
            let to = member.endpoint().parse().context("a member's address")?;
            links.push(Proxy::start(to, Diallers::Anybody, seed ^ n << 40)?);
        }
        let endpoints: Vec<_> = links.iter().map(Proxy::endpoint).collect();
        let port = Port::keep();
        let mut server = Server::control(oracle::mechi_control(), dir, name, &endpoints, args)?;
        let line = server.command_line.get_or_insert_default();
        if name.starts_with(API) {
            line.retain(|word| word != "--with-parent");
            line.push(format!("--kubeconfig={}", server.home.join("kubeconfig").display()));
            line.push(format!("--listen=127.0.0.1:{port}"));
        } else {
            line.push(format!("--listen-metrics=127.0.0.1:{port}"));
        }
        Ok(Self { server, links, port })
    }
}

/// All processes: the schedulers, the controllers, the API servers, and last the fake nodes.
pub(super) struct Plane {
    processes: Vec<Process>,
}

impl Plane {
    /// Starts them; must be called in a runtime.
    pub(super) fn start(cluster: &Cluster, options: &ControlOptions) -> Result<Self> {
        let logs = options.dir.join("logs");
        let mut processes = Vec::new();
        let mut add = |name: &str, args: &[&str]| {
            let seed = options.seed ^ (processes.len() as u64 + 1) << 48;
            Process::prepare(cluster, name, args, &logs, seed).map(|process| processes.push(process))
        };
        for (component, replica) in COMPONENTS.into_iter().flat_map(|it| (1..=REPLICAS).map(move |n| (it, n))) {
            let name = format!("{component}-{replica}");
            add(&name, &["run", "--roles", component, "--identity", &name, "--audit-queues", LEASE])?;
        }
        for replica in 1..=REPLICAS {
            let args = ["up", "--nodes=0", "--controllers=-scheduler", "--compaction-interval=0s", LEASE];
            add(&format!("{API}-{replica}"), &args)?;
        }
        let (count, journal) = (options.nodes.to_string(), options.dir.join(JOURNAL));
        let journal = journal.to_str().context("the run's folder has no name in UTF-8")?;
        add(
            "nodes",
            &["nodes", "--count", &count, "--script", SCRIPT, "--journal", journal, "--cpu", NODE_CPU, "--memory=32Gi"],
        )?;
        processes.iter().try_for_each(|process| process.server.spawn_only())?;
        Ok(Self { processes })
    }

    /// The kubeconfigs of the API servers; `None` unless all of them serve.
    pub(super) fn kubeconfigs(&self) -> Option<Vec<PathBuf>> {
        let servers = self.processes.iter().map(|it| &it.server).filter(|it| it.name.starts_with(API));
        servers.map(|server| server.log().contains(READY).then(|| server.home.join("kubeconfig"))).collect()
    }

    /// Number of processes.
    pub(super) fn len(&self) -> usize {
        self.processes.len()
    }

    /// The process of the fake nodes.
    pub(super) fn nodes(&self) -> usize {
        self.len() - 1
    }

    /// A process's name.
    pub(super) fn name(&self, n: usize) -> &str {
        &self.processes[n].server.name
    }

    /// The process that has this identity in elections: its name, or its host and process id.
    pub(super) fn of_identity(&self, identity: &str) -> Option<usize> {
        let has_id = |server: &Server| server.pid().is_some_and(|pid| identity.ends_with(&format!("-{pid}")));
        self.processes.iter().position(|it| it.server.name == identity || has_id(&it.server))
    }

    pub(super) fn server(&self, n: usize) -> &Server {
        &self.processes[n].server
    }

    /// Starts a process, if it does not run.
    pub(super) fn spawn(&self, n: usize) -> Result<()> {
        if self.server(n).pid().is_some() { Ok(()) } else { self.server(n).spawn_only() }
    }

    /// SIGCONT, if there is a process.
    pub(super) fn thaw(&self, n: usize) -> Result<()> {
        if self.server(n).pid().is_some() { self.server(n).thaw() } else { Ok(()) }
    }

    /// Cuts or heals the links of a process to some members.
    pub(super) fn cut(&self, n: usize, members: &[usize], is_cut: bool) {
        for member in members {
            self.processes[n].links[*member].change(0, |rule| rule.both(|link| link.is_cut = is_cut));
        }
    }

    /// How often a cut link of a process has held something up so far.
    pub(super) fn held_up(&self, n: usize) -> u64 {
        self.processes[n].links.iter().map(Proxy::held_up).sum()
    }

    /// Heals all faults.
    pub(super) fn heal(&self) -> Result<()> {
        for n in 0..self.len() {
            let members: Vec<usize> = (0..self.processes[n].links.len()).collect();
            self.cut(n, &members, false);
            self.thaw(n)?;
            self.spawn(n)?;
        }
        Ok(())
    }

    /// Names a process that has ended by itself since the last call, with its exit status.
    pub(super) fn ended(&self) -> Option<String> {
        self.processes.iter().find_map(|process| {
            let status = process.server.wait_exit(Duration::ZERO).ok()?;
            // `up` gives up if its start finds no store. A supervisor then starts it again.
            let gave_up = process.server.name.starts_with(API) && !process.server.log().contains(READY);
            if gave_up && status.code() == Some(1) {
                return process.server.spawn_only().err().map(|error| format!("{error:#}"));
            }
            Some(format!("{} ended by itself with {status}", process.server.name))
        })
    }

    /// A process's metrics in Prometheus' text format; `None` if it does not answer.
    pub(super) async fn metrics(&self, n: usize) -> Option<String> {
        let endpoint = format!("127.0.0.1:{}", self.processes[n].port);
        let asked = tokio::task::spawn_blocking(move || http_get(&endpoint, "/metrics"));
        let (code, text) = tokio::time::timeout(SCRAPE_MAX, asked).await.ok()?.ok()?.ok()?;
        (code == 200).then_some(text)
    }

    /// Stops all processes.
    ///
    /// - Errors: one does not stop in time, or with an error.
    pub(super) fn stop(&self) -> Result<()> {
        let running: Vec<&Server> =
            self.processes.iter().map(|it| &it.server).filter(|it| it.pid().is_some()).collect();
        running.iter().try_for_each(|server| server.signal(15))?;
        for server in running {
            let status = server.wait_exit(STOP_MAX).with_context(|| format!("stop {}", server.name))?;
            ensure!(status.success(), "{} ended with {status} after SIGTERM", server.name);
        }
        Ok(())
    }

    /// Each process's name and the logs of all its starts.
    ///
    /// - Errors: a log cannot be read.
    pub(super) fn logs(&self) -> Result<Vec<(&str, Vec<u8>)>> {
        let read = |process: &Process| {
            let mut log = Vec::new();
            process.server.write_logs(&mut log)?;
            anyhow::Ok(log)
        };
        (0..self.len()).map(|n| Ok((self.name(n), read(&self.processes[n])?))).collect()
    }
}

/// The sum of a metric over all its labels, in Prometheus' text format.
pub(super) fn sum_of(text: &str, name: &str) -> f64 {
    let number = |line: &str| {
        let (metric, number) = line.rsplit_once(' ')?;
        let is_it = metric.split('{').next().unwrap_or_default() == name;
        is_it.then(|| number.parse::<f64>().ok()).flatten()
    };
    text.lines().filter_map(number).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_summed_over_its_labels_only() {
        let text = "# TYPE a_total counter\na_total{x=\"1 2\"} 3\na_total{x=\"b\"} 4\na_total_more 9\nb 1\n";
        assert_eq!((sum_of(text, "a_total"), sum_of(text, "b"), sum_of(text, "c")), (7.0, 1.0, 0.0));
    }
}
