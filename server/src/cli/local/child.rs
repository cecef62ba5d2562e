//! Starts, probes and stops the process of one member of `mechi local`.

use super::address::Address;
use super::plan::Plan;
use crate::limits::LOCAL_ANSWER_BYTES_MAX;
use crate::run::notify::FOLLOWS_PARENT;
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use tokio::time::Instant;

/// How many lines of its log are shown for a member that has ended without logging an error.
const SHOWN_LOG_LINES: usize = 5;

/// A member of a local cluster.
pub struct Member {
    /// `m1` and so on.
    pub name: String,
    /// `127.0.0.1:PORT`, or the URL of a socket, for clients.
    pub endpoint: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Its log file, to which each start appends.
    pub log: PathBuf,
    /// The length of that file before its last start.
    log_bytes_at_start: u64,
    /// Consecutive starts after which the member never served.
    pub failures: u32,
    /// When it is to be started again; `None` while it runs.
    pub restart_at: Option<Instant>,
    /// Whether it has served since its last start.
    pub has_served: bool,
    /// Where it listens for the other members.
    pub peer: Address,
    client: Address,
    /// What the member does if it has no data: join the existing cluster (true), or bootstrap a new one (false).
    pub joins: bool,
    /// The flags that identify the member. `mechi import` takes the same ones.
    identity: Vec<String>,
    /// Its other flags.
    args: Vec<String>,
    process: Option<Child>,
}

impl Member {
    /// Configures member `n`, counted from 0, without starting it.
    pub fn new(plan: &Plan, n: usize, dir: &Path, has_sockets: bool, flags: &[String]) -> Self {
        let name = |n: usize| format!("m{}", n + 1);
        let address = |port, socket| if has_sockets { Address::Socket(socket) } else { Address::Port(port) };
        let peer = |n: usize| address(plan.members[n].peer, format!("{}.peer", name(n)));

        let data_dir = dir.join(name(n));
        let cluster: Vec<String> = (0..plan.members.len()).map(|n| format!("{}={}", name(n), peer(n))).collect();
        let identity = vec![
            format!("--name={}", name(n)),
            format!("--data-dir={}", data_dir.display()),
            format!("--initial-advertise-peer-urls={}", peer(n)),
            format!("--initial-cluster={}", cluster.join(",")),
            "--initial-cluster-token=mechi-local".to_owned(),
        ];

        let client = address(plan.members[n].client, format!("{}.sock", name(n)));
        let endpoint = match &client {
            Address::Port(port) => format!("127.0.0.1:{port}"),
            Address::Socket(socket) => format!("unix://{}", dir.join(socket).display()),
        };
        // A socket is advertised with its absolute path, unless that has a comma, which a list of URLs cannot hold.
        let advertised = if has_sockets && !endpoint.contains(',') { endpoint.clone() } else { client.to_string() };
        let mut args = vec![
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={advertised}"),
            format!("--listen-peer-urls={}", peer(n)),
        ];
        args.extend_from_slice(flags);

        Self {
            name: name(n),
            endpoint,
            data_dir,
            log: dir.join(format!("{}.log", name(n))),
            log_bytes_at_start: 0,
            failures: 0,
            restart_at: None,
            has_served: false,
            peer: peer(n),
            client,
            joins: false,
            identity,
            args,
            process: None,
        }
    }

    /// Whether its data is known to be missing.
    pub fn has_no_data(&self) -> bool {
        self.data_dir.join("member").try_exists().is_ok_and(|exists| !exists)
    }

