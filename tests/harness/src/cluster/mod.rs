//! A cluster of real processes on loopback, whose members can be killed, paused, and cut off.
//!
//! Each member advertises a proxy as its peer URL, and has a second proxy for clients, so that a fault can hold up any
//! link without privileges. A member that ends without a fault that explains it is a *violation*: the cluster records
//! it beside the member's logs.
//!
//! In reading order: [`Setup`] and [`Cluster`] here, `ask` (the leader, serving members, equality of data), [`proxy`]
//! and [`dialler`] (the network between members), [`shim`] (slow and failing fsyncs, wrong clocks), [`firewall`].

mod ask;
pub mod dialler;
pub mod firewall;
pub mod proxy;
mod replace;
pub mod shim;

pub use ask::Outcome;

use crate::process::{Kind, SIGTERM, STOP_MAX, Server, initial_cluster};
use crate::small_disk::{DISK_MIB, SmallDisk};
use anyhow::{Context, Result};
use dialler::Pids;
use proxy::{ANYBODY, Diallers, Link, Proxy};
use shim::Shim;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// Flags that lengthen the election timeout, for tests that need a stable leader. With the default timeout, a busy
/// machine causes spurious elections.
pub const NO_ELECTIONS: [&str; 2] = ["--heartbeat-interval=300", "--election-timeout=3000"];

/// The prefix of violations that report a missed deadline, which may only mean that the machine was too busy.
pub const LATE: &str = "(late)";

/// The file, beside a member's logs, with its violations.
const VIOLATIONS: &str = "violations";

/// What to start.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Which server.
    pub kind: Kind,
    /// The server's executable, or `None` for the default of its [`Kind`].
    pub program: Option<PathBuf>,
    /// Number of members.
    pub members: usize,
    /// Flags of each member.
    pub flags: Vec<String>,
    /// Whether each member preloads the shim, a library that injects faults into fsyncs and the wall clock.
    pub shim: bool,
    /// Gives each member's data directory a small disk of its own.
    pub small_disks: bool,
    /// Seed for the packets that a lossy link loses.
    pub seed: u64,
}

impl Setup {
    /// Creates the setup of a cluster with these flags, without the shim and without small disks.
    pub fn new(kind: Kind, members: usize, flags: &[&str]) -> Self {
        let flags = flags.iter().map(|flag| flag.to_string()).collect();
        Self { kind, program: None, members, flags, shim: false, small_disks: false, seed: 1 }
    }
}

/// A member's address for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The member's name.
    pub name: String,
    /// `127.0.0.1:PORT` of the member's client proxy.
    pub endpoint: String,
}

/// Member processes and the network around them. Dropping it kills the members, and deletes their folder.
pub struct Cluster {
    /// The members, including those that are not running.
    pub members: Vec<Server>,
    /// The proxy in front of each member's peer port; empty for a cluster without proxies.
    peers: Vec<Proxy>,
    /// The proxy in front of each member's client port; empty for a cluster without proxies.
    clients: Vec<Proxy>,
    shims: Vec<Shim>,
    disks: Vec<SmallDisk>,
    /// For each member, whether it is currently allowed to exit by itself. See [`Cluster::allow_end`].
    may_end: Vec<AtomicBool>,
    /// For each member, whether it has been replaced. A replaced member joins the existing cluster when it starts,
    /// instead of founding a new one.
    joins: Vec<AtomicBool>,
    /// The runtime of the proxies. It is `None` only while the cluster is being dropped.
    runtime: Option<Runtime>,
    temp: TempDir,
}

/// The name of member `n`.
pub fn member_name(n: usize) -> String {
    format!("m{}", n + 1)
}

impl Cluster {
    /// Starts `count` members with empty data directories and waits until all serve.
    pub fn start(kind: Kind, count: usize, flags: &[&str]) -> Result<Self> {
        Self::prepare(&Setup::new(kind, count, flags))?.started()
    }

