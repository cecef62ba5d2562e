//! A real server process on loopback: Mechi or etcd, started on free ports, killed when dropped.
//!
//! A [`Server`] outlives its processes. It keeps its ports, flags and data directory over restarts, and each start
//! writes a log of its own.

use crate::oracle;
use crate::port::Port;
use crate::small_disk::SmallDisk;
use crate::wait::{self, SOON};
use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tempfile::TempDir;

/// How long a process may take to stop after SIGTERM.
pub const STOP_MAX: Duration = Duration::from_secs(60);

/// How long the answer to one HTTP request may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Lines of a log that a failure shows.
const TAIL_LINES: usize = 30;

// Linux's numbers of signals.
const SIGKILL: i32 = 9;
pub(crate) const SIGTERM: i32 = 15;
const SIGCONT: i32 = 18;
const SIGSTOP: i32 = 19;

/// Which server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    /// Mechi. By default, the executable of this build.
    Mechi,
    /// etcd. By default, version 3.5.1.
    Etcd,
}

/// A server process and its data directory. Several tasks may start, stop and look at it at once.
pub struct Server {
    /// Which server it is.
    pub kind: Kind,
    /// The process, from its start until it has been waited for.
    child: Mutex<Option<Child>>,
    /// The process id, 0 while there is no process.
    pub(crate) process_id: Arc<AtomicU32>,
    /// The folder that holds the data directory (`data`) and the logs (`log.N`).
    pub home: PathBuf,
    _temp: Option<TempDir>,
    /// Extra flags, kept over restarts.
    pub flags: Vec<String>,
    /// If set, the complete list of arguments. It replaces both the generated flags and `flags`.
    pub command_line: Option<Vec<String>>,
    /// Extra environment, kept over restarts.
    pub env: Vec<(String, String)>,
    /// The server's executable, or `None` for the default of its [`Kind`].
    pub program: Option<PathBuf>,
    /// A command prefix that launches the server (such as `nsenter …`); empty for none.
    pub wrapper: Vec<String>,
    /// `--name`.
    pub name: String,
    /// The advertised peer URL, if it is not the one that the server listens on.
    pub advertised_peer_url: Option<String>,
    /// The value of `--initial-cluster`, or `None` for a single-member cluster.
    pub initial_cluster: Option<String>,
    /// The port for clients.
    pub client_port: Port,
    /// The port for other members.
    pub peer_port: Port,
    /// A port on which clients are served with TLS. If it is set, `client_port` serves only health and metrics.
    pub tls_port: Option<Port>,
    /// Whether its peer URL has TLS.
    pub has_peer_tls: bool,
    /// The number of starts so far, which is also the number of the newest log.
    starts: AtomicU32,
}

impl Server {
    /// Starts a server with an empty data directory and waits until it serves.
    pub fn start(kind: Kind, flags: &[&str]) -> Result<Self> {
        let server = Self::temporary(kind, flags)?;
        server.spawn()?;
        Ok(server)
    }

    /// Configures a server in a temporary folder, without starting it. [`Server::spawn`] starts it.
    pub fn temporary(kind: Kind, flags: &[&str]) -> Result<Self> {
        let temp = tempfile::Builder::new().prefix("mechi-test-").tempdir()?;
        let mut server = Self::at(kind, temp.path(), flags);
        server._temp = Some(temp);
        Ok(server)
    }

    /// Configures a server whose data directory is `home/data`, without starting it. [`Server::spawn`] starts it.
    pub fn at(kind: Kind, home: &Path, flags: &[&str]) -> Self {
        Self {
            kind,
            child: Mutex::default(),
            process_id: Arc::default(),
            home: home.to_owned(),
            _temp: None,
            flags: flags.iter().map(|flag| flag.to_string()).collect(),
            command_line: None,
            env: Vec::new(),
            program: None,
            wrapper: Vec::new(),
            name: "m1".to_owned(),
            advertised_peer_url: None,
            initial_cluster: None,
            client_port: Port::keep(),
            peer_port: Port::keep(),
            tls_port: None,
            has_peer_tls: false,
            starts: AtomicU32::new(0),
        }
    }

    /// Configures a `mechi-control` process, without starting it. `program` is its executable, and its logs go to
    /// `home/NAME`.
    pub fn control(program: PathBuf, home: &Path, name: &str, endpoints: &[String], args: &[&str]) -> Result<Self> {
        let home = home.join(name);
        std::fs::create_dir_all(&home).with_context(|| format!("create {}", home.display()))?;

        let mut command_line: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        command_line.push(format!("--endpoints={}", endpoints.join(",")));
        // This flag makes the child stop when the test's process ends, even by a crash.
        command_line.push("--with-parent".to_owned());

        let mut server = Self::at(Kind::Mechi, &home, &[]);
        server.name = name.to_owned();
        server.program = Some(program);
        server.command_line = Some(command_line);
        Ok(server)
    }

