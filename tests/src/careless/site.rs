//! A few machines on loopback, as their operator sees them: units with flags, data directories, and commands.

use super::Conditions;
use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use mechi_harness::certificates::Authority;
use mechi_harness::client::Client;
use mechi_harness::cluster::proxy::Proxy;
use mechi_harness::command::{self, Ran};
use mechi_harness::oracle;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, http_get};
use mechi_harness::rng::Rng;
use mechi_harness::small_disk::SmallDisk;
use mechi_harness::{files, wait};
use mechi_proto::etcdserverpb as pb;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// How long something that must happen may take on a busy machine.
pub const MUST_MAX: Duration = Duration::from_secs(40);

/// The time limit of one request.
const REQUEST_MAX: Duration = Duration::from_secs(1);

/// The flag of a member that joins.
pub const EXISTING: &str = "--initial-cluster-state=existing";

/// The flag that begins a new cluster at a start.
pub const FORCE: &str = "--force-new-cluster";

/// The beginning of the flag that names lost members.
pub(super) const ASSUME_LOST: &str = "--assume-lost=";

/// One machine. Its unit keeps its flags until the operator edits them.
pub struct Machine {
    /// Its ports, folder and process.
    pub server: Server,
    /// `--name`.
    pub name: String,
    /// `--initial-cluster`.
    pub cluster: String,
    /// Further flags.
    pub flags: Vec<String>,
    /// The program that the unit starts.
    pub program: PathBuf,
    pub(super) tls_flags: Vec<String>,
    /// `--wal-dir`.
    pub(super) wal_dir: Option<PathBuf>,
    /// The slow link to its peer port.
    pub(super) link: Option<Proxy>,
}

/// The machines. Dropped, their processes and files are gone.
pub struct Site {
    /// The machines, also those without a member.
    pub machines: Vec<Machine>,
    /// The build of `mechi` under test.
    pub program: PathBuf,
    /// The namespace with the machines' small disks.
    pub(super) disks: Option<SmallDisk>,
    /// Draws the limits of each start; without it, they are the defaults.
    pub(super) limits: Option<Rng>,
    /// Further variables of the operator's commands.
    pub(super) command_env: Vec<(String, String)>,
    /// Ports that machines have left; no other test may get them.
    left: Vec<Port>,
    pub(super) left_links: Vec<Proxy>,
    steps: Mutex<Vec<String>>,
    pub(super) runtime: Runtime,
    home: TempDir,
}

impl Site {
    /// Prepares `count` machines, with TLS between their members or without.
    pub fn new(count: usize, has_tls: bool, program: &Path) -> Result<Self> {
        let home = tempfile::Builder::new().prefix("mechi-site-").tempdir()?;
        if has_tls {
            let authority = Authority::new("members");
            authority.issue("member", &["127.0.0.1"]).write(home.path(), "peer");
            std::fs::write(home.path().join("ca.crt"), authority.pem())?;
        }
        let files = [("cert", "peer.crt"), ("key", "peer.key"), ("trusted-ca", "ca.crt")];
        let tls_flags = files.map(|(flag, file)| format!("--peer-{flag}-file={}", home.path().join(file).display()));
        let machine = |n| {
            let name = format!("m{n}");
            let mut server = Server::at(Kind::Mechi, &home.path().join(&name), &[]);
            server.has_peer_tls = has_tls;
            std::fs::create_dir(&server.home)?;
            let (cluster, flags, wal_dir, link) = Default::default();
            let tls_flags = if has_tls { tls_flags.to_vec() } else { Vec::new() };
            Ok(Machine { server, name, cluster, flags, program: program.to_owned(), tls_flags, wal_dir, link })
        };
        let machines = (0..count).map(machine).collect::<Result<_>>()?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (disks, limits, command_env, left, left_links, steps) = Default::default();
        let program = program.to_owned();
        Ok(Self { machines, program, disks, limits, command_env, left, left_links, steps, runtime, home })
    }

