//! The init process (PID 1) of the node's PID and mount namespaces. It starts containerd, the kubelet and kube-proxy,
//! and restarts them when they exit.
//!
//! When this process exits, the kernel kills all containers and removes their mounts. The process stops when its
//! standard input, a pipe from the main node process, is closed. So nothing outlives the node, even if the node is
//! killed.

use super::layout::{Layout, MOUNTS, RUNTIME_FOLDER};
use super::limits::{
    GRACE_PERIOD, LAST_LINE_BYTES_MAX, LOG_BYTES_MAX, POLL_INTERVAL, RESTART_PAUSE_MAX, RESTART_PAUSE_MIN,
};
use super::{credentials, images, programs, settings};
use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, wait};
use std::fs::{self, File, OpenOptions};
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::sleep;

/// Sysctls that the kubelet insists on setting, although they affect the whole machine. We mount a regular file over
/// each, so that the kubelet's write succeeds without effect.
const SHIELDED_SYSCTLS: [&str; 6] = [
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
];

/// The command prefix that creates the new namespaces. Mounts propagate from the machine into them, but not back.
pub(super) const UNSHARE: &str = "unshare --mount --pid --fork --kill-child --mount-proc --propagation=slave --";

#[derive(clap::Args, Debug)]
pub(crate) struct Init {
    folder: PathBuf,
    name: String,
    address: Ipv4Addr,
}

/// Starts [`Init`]. Passing `lock` as its standard output keeps that file open and locked until the namespace's last
/// process exits.
pub(super) fn spawn(layout: &Layout, lock: File) -> Result<Child> {
    let mut command = programs::parse(UNSHARE);
    command.arg(std::env::current_exe()?).args(["node", "init"]);
    command.arg(&layout.folder).arg(&layout.name).arg(layout.address.to_string());
    command.current_dir("/").stdin(Stdio::piped()).stdout(lock).spawn().context("run unshare")
}

impl Init {
    pub(super) async fn run(self, stop: watch::Receiver<bool>) -> Result<()> {
        ensure!(std::process::id() == 1, "only `mechi-control node` runs this command");
        self.mount().await?;

        let mut programs = self.programs();
        while !*stop.borrow() {
            reap(&mut programs)?;
            for program in &mut programs {
                program.supervise().with_context(|| format!("run {}", program.name))?;
                // Do not start the remaining programs until the image import is done: the kubelet needs the pause
                // image.
                if program.runs_once && program.state != State::Done {
                    break;
                }
            }
            sleep(POLL_INTERVAL).await;
        }

        stop_containers(&programs).await
    }

    async fn mount(&self) -> Result<()> {
        for mount in MOUNTS {
            bind(&self.folder.join(mount.source), Path::new(mount.point)).await?;
        }

        // Make all sysctls read-only except the network's, which the CNI plugins need to write.
        // Binding a folder to itself makes it a mount of its own, which can have its own flags.
        for path in ["/proc/sys", "/proc/sys/net"].map(Path::new) {
            bind(path, path).await?;
        }
        programs::run("mount --no-mtab -o remount,bind,ro /proc/sys").await?;

        for name in SHIELDED_SYSCTLS {
            let real = Path::new("/proc/sys").join(name);
            let copy = Path::new(RUNTIME_FOLDER).join(name.replace('/', "."));
            fs::write(&copy, fs::read(&real).with_context(|| format!("read {}", real.display()))?)?;
            bind(&copy, &real).await?;
        }

        // Make all mounts shared, so that volumes can propagate mounts between containers.
        programs::run("mount --no-mtab --make-rshared /").await?;
        Ok(())
    }

    /// The programs in the order of their start.
    fn programs(&self) -> [Program; 4] {
        let containerd = self.command("containerd", settings::CONTAINERD);
        let import = images::import(&self.folder.join(images::ARCHIVE)).into_std();
        let proxy = self.command("kube-proxy", settings::PROXY);

        let mut kubelet = self.command("kubelet", settings::KUBELET);
        kubelet.arg("--kubeconfig").arg(self.folder.join(credentials::KUBELET));
        kubelet.args([format!("--hostname-override={}", self.name), format!("--node-ip={}", self.address)]);

        [
            Program::new("containerd", containerd, &self.folder),
            Program { runs_once: true, ..Program::new("ctr", import, &self.folder) },
            Program::new("kubelet", kubelet, &self.folder),
            Program::new("kube-proxy", proxy, &self.folder),
        ]
    }

    /// The command of a program with its configuration file.
    fn command(&self, name: &str, config_file: &str) -> Command {
        let mut command = Command::new(name);
        // Only containerd inherits our environment, because it needs variables such as HTTPS_PROXY to pull images.
        if name != "containerd" {
            command.env_clear();
        }
        command.env("PATH", programs::search_path()).env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
        command.arg("--config").arg(self.folder.join(config_file));
        command
    }
}

