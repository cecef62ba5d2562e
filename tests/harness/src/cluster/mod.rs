//! A cluster of real processes on loopback: started, killed, paused, stopped, and cut off from each other and from clients.
//!
//! In reading order: [`Setup`] and [`Cluster`] here, `ask` (the leader, serving members, equality of data), [`proxy`]
//! and [`dialler`] (the network between members), [`shim`] (slow and failing fsyncs, wrong clocks).

mod ask;
pub mod dialler;
pub mod proxy;
mod replace;
pub mod shim;

pub use ask::Outcome;

use crate::port::Port;
use crate::process::{Kind, STOP_MAX, Server, initial_cluster};
use crate::small_disk::{DISK_MIB, SmallDisk};
use anyhow::{Context, Result};
use dialler::Pids;
use proxy::{Diallers, Link, Proxy};
use shim::Shim;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// For tests that an election would disturb: with the default timeout, a busy machine causes some.
pub const NO_ELECTIONS: [&str; 2] = ["--heartbeat-interval=300", "--election-timeout=3000"];

/// Begins the text of a violation that may only mean that the machine was too busy.
pub const LATE: &str = "(late)";

/// The file, beside a member's logs, with its violations.
const VIOLATIONS: &str = "violations";

/// What to start.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Which server.
    pub kind: Kind,
    /// Its program, if it is not that of [`Kind`].
    pub program: Option<PathBuf>,
    /// Number of members.
    pub members: usize,
    /// Flags of each member.
    pub flags: Vec<String>,
    /// Puts the library of faults in front of each member's C library.
    pub shim: bool,
    /// Gives each member's data directory a small disk of its own.
    pub small_disks: bool,
    /// Seed for the packets that a lossy link loses.
    pub seed: u64,
}

impl Setup {
    /// So many members of a server, with these flags and nothing else.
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

/// Member processes and the network around them. Dropped, all of it is gone, its folder included.
pub struct Cluster {
    /// The members, also those that do not run.
    pub members: Vec<Server>,
    /// In front of each member's peer port; empty for a cluster without proxies.
    peers: Vec<Proxy>,
    /// In front of each member's client port; empty for a cluster without proxies.
    clients: Vec<Proxy>,
    shims: Vec<Shim>,
    disks: Vec<SmallDisk>,
    /// For each member, whether a fault may end it now.
    may_end: Vec<AtomicBool>,
    /// For each member, whether it has been replaced: without data, it joins the cluster.
    joins: Vec<AtomicBool>,
    // The proxies run on it; `None` only while the cluster is dropped.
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

    /// Starts `count` members that talk to each other without proxies, for measurements, and waits until all serve. With
    /// `program`, another one than [`Kind`]'s.
    pub fn direct(kind: Kind, program: Option<&Path>, count: usize, flags: &[&str]) -> Result<Self> {
        let mut cluster = Self::prepare(&Setup::new(kind, count, flags))?;
        cluster.peers.clear();
        cluster.clients.clear();
        for member in &mut cluster.members {
            member.program = program.map(Path::to_owned);
            member.advertised_peer_url = None;
        }
        cluster.list_members();
        cluster.started()
    }

    /// Starts the members of a prepared cluster, and waits until all serve.
    pub fn started(self) -> Result<Self> {
        (0..self.len()).try_for_each(|n| self.spawn_only(n))?;
        self.members.iter().try_for_each(Server::wait_ready)?;
        Ok(self)
    }

    fn list_members(&mut self) {
        let all = initial_cluster(&self.members);
        self.members.iter_mut().for_each(|member| member.initial_cluster = Some(all.clone()));
    }