    /// Prepares `count` machines with TLS on all URLs. The operator makes their certificates.
    pub(super) fn secured(count: usize, conditions: Conditions, program: &Path) -> Result<Self> {
        let mut site = Self::new(count, false, program)?;
        for Machine { server, .. } in &mut site.machines {
            (server.has_peer_tls, server.tls_port) = (true, Some(Port::keep()));
        }
        site.equip(conditions).map(|()| site)
    }

    /// Prepares `count` machines, and founds a cluster of this build on the first `founders`.
    pub fn founded(count: usize, founders: usize, has_tls: bool) -> Result<Self> {
        let mut site = Self::new(count, has_tls, &oracle::mechi())?;
        site.found(&(0..founders).collect::<Vec<_>>())?;
        Ok(site)
    }

    /// Starts a new cluster on these machines, and waits until all serve.
    pub fn found(&mut self, founders: &[usize]) -> Result<()> {
        let cluster = self.initial_cluster(founders);
        for n in founders {
            self.machines[*n].cluster.clone_from(&cluster);
            self.start(*n)?;
        }
        founders.iter().try_for_each(|n| self.must_serve(*n))
    }

    /// A path for a file of the operator.
    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Machine `n`'s data directory.
    pub fn data_dir(&self, n: usize) -> PathBuf {
        self.machines[n].server.data_dir()
    }

    /// The directory of machine `n`'s WAL.
    pub(super) fn wal_dir(&self, n: usize) -> PathBuf {
        self.machines[n].wal_dir.clone().unwrap_or_else(|| self.data_dir(n).join("member/wal"))
    }

    /// The address at which machine `n` serves clients.
    pub(super) fn endpoint(&self, n: usize) -> String {
        self.machines[n].server.client_url().rsplit('/').next().unwrap_or_default().to_owned()
    }

    /// The folder with a user's certificate.
    pub(super) fn credentials(&self, user: &str) -> PathBuf {
        self.path("certs/clients").join(user)
    }

    /// Machine `n`'s peer URL.
    pub fn peer_url(&self, n: usize) -> String {
        self.machines[n].server.peer_url()
    }

    /// Gives machine `n` another peer URL.
    pub fn move_address(&mut self, n: usize) {
        self.left.push(std::mem::replace(&mut self.machines[n].server.peer_port, Port::keep()));
        if self.machines[n].link.is_some() {
            self.make_distant(n).expect("a kept port is free");
        }
        self.note(format!("machine {n} gets the address {}", self.peer_url(n)));
    }

    /// The value of `--initial-cluster` for these machines.
    pub fn initial_cluster(&self, machines: &[usize]) -> String {
        let entry = |n: &usize| format!("{}={}", self.machines[*n].name, self.peer_url(*n));
        machines.iter().map(entry).collect::<Vec<_>>().join(",")
    }

    /// The flags that say which member an import makes on machine `n`.
    pub fn identity_flags(&self, n: usize) -> Vec<String> {
        let (name, url) = (&self.machines[n].name, self.peer_url(n));
        [vec![format!("--name={name}"), format!("--initial-advertise-peer-urls={url}")], self.directory_flags(n)]
            .concat()
    }

    /// The flags that name machine `n`'s directories.
    pub(super) fn directory_flags(&self, n: usize) -> Vec<String> {
        let wal = self.machines[n].wal_dir.iter().map(|dir| format!("--wal-dir={}", dir.display()));
        wal.chain([format!("--data-dir={}", self.data_dir(n).display())]).collect()
    }

    /// All flags in machine `n`'s unit.
    pub fn unit_flags(&self, n: usize) -> Vec<String> {
        let Machine { server, cluster, flags: more, tls_flags, .. } = &self.machines[n];
        let mut flags = self.identity_flags(n);
        flags.extend(server.url_flags());
        flags.extend([
            format!("--initial-cluster={cluster}"),
            "--heartbeat-interval=50".into(),
            "--election-timeout=500".into(),
        ]);
        flags.extend(tls_flags.iter().chain(more).cloned());
        flags
    }