async fn bind(source: &Path, point: &Path) -> Result<()> {
    programs::run_checked(programs::parse("mount --no-mtab --bind").arg(source).arg(point), programs::NO_INPUT).await?;
    Ok(())
}

/// Asks all containers to end, and gives them some time. The kernel kills the rest when this process ends.
async fn stop_containers(programs: &[Program]) -> Result<()> {
    // Kill the kubelet first, or it would restart the containers.
    for program in programs {
        if program.name == "kubelet"
            && let State::Running(id) = program.state
        {
            kill_process(id, Signal::KILL)?;
        }
    }

    for id in containers()? {
        // The container may have ended by itself.
        let _ = kill_process(id, Signal::TERM);
    }

    let deadline = Instant::now() + GRACE_PERIOD;
    while !containers()?.is_empty() && Instant::now() < deadline {
        // Pass no programs, so that none is scheduled for a restart.
        reap(&mut [])?;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// A supervised program.
struct Program {
    name: &'static str,
    command: Command,
    log: PathBuf,
    /// Whether it is done after its first success.
    runs_once: bool,
    state: State,
    /// If the program is running, when it was started. If it is waiting, when it is due to start.
    start: Instant,
    /// How long to wait before restarting the program after its next failure.
    pause: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Running(Pid),
    Done,
}

impl Program {
    fn new(name: &'static str, command: Command, folder: &Path) -> Self {
        Self {
            name,
            command,
            log: folder.join(format!("logs/{name}.log")),
            runs_once: false,
            state: State::Waiting,
            start: Instant::now(),
            pause: RESTART_PAUSE_MIN,
        }
    }

    /// Rotates the program's log, and starts the program when that is due.
    fn supervise(&mut self) -> Result<()> {
        // The program keeps its log open, so the log is copied and emptied, and not renamed.
        if self.log.metadata().is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
            // Ignore a failed copy, as on a full disk: losing old log lines is better than stopping the node.
            let _ = fs::copy(&self.log, self.log.with_extension("log.1"));
            File::create(&self.log)?;
        }

        if self.state == State::Waiting && self.start <= Instant::now() {
            let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
            match self.command.stdout(log.try_clone()?).stderr(log).spawn() {
                Ok(child) => {
                    self.state = State::Running(Pid::from_child(&child));
                    self.start = Instant::now();
                }
                Err(error) => self.start_later(&error.to_string()),
            }
        }
        Ok(())
    }

    /// Notes that the program's process has ended.
    fn ended(&mut self, status: WaitStatus) {
        if self.runs_once && status.exit_status() == Some(0) {
            self.state = State::Done;
            return;
        }

        let why = match status.terminating_signal() {
            Some(signal) => format!("signal {signal}"),
            None => self.last_line().unwrap_or_else(|error| error.to_string()),
        };
        self.start_later(&why);
    }

    /// Schedules the next start. The pause doubles while the program keeps ending soon after its start.
    fn start_later(&mut self, why: &str) {
        if self.start.elapsed() > RESTART_PAUSE_MAX {
            self.pause = RESTART_PAUSE_MIN;
        }
        tracing::warn!(log = %self.log.display(), why, "{} has ended, and starts again in {:?}", self.name, self.pause);

        self.state = State::Waiting;
        self.start = Instant::now() + self.pause;
        self.pause = (self.pause * 2).min(RESTART_PAUSE_MAX);
    }

    /// The last line of the program's log, which usually says why it has ended.
    fn last_line(&self) -> std::io::Result<String> {
        let log = File::open(&self.log)?;
        let size = log.metadata()?.len();
        let mut end = vec![0; size.min(LAST_LINE_BYTES_MAX) as usize];
        log.read_exact_at(&mut end, size.saturating_sub(LAST_LINE_BYTES_MAX))?;
        Ok(String::from_utf8_lossy(&end).lines().next_back().unwrap_or_default().to_owned())
    }
}

/// Collects all children that have ended: the programs, and orphans such as containerd's shims.
fn reap(programs: &mut [Program]) -> Result<()> {
    loop {
        let (id, status) = match wait(WaitOptions::NOHANG) {
            Ok(Some(ended)) => ended,
            Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        if let Some(program) = programs.iter_mut().find(|program| program.state == State::Running(id)) {
            program.ended(status);
        }
    }
}

/// The first process of each container.
fn containers() -> Result<Vec<Pid>> {
    Ok(fs::read_dir("/proc")?.filter_map(|entry| container_init_pid(&entry.ok()?.path())).collect())
}

/// Given a folder `/proc/PID`, returns the PID if the process is a container's first process, that is, PID 1 of a
/// direct child of our PID namespace.
fn container_init_pid(process: &Path) -> Option<Pid> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let ids: Vec<&str> = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?.split_whitespace().collect();
    let [outer_id, "1"] = ids[..] else { return None };
    Pid::from_raw(outer_id.parse().ok()?)
}