    /// `127.0.0.1:PORT` of the client URL.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    /// The URL for clients.
    pub fn client_url(&self) -> String {
        match &self.tls_port {
            Some(port) => format!("https://127.0.0.1:{port}"),
            None => format!("http://{}", self.endpoint()),
        }
    }

    /// The advertised peer URL.
    pub fn peer_url(&self) -> String {
        self.advertised_peer_url.clone().unwrap_or_else(|| self.listen_peer_url())
    }

    fn listen_peer_url(&self) -> String {
        let scheme = if self.has_peer_tls { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.peer_port)
    }

    /// The flags that identify the member. A normal start, an import and a restore all accept them.
    pub fn identity_flags(&self) -> [String; 4] {
        [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir().display()),
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
            format!("--initial-cluster={}", self.initial_cluster.clone().unwrap_or_else(|| initial_cluster([self]))),
        ]
    }

    /// The flags of its listeners.
    pub fn url_flags(&self) -> Vec<String> {
        let mut flags = vec![
            format!("--listen-client-urls={}", self.client_url()),
            format!("--advertise-client-urls={}", self.client_url()),
            format!("--listen-peer-urls={}", self.listen_peer_url()),
        ];
        if self.tls_port.is_some() {
            flags.push(format!("--listen-metrics-urls=http://{}", self.endpoint()));
        }
        flags
    }

    /// Puts the data directory on a disk of `mib` MiB, which exists until the result is dropped.
    ///
    /// # Panics
    ///
    /// Panics if the data directory exists, or the disk cannot be mounted.
    pub fn on_small_disk(&mut self, mib: u64) -> SmallDisk {
        let disk = SmallDisk::mount(&self.home.join("disk"), mib);
        std::os::unix::fs::symlink(self.home.join("disk"), self.data_dir()).expect("there is no data directory yet");
        self.wrapper = disk.enter();
        disk
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.home.join("data")
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().expect("no panic while locked")
    }

    /// Reads a memory figure in MiB from `/proc/PID/status`. `line` names it, such as `VmRSS` or its peak `VmHWM`.
    pub fn memory_mib(&self, line: &str) -> u64 {
        let pid = self.pid().expect("the server runs");
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a process has a status");

        let value = status.lines().find_map(|found| found.strip_prefix(line)).expect("the line is there");
        let kib: u64 = value.trim_matches([':', ' ', '\t']).trim_end_matches(" kB").parse().expect("a number");
        kib >> 10
    }

    /// Bytes of disk that all files of the data directory take.
    pub fn disk_bytes(&self) -> u64 {
        disk_bytes(&self.data_dir())
    }

    /// Starts the process (again) and waits until it serves.
    pub fn spawn(&self) -> Result<()> {
        self.spawn_only()?;
        self.wait_ready()
    }

    /// Starts the process without waiting.
    ///
    /// # Errors
    ///
    /// Fails if the server is already running, or the program cannot be started.
    pub fn spawn_only(&self) -> Result<()> {
        self.spawn_with(&[])
    }

    /// Starts the process without waiting, with extra environment for this start alone.
    pub fn spawn_with(&self, env: &[(&str, &str)]) -> Result<()> {
        let mut running = self.child();
        ensure!(running.is_none(), "the server already runs");

        self.starts.fetch_add(1, Ordering::Relaxed);
        let log = File::create(self.log_path())?;
        let program = self.program_path();
        let child = self
            .command(&program)
            .envs(self.env.iter().cloned())
            .envs(env.iter().copied())
            // The pipe is closed when this process ends: a program with `--with-parent` then stops.
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {}", program.display()))?;

        self.process_id.store(child.id(), Ordering::Relaxed);
        *running = Some(child);
        Ok(())
    }

    fn program_path(&self) -> PathBuf {
        match (&self.program, self.kind) {
            (Some(program), _) => program.clone(),
            (None, Kind::Mechi) => oracle::mechi(),
            (None, Kind::Etcd) => oracle::etcd(),
        }
    }

    /// Builds the command line: the wrapper if there is one, the `program`, and its arguments.
    fn command(&self, program: &Path) -> Command {
        let mut command = match self.wrapper.split_first() {
            Some((wrapper, wrapper_args)) => {
                let mut command = Command::new(wrapper);
                command.args(wrapper_args).arg(program);
                command
            }
            None => Command::new(program),
        };

        match &self.command_line {
            Some(command_line) => command.args(command_line),
            None => command.args(self.arguments()),
        };
        command
    }

    /// The arguments of a member.
    pub fn arguments(&self) -> Vec<String> {
        [&self.identity_flags()[..], &self.url_flags(), &self.flags].concat()
    }

    /// Waits until `/health` answers 200.
    ///
    /// # Errors
    ///
    /// Fails if the process ends, or does not serve in time. The message contains its log.
    pub fn wait_ready(&self) -> Result<()> {
        let mut exit_status = None;
        let waited = wait::blocking_within(SOON, || {
            exit_status = self.exit_status();
            exit_status.is_some() || self.is_healthy()
        });

        if let Some(status) = exit_status {
            bail!("the server ended at start with {status}; its log:\n{}", self.log());
        }
        ensure!(waited.is_ok(), "the server does not serve; its log:\n{}", self.log());
        Ok(())
    }

    fn is_healthy(&self) -> bool {
        http_get(&self.endpoint(), "/health").is_ok_and(|(code, _)| code == 200)
    }

    /// The exit status of a process that has ended and was not waited for yet.
    fn exit_status(&self) -> Option<ExitStatus> {
        self.child().as_mut()?.try_wait().expect("the process is a child")
    }

    /// Waits for the process to end by itself; returns its exit status.
    ///
    /// # Errors
    ///
    /// Fails if there is no process, or it runs on after `max`.
    pub fn wait_exit(&self, max: Duration) -> Result<ExitStatus> {
        let waited = wait::blocking_within(max, || self.try_reap().transpose());
        waited.map_err(|_| anyhow!("the server did not end within {max:?}"))?
    }

    /// Forgets the process if it has ended, and returns its exit status.
    fn try_reap(&self) -> Result<Option<ExitStatus>> {
        let mut child = self.child();
        let Some(running) = child.as_mut() else { bail!("the server does not run") };

        let status = running.try_wait().expect("the process is a child");
        if status.is_some() {
            self.forget(&mut child);
        }
        Ok(status)
    }

    fn forget(&self, child: &mut Option<Child>) {
        self.process_id.store(0, Ordering::Relaxed);
        *child = None;
    }

    /// Sends a signal.
    ///
    /// # Errors
    ///
    /// Fails if there is no process, or it has ended by itself.
    pub fn signal(&self, signal: i32) -> Result<()> {
        // While the lock is held, no other thread reaps the process, so its id cannot be reused by another process.
        let mut child = self.child();
        let running = child.as_mut().context("the server does not run")?;
        if let Some(status) = running.try_wait()? {
            bail!("the server has ended by itself with {status}");
        }
        send_signal(running.id(), signal)
    }

    /// Sends SIGSTOP, and waits until every thread has stopped, so that no later request is handled.
    ///
    /// # Errors
    ///
    /// Fails if there is no process.
    pub fn freeze(&self) -> Result<()> {
        self.signal(SIGSTOP)?;

        let pid = self.process_id.load(Ordering::Relaxed);
        wait::blocking_within(RESPONSE_TIMEOUT, || have_all_threads_stopped(pid))
            .context("the process does not stop at SIGSTOP")
    }

    /// Sends SIGCONT.
    ///
    /// # Errors
    ///
    /// Fails if there is no process.
    pub fn thaw(&self) -> Result<()> {
        match self.signal(SIGCONT) {
            // A process that has ended is left for `wait_exit` to report.
            Err(_) if self.exit_status().is_some() => Ok(()),
            result => result,
        }
    }

    /// Sends SIGKILL, and waits until the process is gone. Returns true if the signal ended the process, and false if
    /// it had already ended.
    pub fn kill(&self) -> Result<bool> {
        let mut child = self.child();
        let Some(running) = child.as_mut() else { return Ok(false) };

        running.kill()?;
        let status = running.wait()?;
        self.forget(&mut child);
        Ok(status.signal() == Some(SIGKILL))
    }

    /// Sends SIGTERM, and waits until the process is gone.
    ///
    /// # Errors
    ///
    /// Fails if there is no process, it had ended by itself, or it does not stop in time.
    pub fn stop(&self) -> Result<ExitStatus> {
        self.signal(SIGTERM)?;
        self.wait_exit(STOP_MAX)
    }

    /// The process id, while it runs.
    pub fn pid(&self) -> Option<u32> {
        match self.process_id.load(Ordering::Relaxed) {
            0 => None,
            pid => Some(pid),
        }
    }

    fn log_path(&self) -> PathBuf {
        self.home.join(format!("log.{}", self.starts.load(Ordering::Relaxed)))
    }

    /// The log of the running (or last) process.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Waits until the log contains `text`, and returns the log. Waiting is necessary, since a member may serve before
    /// its logging thread has written the startup lines.
    ///
    /// # Panics
    ///
    /// Panics on a timeout, or if the process ends without logging the text.
    #[track_caller]
    pub fn log_with(&self, text: &str) -> String {
        let log = wait::blocking(text, || {
            let has_ended = self.pid().is_none() || self.exit_status().is_some();
            let log = self.log();
            if has_ended || log.contains(text) { Some(log) } else { None }
        });
        assert!(log.contains(text), "{} has ended without {text:?}", self.name);
        log
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }

    /// Asserts that the server has never logged `text`, in any of its runs. A running process may not have flushed its
    /// last lines yet.
    #[track_caller]
    pub fn never_logged(&self, text: &str) {
        let mut logs = Vec::new();
        self.write_logs(&mut logs).expect("each start has a log");
        let logs = String::from_utf8_lossy(&logs);
        assert_eq!(logs.lines().find(|line| line.contains(text)), None, "{} has logged {text:?}", self.name);
    }

    /// Writes the logs of all starts, one after the other.
    pub fn write_logs(&self, out: &mut impl Write) -> Result<()> {
        for start in 1..=self.starts.load(Ordering::Relaxed) {
            writeln!(out, "=== start {start}")?;
            out.write_all(&std::fs::read(self.home.join(format!("log.{start}")))?)?;
        }
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.kill();
        if std::thread::panicking() {
            eprintln!("=== the end of the log of {} at {}\n{}", self.name, self.endpoint(), self.log_tail());
        }
    }
}