    /// The flag that names the machines that do not run as lost.
    pub(super) fn lost_flag(&self) -> String {
        let stopped = (0..self.machines.len()).filter(|n| !self.runs(*n));
        format!("{ASSUME_LOST}{}", Vec::from_iter(stopped.map(|n| self.machines[n].name.as_str())).join(","))
    }

    // Processes.

    /// Starts machine `n`'s unit unless it runs; does not wait.
    pub fn start(&mut self, n: usize) -> Result<()> {
        if self.runs(n) { Ok(()) } else { self.start_with(n, self.unit_flags(n)) }
    }

    /// Starts machine `n`'s program with other arguments than those of its unit.
    pub(super) fn start_with(&mut self, n: usize, flags: Vec<String>) -> Result<()> {
        let Machine { name, cluster, flags: more, .. } = &self.machines[n];
        self.note(format!("start machine {n} as {name} at {} with {cluster} {}", self.peer_url(n), more.join(" ")));
        self.vary_limits(n);
        let machine = &mut self.machines[n];
        (machine.server.command_line, machine.server.program) = (Some(flags), Some(machine.program.clone()));
        machine.server.spawn_only().map(|()| self.follow_process(n))
    }

    /// Lets machine `n`'s link refuse connections while no process runs there.
    fn follow_process(&self, n: usize) {
        let Machine { server, link, .. } = &self.machines[n];
        link.iter().for_each(|link| link.set_open(server.pid().is_some()));
    }

    /// Whether machine `n` has a process.
    pub fn runs(&self, n: usize) -> bool {
        let server = &self.machines[n].server;
        if let Ok(status) = server.wait_exit(Duration::ZERO) {
            self.note(format!(
                "machine {n} has ended with {status}: {}",
                server.log().lines().last().unwrap_or_default()
            ));
        }
        self.follow_process(n);
        server.pid().is_some()
    }

    /// Sends SIGTERM, and waits for the end.
    pub fn stop(&self, n: usize) -> Result<()> {
        self.note(format!("stop machine {n}"));
        // A member may have ended by itself, as after its removal.
        self.machines[n].server.stop().map(drop).or_else(|error| if self.runs(n) { Err(error) } else { Ok(()) })?;
        self.follow_process(n);
        Ok(())
    }

    /// Sends SIGKILL, and waits for the end.
    pub fn kill(&self, n: usize) -> Result<()> {
        self.note(format!("kill machine {n}"));
        self.machines[n].server.kill().map(|_| self.follow_process(n))
    }

    /// Waits at most `max` until machine `n` serves or has ended; returns whether it serves.
    pub fn serves_within(&self, n: usize, max: Duration) -> bool {
        !max.is_zero() && self.ask_within(n, max, async |mut client, _| client.get("ready").await).is_some()
    }

    /// Waits until machine `n` serves.
    pub fn must_serve(&self, n: usize) -> Result<()> {
        ensure!(self.serves_within(n, MUST_MAX), "machine {n} does not serve");
        Ok(())
    }

    /// Waits until machine `n`'s process has ended without having been found serving; returns its log.
    pub fn must_end(&self, n: usize) -> Result<String> {
        ensure!(wait::blocking_within(MUST_MAX, || !self.runs(n)).is_ok(), "machine {n} does not end");
        Ok(self.machines[n].server.log())
    }

    // Files.

    /// Whether machine `n` has a member's data.
    pub fn has_data(&self, n: usize) -> bool {
        self.seen(&self.data_dir(n)).join("member").exists()
    }

    /// Removes the data directory of a stopped machine.
    pub fn wipe(&self, n: usize) -> Result<()> {
        self.note(format!("wipe machine {n}"));
        let folders = [self.data_dir(n), self.wal_dir(n)].map(|folder| self.seen(&folder));
        Ok(folders.iter().filter(|folder| folder.exists()).try_for_each(std::fs::remove_dir_all)?)
    }