    /// Makes its data directory from a snapshot.
    pub fn import(&self, snapshot: &Path) -> Result<()> {
        let mut command = Command::new(std::env::current_exe().context("find the own program")?);
        // The revision is bumped as by `mechictl snapshot restore`, because clients may have seen later revisions.
        command.args(["import", "--bump-revision=auto"]).args(&self.identity).arg("--").arg(snapshot);
        let output = command.stdin(Stdio::null()).output().context("run mechi import")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim_end());
        Ok(())
    }

    /// The error with which its last start has ended, or else the last lines of its log.
    pub fn last_error(&self) -> String {
        let tail = self.log_tail().unwrap_or_default();
        let tail = String::from_utf8_lossy(&tail);
        let lines: Vec<&str> = tail.lines().collect();

        // The error for a wrong flag is not logged, but printed above the usage.
        if let [error, "Usage:", ..] = lines[..] {
            return error.to_owned();
        }

        let last_line = lines.last().and_then(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        match last_line.as_ref().and_then(|line| line["error"].as_str()) {
            Some(error) => error.to_owned(),
            None => lines[lines.len().saturating_sub(SHOWN_LOG_LINES)..].join("\n"),
        }
    }

    /// The end of what its last start has logged.
    fn log_tail(&self) -> std::io::Result<Vec<u8>> {
        let mut log = File::open(&self.log)?;
        let start = log.metadata()?.len().saturating_sub(LOCAL_ANSWER_BYTES_MAX as u64);
        log.seek(SeekFrom::Start(start.max(self.log_bytes_at_start)))?;

        let mut tail = Vec::new();
        log.read_to_end(&mut tail)?;
        Ok(tail)
    }

    /// Starts the process.
    pub fn start(&mut self) -> Result<()> {
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(&self.log);
        let log = log.with_context(|| format!("open {}", self.log.display()))?;
        self.log_bytes_at_start = log.metadata().with_context(|| format!("measure {}", self.log.display()))?.len();

        let program = std::env::current_exe().context("find the own program")?;
        let mut command = Command::new(program);
        command.args(&self.identity);
        if self.joins {
            command.arg("--initial-cluster-state=existing");
        }
        command.args(&self.args);

        // Use a separate process group. Ctrl-C signals the whole foreground group, and would otherwise stop all members
        // at once instead of the leader last.
        command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);

        // `ETCD_*` variables are meant for a single member, and would give all members the same name or ports.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_")) {
            command.env_remove(name);
        }
        command.env(FOLLOWS_PARENT, std::process::id().to_string());

        self.process = Some(command.spawn().with_context(|| format!("start {}", self.name))?);
        self.restart_at = None;
        self.has_served = false;
        Ok(())
    }

    /// Polls the process. Returns its exit status in the first call after it has ended, and otherwise `None`.
    pub fn poll_exit(&mut self) -> Result<Option<ExitStatus>> {
        let Some(process) = &mut self.process else { return Ok(None) };
        let status = process.try_wait().with_context(|| format!("poll {}", self.name))?;
        if status.is_some() {
            self.process = None;
        }
        Ok(status)
    }

    /// Whether the process was still running at the last call of [`Member::poll_exit`].
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Sends a signal, if the process runs.
    pub fn signal(&self, signal: Signal) {
        let pid = self.process.as_ref().and_then(|process| i32::try_from(process.id()).ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            // The pid cannot have been reused: even if the process has ended, it has not been reaped yet.
            let _ = kill_process(pid, signal);
        }
    }

    /// Returns the member list as JSON, if the member's `/health` shows that it serves clients.
    pub async fn member_list_if_serving(&self) -> Option<String> {
        self.client.get("/health").await?;
        self.peer.get("/members").await
    }

    /// Whether it leads, by its own metrics.
    pub async fn leads(&self) -> bool {
        self.client.get("/metrics").await.is_some_and(|answer| answer.contains("\netcd_server_is_leader 1\n"))
    }
}

/// Called in a member's process. If `mechi local` has started it, arranges for a SIGTERM when that parent exits, even
/// by a crash.
pub fn follow_parent() {
    let Ok(parent) = std::env::var(FOLLOWS_PARENT) else { return };

    // A failure is tolerable: at worst, the member outlives its parent.
    let _ = crate::platform::terminate_with_parent();

    let current_parent = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get().to_string());
    if current_parent.as_deref() != Some(&parent) {
        // The parent exited before the signal was set up.
        std::process::exit(0);
    }
}