    /// Prepares the members and the network; no member runs yet.
    pub fn prepare(setup: &Setup) -> Result<Self> {
        let temp = tempfile::Builder::new().prefix("mechi-cluster-").tempdir()?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let library = setup.shim.then(|| shim::build(temp.path())).transpose()?;
        let (mut members, mut shims, mut disks) = (Vec::new(), Vec::new(), Vec::new());
        for n in 0..setup.members {
            let home = temp.path().join(member_name(n));
            std::fs::create_dir(&home)?;
            let mut server = Server::at(setup.kind, &home, &[]);
            (server.name, server.flags, server.program) = (member_name(n), setup.flags.clone(), setup.program.clone());
            if let Some(library) = &library {
                let shim = Shim::create(home.join("shim"))?;
                server.env.extend(shim.env(library));
                shims.push(shim);
            }
            disks.extend(setup.small_disks.then(|| server.on_small_disk(DISK_MIB)));
            members.push(server);
        }
        let pids: Pids = members.iter().map(|member| member.process_id.clone()).collect();
        let (mut peers, mut clients) = (Vec::new(), Vec::new());
        {
            let _inside = runtime.enter();
            let to = |port: &Port| SocketAddr::from(([127, 0, 0, 1], port.number()));
            for (member, n) in members.iter().zip(0_u64..) {
                let seed = setup.seed ^ n << 32;
                peers.push(Proxy::start(to(&member.peer_port), Diallers::Members(pids.clone()), seed)?);
                let client = member.endpoint().parse().context("a server's address")?;
                clients.push(Proxy::start(client, Diallers::Anybody, !seed)?);
            }
        }
        for (member, peer) in members.iter_mut().zip(&peers) {
            member.advertised_peer_url = Some(format!("http://{}", peer.endpoint()));
        }
        let [may_end, joins] = [(); 2].map(|()| members.iter().map(|_| AtomicBool::new(false)).collect());
        let mut cluster = Self { members, peers, clients, shims, disks, may_end, joins, runtime: Some(runtime), temp };
        cluster.list_members();
        Ok(cluster)
    }

    /// The folder of all members.
    pub fn home(&self) -> PathBuf {
        self.temp.path().to_owned()
    }

    /// Number of members.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Never: a cluster has a member.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Member `n`'s name.
    pub fn name(&self, n: usize) -> &str {
        &self.members[n].name
    }

    /// How clients reach the members, through proxies that faults can cut.
    pub fn addresses(&self) -> Vec<Address> {
        let address =
            |(member, client): (&Server, &Proxy)| Address { name: member.name.clone(), endpoint: client.endpoint() };
        self.members.iter().zip(&self.clients).map(address).collect()
    }

    /// `host:port` of all members, separated by commas, without proxies.
    pub fn endpoints(&self) -> String {
        self.members.iter().map(Server::endpoint).collect::<Vec<_>>().join(",")
    }

    /// Where member `n`'s data is, to be read and changed while it is stopped.
    pub fn data_dir(&self, n: usize) -> PathBuf {
        self.disks.get(n).map_or_else(|| self.members[n].data_dir(), SmallDisk::path)
    }

    /// Member `n`'s small disk, if it has one, as seen from outside.
    pub fn disk(&self, n: usize) -> Option<PathBuf> {
        self.disks.get(n).map(SmallDisk::path)
    }

    /// The library of faults in front of member `n`'s C library.
    ///
    /// - Errors: the cluster was set up without.
    pub fn shim(&self, n: usize) -> Result<&Shim> {
        self.shims.get(n).context("the cluster was started without the library of faults")
    }

    // Processes.

    /// Starts member `n` without waiting, if it does not run.
    pub fn spawn_only(&self, n: usize) -> Result<()> {
        if self.members[n].pid().is_none() {
            let joins = [("ETCD_INITIAL_CLUSTER_STATE", "existing")];
            self.members[n].spawn_with(if self.joins[n].load(Ordering::Relaxed) { &joins } else { &[] })?;
            self.may_end[n].store(false, Ordering::Relaxed);
            self.open(n, true);
        }
        Ok(())
    }

    /// Starts member `n` and waits until it serves.
    pub fn spawn(&self, n: usize) -> Result<()> {
        self.spawn_only(n)?;
        self.members[n].wait_ready()
    }