    /// Replaces the folder `to` with a copy of `from`.
    pub fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        self.note(format!("copy {} to {}", from.display(), to.display()));
        ensure!(self.seen(from).exists(), "{} does not exist", from.display());
        files::copy(&self.seen(from), &self.seen(to));
        Ok(())
    }

    /// Copies machine `from`'s data directory and its `--wal-dir` aside.
    pub(super) fn copy_aside(&self, from: usize) -> Result<()> {
        self.copy(&self.data_dir(from), &self.path("copy"))?;
        self.machines[from].wal_dir.iter().try_for_each(|wal| self.copy(wal, &self.path("copy-wal")))
    }

    /// Puts what was copied aside from machine `from` on machine `to`.
    pub(super) fn put_copy(&mut self, from: usize, to: usize) -> Result<()> {
        let own = self.machines[to].wal_dir.clone().unwrap_or_else(|| self.path(&format!("wal-of-{to}")));
        self.machines[to].wal_dir = self.machines[from].wal_dir.is_some().then_some(own);
        self.copy(&self.path("copy"), &self.data_dir(to))?;
        self.machines[to].wal_dir.iter().try_for_each(|wal| self.copy(&self.path("copy-wal"), wal))
    }

    // Commands.

    /// Runs `mechi` with a subcommand's `words` and `flags`.
    pub fn mechi(&self, words: &[&str], flags: &[String]) -> Ran {
        self.run(&self.program, &words.iter().map(ToString::to_string).chain(flags.to_vec()).collect::<Vec<_>>())
    }

    /// Runs `mechictl` against machine `via`.
    pub fn mechictl(&self, via: usize, words: &[&str]) -> Ran {
        let server = &self.machines[via].server;
        let mut own = vec![format!("--endpoints={}", server.client_url()), "--command-timeout=15s".into()];
        let files = [("cacert", "members-ca.crt"), ("cert", "client.crt"), ("key", "client.key")];
        let files = files.map(|(flag, file)| format!("--{flag}={}", self.credentials("root").join(file).display()));
        own.extend(files.into_iter().filter(|_| server.tls_port.is_some()));
        self.run(&oracle::mechictl(), &words.iter().map(ToString::to_string).chain(own).collect::<Vec<_>>())
    }

    /// Runs `mechictl snapshot restore` on machine `n`, for a cluster of `members`; without them it omits the flag.
    pub fn restore(&self, n: usize, backup: &Path, members: &[usize], token: &str) -> Ran {
        let mut words = vec!["snapshot".into(), "restore".into(), backup.display().to_string()];
        words.extend(self.identity_flags(n));
        words.push(format!("--initial-cluster-token={token}"));
        let alone = [n];
        // Its default names another member and URL.
        words.push(format!(
            "--initial-cluster={}",
            self.initial_cluster(if members.is_empty() { &alone } else { members })
        ));
        self.run(&oracle::mechictl(), &words)
    }

    /// Runs `member add` for machine `n`, and gives its unit the printed flags.
    pub fn add(&mut self, via: usize, n: usize) -> Ran {
        let (name, urls) = (self.machines[n].name.clone(), format!("--peer-urls={}", self.peer_url(n)));
        let added = self.mechictl(via, &["member", "add", &name, &urls]);
        self.take_printed_flags(n, &added.said);
        added
    }

    /// Gives machine `n`'s unit the flags that `member add` or `member replace` has printed, if it has.
    pub fn take_printed_flags(&mut self, n: usize, said: &str) {
        if let Some(cluster) = said.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")) {
            let machine = &mut self.machines[n];
            (machine.cluster, machine.flags) = (cluster.trim_matches('"').to_owned(), vec![EXISTING.into()]);
        }
    }

    /// Adds machine `n` with an empty data directory, and waits until it serves.
    pub fn grow(&mut self, via: usize, n: usize) -> Result<()> {
        self.kill(n)?;
        self.wipe(n)?;
        let added = self.add(via, n);
        ensure!(added.is_done, "member add fails: {}", added.said);
        self.start(n)?;
        self.must_serve(n)
    }

    fn run(&self, program: &Path, arguments: &[String]) -> Ran {
        let ran = self.output(program, arguments);
        self.note_run(&format!("{} {}", files::name(program), arguments.join(" ")), &ran);
        ran
    }

    /// Runs a program where it sees the machines' disks.
    pub(super) fn output(&self, program: &Path, arguments: &[String]) -> Ran {
        let enter = self.disks.iter().flat_map(SmallDisk::enter);
        command::output(Command::new("env").envs(self.command_env.clone()).args(enter).arg(program).args(arguments))
    }

    pub(super) fn note_run(&self, command: &str, ran: &Ran) {
        let outcome = if ran.is_done { "ok" } else { "FAILS" };
        self.note(format!("{command}\n    {outcome}: {}", ran.said.trim().replace('\n', "\n    ")));
    }

    // Requests.

    /// Sends a request to these machines at once; returns the successful responses.
    pub fn ask<T>(
        &self,
        machines: &[usize],
        request: impl AsyncFn(Client, usize) -> Result<T, tonic::Status>,
    ) -> Vec<(usize, T)> {
        let one = async |n: usize| {
            let client = match self.machines[n].server.tls_port {
                Some(_) => Client::connect_tls(&self.endpoint(n), &self.credentials("root")).await,
                None => Client::connect(&self.endpoint(n)).await,
            };
            Some((n, request(client.ok()?, n).await.ok()?))
        };
        let in_time = async |n: &usize| tokio::time::timeout(REQUEST_MAX, one(*n)).await.ok().flatten();
        self.runtime.block_on(join_all(machines.iter().map(in_time))).into_iter().flatten().collect()
    }

    /// Repeats a request to machine `n` until it succeeds.
    pub fn must<T>(&self, n: usize, request: impl AsyncFn(Client, usize) -> Result<T, tonic::Status>) -> Result<T> {
        self.ask_within(n, MUST_MAX, request).with_context(|| format!("machine {n} does not serve"))
    }

    /// Repeats a request for at most `max`, and only while machine `n` runs.
    fn ask_within<T>(
        &self,
        n: usize,
        max: Duration,
        request: impl AsyncFn(Client, usize) -> Result<T, tonic::Status>,
    ) -> Option<T> {
        let poll = || if self.runs(n) { self.ask(&[n], &request).pop().map(Some) } else { Some(None) };
        wait::blocking_within(max, poll).ok()?.map(|(_, response)| response)
    }

    /// The ids of the members that machine `via` lists, by their machines.
    pub fn members(&self, via: usize) -> Result<Vec<(usize, u64)>> {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = self.must(via, async |mut client, _| client.cluster.member_list(request).await)?.into_inner();
        let place = |member: &pb::Member| {
            let at = |n: &usize| member.peer_ur_ls.contains(&self.peer_url(*n));
            let named = |n: &usize| self.machines[*n].name == member.name;
            let found = (0..self.machines.len()).find(at).or_else(|| (0..self.machines.len()).find(named));
            Ok((found.with_context(|| format!("no machine has {member:?}"))?, member.id))
        };
        let mut members = listed.members.iter().map(place).collect::<Result<Vec<_>>>()?;
        members.sort_unstable();
        Ok(members)
    }

    /// The machine of the leader that machine `via` knows.
    pub fn leader(&self, via: usize) -> Result<usize> {
        let members = self.members(via)?;
        let status = self.must(via, async |mut client, _| client.status().await)?;
        Ok(members.iter().find(|(_, id)| *id == status.leader).map_or(via, |(n, _)| *n))
    }

    /// Gets `path` from the peer URL of machine `n`, which must not use TLS.
    pub fn peer_get(&self, n: usize, path: &str) -> Result<(u16, String)> {
        http_get(&format!("127.0.0.1:{}", self.machines[n].server.peer_port), path)
    }

    // The record.

    /// Adds a line to the record of the steps.
    pub fn note(&self, step: String) {
        self.steps.lock().expect("no panic while locked").push(step);
    }

    /// All steps so far, and the end of each machine's log.
    pub fn record(&self) -> String {
        let mut text = self.steps.lock().expect("no panic while locked").join("\n");
        for (n, machine) in self.machines.iter().enumerate() {
            text += &format!("\n=== machine {n}\n{}", machine.server.log_tail());
        }
        text
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.steps.lock().expect("no panic while locked").join("\n"));
        }
    }
}
