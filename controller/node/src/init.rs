//! The first process of the node's PID and mount namespaces: it starts containerd, the kubelet and kube-proxy, and
//! starts each again when it ends.
//!
//! When this process ends, the kernel ends all containers and removes all their mounts. It stops at the end of its
//! standard input, so nothing outlives a killed node.

use super::layout::{Layout, MOUNTS, STATE};
use super::limits::{GRACE_MAX, LAST_LINE_BYTES_MAX, LOG_BYTES_MAX, LOOK_EVERY, RESTART_PAUSE_MAX, RESTART_PAUSE_MIN};
use super::{credentials, images, programs, settings};
use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use std::fs::{self, File, OpenOptions};
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::sleep;

/// The kubelet sets these for the whole machine, and fails if it cannot. It gets plain files in their place.
const SHIELDED: [&str; 6] = [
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

/// Starts [`Init`]. `lock` stays open until the last process of the namespace has ended.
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
                program.tend().with_context(|| format!("run {}", program.name))?;
                // The kubelet must not start before the pause image exists.
                if program.runs_once && !program.is_done {
                    break;
                }
            }
            sleep(LOOK_EVERY).await;
        }
        // The kubelet would start the containers again.
        for id in programs.iter().filter(|program| program.name == "kubelet").filter_map(|program| program.id) {
            kill_process(id, Signal::KILL)?;
        }
        for id in containers()? {
            // It may have ended by itself.
            let _ = kill_process(id, Signal::TERM);
        }
        let end = Instant::now() + GRACE_MAX;
        while !containers()?.is_empty() && Instant::now() < end {
            reap(&mut [])?;
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    async fn mount(&self) -> Result<()> {
        let bind = async |source: &Path, point: &Path| {
            programs::succeed(programs::parse("mount --no-mtab --bind").arg(source).arg(point), "").await
        };
        for (point, source) in MOUNTS {
            bind(&self.folder.join(source), Path::new(point)).await?;
        }
        // Of the kernel's settings, only those of the network stay writable: the CNI plugins need them.
        for path in ["/proc/sys", "/proc/sys/net"].map(Path::new) {
            bind(path, path).await?;
        }
        programs::run("mount --no-mtab -o remount,bind,ro /proc/sys").await?;
        for name in SHIELDED {
            let (real, copy) = (Path::new("/proc/sys").join(name), Path::new(STATE).join(name.replace('/', ".")));
            fs::write(&copy, fs::read(&real).with_context(|| format!("read {}", real.display()))?)?;
            bind(&copy, &real).await?;
        }
        // Volumes can then propagate mounts between containers.
        programs::run("mount --no-mtab --make-rshared /").await.map(drop)
    }

    fn programs(&self) -> [Program; 4] {
        let configured = |name: &str, file: &str| {
            let mut command = Command::new(name);
            // Only containerd, which pulls images, gets the variables for proxies.
            if name != "containerd" {
                command.env_clear();
            }
            command.env("PATH", programs::search_path()).env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
            command.arg("--config").arg(self.folder.join(file));
            command
        };
        let mut kubelet = configured("kubelet", settings::KUBELET);
        kubelet.arg("--kubeconfig").arg(self.folder.join(credentials::KUBELET));
        kubelet.args([format!("--hostname-override={}", self.name), format!("--node-ip={}", self.address)]);
        let program = |name: &'static str, command| Program {
            name,
            command,
            log: self.folder.join(format!("logs/{name}.log")),
            runs_once: name == "ctr",
            is_done: false,
            id: None,
            start: Instant::now(),
            pause: RESTART_PAUSE_MIN,
        };
        [
            program("containerd", configured("containerd", settings::CONTAINERD)),
            program("ctr", images::import(&self.folder.join(images::ARCHIVE)).into_std()),
            program("kubelet", kubelet),
            program("kube-proxy", configured("kube-proxy", settings::PROXY)),
        ]
    }
}

struct Program {
    name: &'static str,
    command: Command,
    log: PathBuf,
    /// Whether it is done after its first success.
    runs_once: bool,
    is_done: bool,
    id: Option<Pid>,
    /// The last start while it runs, and otherwise the next one.
    start: Instant,
    pause: Duration,
}

impl Program {
    /// Starts it when that is due, and rotates its log.
    fn tend(&mut self) -> Result<()> {
        if self.log.metadata().is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
            // On a full disk the older lines are lost, and the program goes on.
            let _ = fs::copy(&self.log, self.log.with_extension("log.1"));
            File::create(&self.log)?;
        }
        if self.id.is_none() && !self.is_done && self.start <= Instant::now() {
            let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
            match self.command.stdout(log.try_clone()?).stderr(log).spawn() {
                Ok(child) => (self.id, self.start) = (Some(Pid::from_child(&child)), Instant::now()),
                Err(error) => self.start_later(&error.to_string()),
            }
        }
        Ok(())
    }

    fn start_later(&mut self, why: &str) {
        if self.start.elapsed() > RESTART_PAUSE_MAX {
            self.pause = RESTART_PAUSE_MIN;
        }
        tracing::warn!(log = %self.log.display(), why, "{} has ended, and starts again in {:?}", self.name, self.pause);
        (self.start, self.pause) = (Instant::now() + self.pause, (self.pause * 2).min(RESTART_PAUSE_MAX));
    }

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
            Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(()),
            ended => ended?.expect("the other case has returned"),
        };
        let Some(program) = programs.iter_mut().find(|program| program.id == Some(id)) else { continue };
        (program.id, program.is_done) = (None, program.runs_once && status.exit_status() == Some(0));
        match status.terminating_signal() {
            Some(signal) => program.start_later(&format!("signal {signal}")),
            None if program.is_done => {}
            None => program.start_later(&program.last_line().unwrap_or_else(|error| error.to_string())),
        }
    }
}

/// The first processes of the PID namespaces within this one.
fn containers() -> Result<Vec<Pid>> {
    let first = |entry: fs::DirEntry| {
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
        let [outer, "1"] = ids.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        Pid::from_raw(outer.parse().ok()?)
    };
    Ok(fs::read_dir("/proc")?.filter_map(|entry| first(entry.ok()?)).collect())
}