    /// kill -9, and waits until the process is gone; returns whether there was one.
    pub fn kill(&self, n: usize) -> Result<bool> {
        // A member that has crashed must not pass for a killed one.
        self.ended(n);
        let ran = self.members[n].kill();
        self.open(n, false);
        ran
    }

    /// SIGTERM, and waits until the process is gone.
    ///
    /// - Errors: there was no process, or it did not stop in time and was killed.
    pub fn stop(&self, n: usize) -> Result<ExitStatus> {
        let status = self.members[n].stop();
        self.kill(n)?;
        status
    }

    /// Stops all members at once, also paused ones; those that do not stop in time are killed.
    pub fn stop_all(&self) -> Result<()> {
        let running: Vec<usize> = (0..self.len()).filter(|n| self.is_running(*n)).collect();
        for n in &running {
            // One that has ended since then needs no signal.
            let _ = self.members[*n].thaw().and_then(|()| self.members[*n].signal(15));
        }
        for n in &running {
            if self.members[*n].wait_exit(STOP_MAX).is_err() {
                self.violation(*n, &format!("{LATE} did not stop after SIGTERM"));
            }
            self.kill(*n)?;
        }
        Ok(())
    }

    /// SIGSTOP: the process keeps its connections and does nothing. Returns whether there was a process.
    pub fn freeze(&self, n: usize) -> Result<bool> {
        let is_running = self.members[n].pid().is_some();
        if is_running {
            self.members[n].freeze()?;
        }
        Ok(is_running)
    }

    /// SIGCONT, if the process is there.
    pub fn thaw(&self, n: usize) -> Result<()> {
        if self.members[n].pid().is_some() { self.members[n].thaw() } else { Ok(()) }
    }

    /// Sets whether member `n` may end by itself until it is started again.
    pub fn allow_end(&self, n: usize, may_end: bool) {
        self.may_end[n].store(may_end, Ordering::Relaxed);
    }

    /// The exit status of member `n` if it has ended by itself since the last call. Unless [`Cluster::allow_end`] allows
    /// that, it is a violation.
    pub fn ended(&self, n: usize) -> Option<ExitStatus> {
        let status = self.members[n].wait_exit(Duration::ZERO).ok()?;
        self.open(n, false);
        if !self.may_end[n].load(Ordering::Relaxed) {
            self.violation(n, &format!("ended by itself with {status}, and no fault asked for it"));
        }
        Some(status)
    }

    /// Whether member `n` has a process, which may be paused.
    pub fn is_running(&self, n: usize) -> bool {
        self.ended(n);
        self.members[n].pid().is_some()
    }

    /// Clients of a member without a process are refused, as by a machine whose server is down.
    fn open(&self, n: usize, is_open: bool) {
        if let Some(client) = self.clients.get(n) {
            client.set_open(is_open);
        }
    }

    // The network.

    /// Changes what happens to everything that `from` sends to `to`.
    pub fn link(&self, from: usize, to: usize, change: impl Fn(&mut Link)) {
        self.peers[to].change(from, |rule| change(&mut rule.to_server));
        self.peers[from].change(to, |rule| change(&mut rule.to_dialler));
    }

    /// Changes what happens between clients and member `n`, in both directions.
    pub fn client_link(&self, n: usize, change: impl Fn(&mut Link)) {
        self.clients[n].change(0, |rule| rule.both(change));
    }

    /// Lets nothing pass that `from` sends to `to`; the other direction stays.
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
        self.clients[n].change(0, |rule| rule.resets += 1);
    }

    /// How often a rule of the network has held something up so far.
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
        let file = std::fs::File::options().create(true).append(true).open(member.home.join(VIOLATIONS));
        // If the folder cannot be written to, the run fails anyway.
        let _ = file.map(|mut file| writeln!(file, "fatal: harness: {} {text}", member.name));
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