/// The value of `--initial-cluster` for these members.
pub fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a Server>) -> String {
    let entries = members.into_iter().map(|member| format!("{}={}", member.name, member.peer_url()));
    entries.collect::<Vec<_>>().join(",")
}

/// Starts members that need each other for a quorum, and waits until all serve.
pub fn start_all(members: &[Server]) -> Result<()> {
    for member in members {
        member.spawn_only()?;
    }
    for member in members {
        member.wait_ready()?;
    }
    Ok(())
}

/// The disk space of all files below `folder`, as `du` counts it.
pub fn disk_bytes(folder: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(folder) else { return 0 };

    let mut bytes = 0;
    for entry in entries.flatten() {
        // A file that has gone meanwhile takes no space.
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { disk_bytes(&entry.path()) } else { metadata.blocks() * 512 };
    }
    bytes
}

/// Whether `/proc` shows every thread of a process as stopped.
fn have_all_threads_stopped(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return true };

    for thread in threads.flatten() {
        // The file of a thread that has just ended cannot be read.
        let Ok(stat) = std::fs::read_to_string(thread.path().join("stat")) else { continue };
        // The state follows the thread's name, which is in parentheses.
        if let Some((_, fields)) = stat.rsplit_once(") ")
            && !fields.starts_with(['T', 't'])
        {
            return false;
        }
    }
    true
}

