//! The first process of the node's PID and mount namespaces: it starts containerd, the kubelet and kube-proxy, and
//! starts each again when it ends.
//!
//! When this process ends, the kernel ends all containers and removes all their mounts. It stops at the end of its
//! standard input, so nothing outlives a killed node.

use super::layout::{Layout, MOUNTS, STATE};
use super::limits::{
    GRACE_MAX, LAST_LINE_BYTES_MAX, LOG_BYTES_MAX, POLL_INTERVAL, RESTART_PAUSE_MAX, RESTART_PAUSE_MIN,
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

/// The kubelet sets these sysctls for the whole machine, and fails if it cannot. It gets plain files in their place.
const SHIELDED_SYSCTLS: [&str; 6] = [
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
];

/// Runs a command in new namespaces. They see the machine's later mounts, and the machine sees none of theirs.
pub(super) const UNSHARE: &str = "unshare --mount --pid --fork --kill-child --mount-proc --propagation=slave --";

#[derive(clap::Args, Debug)]
pub(crate) struct Init {
    folder: PathBuf,
    name: String,
    address: Ipv4Addr,
}

/// Starts [`Init`]. It gets `lock` as its standard output, so the lock is held until the namespace's last process ends.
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
                // The programs after the import of images wait for it: the kubelet needs the pause image.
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

        // Of the kernel's settings, only those of the network stay writable: the CNI plugins need them.
        for path in ["/proc/sys", "/proc/sys/net"].map(Path::new) {
            bind(path, path).await?;
        }
        programs::run("mount --no-mtab -o remount,bind,ro /proc/sys").await?;

        for name in SHIELDED_SYSCTLS {
            let real = Path::new("/proc/sys").join(name);
            let copy = Path::new(STATE).join(name.replace('/', "."));
            fs::write(&copy, fs::read(&real).with_context(|| format!("read {}", real.display()))?)?;
            bind(&copy, &real).await?;
        }

        // Volumes can then propagate mounts between containers.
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
        // Only containerd, which pulls images, gets the variables for proxies.
        if name != "containerd" {
            command.env_clear();
        }
        command.env("PATH", programs::search_path()).env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
        command.arg("--config").arg(self.folder.join(config_file));
        command
    }
}

async fn bind(source: &Path, point: &Path) -> Result<()> {
    programs::succeed(programs::parse("mount --no-mtab --bind").arg(source).arg(point), "").await?;
    Ok(())
}

/// Asks all containers to end, and gives them some time. The kernel kills the rest when this process ends.
async fn stop_containers(programs: &[Program]) -> Result<()> {
    // The kubelet would start the containers again.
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

    let deadline = Instant::now() + GRACE_MAX;
    while !containers()?.is_empty() && Instant::now() < deadline {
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
    /// The last start while it runs, and the next one while it waits.
    start: Instant,
    /// The wait after its next failure.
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
            // On a full disk the older lines are lost, and the program goes on.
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
    Ok(fs::read_dir("/proc")?.filter_map(|entry| container_id(&entry.ok()?.path())).collect())
}

/// The id of the process in this folder of `/proc`, if it has the id 1 in a PID namespace directly within this one.
fn container_id(process: &Path) -> Option<Pid> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let ids: Vec<&str> = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?.split_whitespace().collect();
    let [outer_id, "1"] = ids[..] else { return None };
    Pid::from_raw(outer_id.parse().ok()?)
}