    /// Starts `count` members that talk to each other without proxies, for measurements, and waits until all serve.
    /// `program` overrides the default executable of the [`Kind`].
    pub fn direct(kind: Kind, program: Option<&Path>, count: usize, flags: &[&str]) -> Result<Self> {
        let mut cluster = Self::prepare(&Setup::new(kind, count, flags))?;

        cluster.peers.clear();
        cluster.clients.clear();
        for member in &mut cluster.members {
            member.program = program.map(Path::to_owned);
            member.advertised_peer_url = None;
        }

        cluster.set_initial_cluster();
        cluster.started()
    }

    /// Starts the members of a prepared cluster, and waits until all serve.
    pub fn started(self) -> Result<Self> {
        for n in 0..self.len() {
            self.spawn_only(n)?;
        }
        for member in &self.members {
            member.wait_ready()?;
        }
        Ok(self)
    }

    /// Prepares the members and the network; no member runs yet.
    pub fn prepare(setup: &Setup) -> Result<Self> {
        let temp = tempfile::Builder::new().prefix("mechi-cluster-").tempdir()?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let library = if setup.shim { Some(shim::build(temp.path())?) } else { None };

        let mut cluster = Self {
            members: Vec::new(),
            peers: Vec::new(),
            clients: Vec::new(),
            shims: Vec::new(),
            disks: Vec::new(),
            may_end: Vec::new(),
            joins: Vec::new(),
            runtime: Some(runtime),
            temp,
        };
        for _ in 0..setup.members {
            cluster.add_member(setup, library.as_deref())?;
        }

        cluster.start_proxies(setup.seed)?;
        cluster.set_initial_cluster();
        Ok(cluster)
    }

    /// Configures the next member without starting it. `library` is the path of the compiled shim, if the setup uses
    /// it.
    fn add_member(&mut self, setup: &Setup, library: Option<&Path>) -> Result<()> {
        let name = member_name(self.len());
        let home = self.temp.path().join(&name);
        std::fs::create_dir(&home)?;

        let mut server = Server::at(setup.kind, &home, &[]);
        server.name = name;
        server.flags = setup.flags.clone();
        server.program = setup.program.clone();

        if let Some(library) = library {
            let shim = Shim::create(home.join("shim"))?;
            server.env.extend(shim.env(library));
            self.shims.push(shim);
        }
        if setup.small_disks {
            self.disks.push(server.on_small_disk(DISK_MIB));
        }

        self.members.push(server);
        self.may_end.push(AtomicBool::new(false));
        self.joins.push(AtomicBool::new(false));
        Ok(())
    }

    /// Puts a proxy in front of each member's two ports, and makes the member advertise the peer proxy as its peer URL.
    fn start_proxies(&mut self, seed: u64) -> Result<()> {
        let _in_runtime = self.runtime.as_ref().expect("the cluster is not being dropped").enter();
        let pids: Pids = self.members.iter().map(|member| member.process_id.clone()).collect();

        for (n, member) in self.members.iter_mut().enumerate() {
            let member_seed = seed ^ ((n as u64) << 32);

            let peer_address = SocketAddr::from(([127, 0, 0, 1], member.peer_port.number()));
            let peer_proxy = Proxy::start(peer_address, Diallers::Members(pids.clone()), member_seed)?;
            member.advertised_peer_url = Some(format!("http://{}", peer_proxy.endpoint()));
            self.peers.push(peer_proxy);

            let client_address = member.endpoint().parse().context("a server's address")?;
            self.clients.push(Proxy::start(client_address, Diallers::Anybody, !member_seed)?);
        }
        Ok(())
    }

    /// Gives every member the list of all members, with their present peer URLs.
    fn set_initial_cluster(&mut self) {
        let all = initial_cluster(&self.members);
        for member in &mut self.members {
            member.initial_cluster = Some(all.clone());
        }
    }

    /// The folder of all members.
    pub fn home(&self) -> PathBuf {
        self.temp.path().to_owned()
    }

    /// Number of members.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether it has no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Member `n`'s name.
    pub fn name(&self, n: usize) -> &str {
        &self.members[n].name
    }

    /// How clients reach the members, through proxies that faults can cut.
    pub fn addresses(&self) -> Vec<Address> {
        let with_proxies = self.members.iter().zip(&self.clients);
        with_proxies.map(|(member, proxy)| Address { name: member.name.clone(), endpoint: proxy.endpoint() }).collect()
    }