/// Sends a signal to a process that the caller has started and not waited for yet.
pub fn send_signal(pid: u32, signal: i32) -> Result<()> {
    let pid = Pid::from_raw(pid.try_into()?).context("no such process")?;
    let signal = Signal::from_named_raw(signal).context("no such signal")?;
    Ok(kill_process(pid, signal)?)
}

/// One HTTP/1.1 GET; returns the status code and the body.
pub fn http_get(endpoint: &str, path: &str) -> Result<(u16, String)> {
    http(endpoint, &format!("GET {path} HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n"))
}

/// One raw HTTP/1.1 exchange; returns the status code and the body.
pub fn http(endpoint: &str, request: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(endpoint)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;

    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);

    let (head, body) = response.split_once("\r\n\r\n").context("no end of the headers")?;
    let code = head.split(' ').nth(1).context("no status code")?.parse()?;
    let is_chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
    Ok((code, if is_chunked { join_chunks(body) } else { body.to_owned() }))
}

/// Decodes a chunked body. Each chunk is its length in hexadecimal and its data, each followed by CRLF.
fn join_chunks(mut body: &str) -> String {
    let mut joined = String::new();
    while let Some((length, rest)) = body.split_once("\r\n") {
        let length = usize::from_str_radix(length.trim(), 16).unwrap_or(0);
        if length == 0 {
            break;
        }

        joined.push_str(rest.get(..length).unwrap_or(rest));
        body = rest.get(length + 2..).unwrap_or_default();
    }
    joined
}