    /// `host:port` of all members, separated by commas, without proxies.
    pub fn endpoints(&self) -> String {
        self.members.iter().map(Server::endpoint).collect::<Vec<_>>().join(",")
    }

    /// Where member `n`'s data is, to be read and changed while it is stopped.
    pub fn data_dir(&self, n: usize) -> PathBuf {
        self.disks.get(n).map_or_else(|| self.members[n].data_dir(), SmallDisk::path)
    }

    /// The path of member `n`'s small disk, if it has one, from outside the disk's mount namespace.
    pub fn disk(&self, n: usize) -> Option<PathBuf> {
        self.disks.get(n).map(SmallDisk::path)
    }

    /// The handle that controls the shim in member `n`.
    ///
    /// # Errors
    ///
    /// Fails if the cluster was set up without the shim.
    pub fn shim(&self, n: usize) -> Result<&Shim> {
        self.shims.get(n).context("the cluster was started without the library of faults")
    }

    // Processes.

    /// Starts member `n` without waiting, if it does not run.
    pub fn spawn_only(&self, n: usize) -> Result<()> {
        if self.members[n].pid().is_some() {
            return Ok(());
        }

        if self.joins[n].load(Ordering::Relaxed) {
            self.members[n].spawn_with(&[("ETCD_INITIAL_CLUSTER_STATE", "existing")])?;
        } else {
            self.members[n].spawn_only()?;
        }

        self.may_end[n].store(false, Ordering::Relaxed);
        self.set_client_port_open(n, true);
        Ok(())
    }

    /// Starts member `n` and waits until it serves.
    pub fn spawn(&self, n: usize) -> Result<()> {
        self.spawn_only(n)?;
        self.members[n].wait_ready()
    }

    /// Sends SIGKILL, and waits until the process is gone. Returns whether the member was running.
    pub fn kill(&self, n: usize) -> Result<bool> {
        // Check for a crash first, or a crashed member would be mistaken for a killed one.
        self.ended(n);

        let killed = self.members[n].kill();
        self.set_client_port_open(n, false);
        killed
    }

    /// Sends SIGTERM, and waits until the process is gone.
    ///
    /// # Errors
    ///
    /// Fails if there was no process, or it did not stop in time and was killed.
    pub fn stop(&self, n: usize) -> Result<ExitStatus> {
        let status = self.members[n].stop();
        // Kill a member that has not stopped in time, and close its client port in either case.
        self.kill(n)?;
        status
    }

    /// Stops all members at once, including paused ones. Members that do not stop in time are killed.
    pub fn stop_all(&self) -> Result<()> {
        let running: Vec<usize> = (0..self.len()).filter(|n| self.is_running(*n)).collect();
        for &n in &running {
            let member = &self.members[n];
            // Ignore errors: the member may have ended since the check above.
            let _ = member.thaw().and_then(|()| member.signal(SIGTERM));
        }

        for &n in &running {
            if self.members[n].wait_exit(STOP_MAX).is_err() {
                self.violation(n, &format!("{LATE} did not stop after SIGTERM"));
            }
            self.kill(n)?;
        }
        Ok(())
    }

    /// Sends SIGSTOP: the process keeps its connections and does nothing. Returns whether there was a process.
    pub fn freeze(&self, n: usize) -> Result<bool> {
        let is_running = self.members[n].pid().is_some();
        if is_running {
            self.members[n].freeze()?;
        }
        Ok(is_running)
    }

    /// Sends SIGCONT, if there is a process.
    pub fn thaw(&self, n: usize) -> Result<()> {
        if self.members[n].pid().is_some() { self.members[n].thaw() } else { Ok(()) }
    }

    /// Sets whether member `n` may exit by itself without causing a violation. Its next start resets this to false.
    pub fn allow_end(&self, n: usize, may_end: bool) {
        self.may_end[n].store(may_end, Ordering::Relaxed);
    }

    /// Returns the exit status of member `n` if it has ended by itself since the last call. That is recorded as a
    /// violation, unless [`Cluster::allow_end`] has allowed it.
    pub fn ended(&self, n: usize) -> Option<ExitStatus> {
        let status = self.members[n].wait_exit(Duration::ZERO).ok()?;
        self.set_client_port_open(n, false);

        if !self.may_end[n].load(Ordering::Relaxed) {
            self.violation(n, &format!("ended by itself with {status}, and no fault asked for it"));
        }
        Some(status)
    }

    /// Whether member `n` has a process, which may be paused.
    pub fn is_running(&self, n: usize) -> bool {
        // Reap the process if it has ended, which clears its id.
        self.ended(n);
        self.members[n].pid().is_some()
    }

    /// Opens or closes member `n`'s proxy for clients. While the member has no process, clients must be refused, as by
    /// a machine whose server is down.
    fn set_client_port_open(&self, n: usize, is_open: bool) {
        if let Some(client) = self.clients.get(n) {
            client.set_open(is_open);
        }
    }

    // The network.

    /// Changes what happens to everything that `from` sends to `to`.
    pub fn link(&self, from: usize, to: usize, change: impl Fn(&mut Link)) {
        // Either member may have dialled the connection that carries the data.
        self.peers[to].change(from, |rule| change(&mut rule.to_server));
        self.peers[from].change(to, |rule| change(&mut rule.to_dialler));
    }

    /// Changes what happens between clients and member `n`, in both directions.
    pub fn client_link(&self, n: usize, change: impl Fn(&mut Link)) {
        self.clients[n].change(ANYBODY, |rule| rule.both(change));
    }

    /// Blocks everything that `from` sends to `to`. The other direction is not affected.
    pub fn cut(&self, from: usize, to: usize) {
        self.link(from, to, |link| link.is_cut = true);
    }

    /// Cuts member `n` off from all others, in both directions.
    pub fn isolate(&self, n: usize) {
        for other in (0..self.len()).filter(|other| *other != n) {
            self.cut(n, other);
            self.cut(other, n);
        }
    }

    /// Lets everything pass again, without delay.
    pub fn heal(&self) {
        for to in 0..self.len() {
            self.client_link(to, |link| *link = Link::default());
            for from in (0..self.len()).filter(|from| *from != to) {
                self.link(from, to, |link| *link = Link::default());
            }
        }
    }

    /// Closes all connections between two members; they may connect again.
    pub fn reset(&self, one: usize, other: usize) {
        self.peers[one].change(other, |rule| rule.resets += 1);
        self.peers[other].change(one, |rule| rule.resets += 1);
    }

    /// Closes all connections of clients to member `n`.
    pub fn reset_clients(&self, n: usize) {
        self.clients[n].change(ANYBODY, |rule| rule.resets += 1);
    }

    /// How many times the proxies have blocked, delayed or closed traffic so far.
    pub fn held_up(&self) -> u64 {
        self.clients.iter().chain(&self.peers).map(Proxy::held_up).sum()
    }

    // Logs.

    /// Each member's log of its last start.
    pub fn logs(&self) -> String {
        self.members.iter().map(|member| format!("=== {}\n{}\n", member.name, member.log())).collect()
    }

    /// Records a violation by member `n`, which [`Cluster::write_logs`] adds to its log.
    pub fn violation(&self, n: usize, text: &str) {
        let member = &self.members[n];
        let path = member.home.join(VIOLATIONS);

        // If the folder cannot be written to, the run fails anyway.
        if let Ok(mut file) = std::fs::File::options().create(true).append(true).open(path) {
            let _ = writeln!(file, "fatal: harness: {} {text}", member.name);
        }
    }

    /// Writes one file for each member into `folder`: the logs of all its starts, then its violations.
    pub fn write_logs(&self, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder)?;
        for member in &self.members {
            let mut out = std::fs::File::create(folder.join(format!("{}.log", member.name)))?;
            member.write_logs(&mut out)?;
            out.write_all(&std::fs::read(member.home.join(VIOLATIONS)).unwrap_or_default())?;
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.members.clear();
        if let Some(runtime) = self.runtime.take() {
            // A test's own runtime must not block on this one.
            runtime.shutdown_background();
        }
    }
}
