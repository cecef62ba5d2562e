//! `mechi local`: a whole cluster on this machine, each member a process of this very program.

pub mod address;
pub mod arguments;
pub mod child;
pub mod plan;
mod data;

use crate::config::memory;
use crate::limits::{LOCAL_BACKOFF_MAX, LOCAL_BACKOFF_MIN, LOCAL_FAILURES_MAX, LOCAL_STOP_MAX};
use crate::storage::disk::RealDisk;
use anyhow::{Context, Result, bail};
use arguments::Arguments;
use child::Member;
use clap::Parser;
use mechi_core::disk::Disk;
use plan::Plan;
use rustix::process::Signal;
use std::ffi::OsString;
use std::fmt::Write;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{Signal as Listener, SignalKind, signal};
use tokio::time::{Instant, sleep};

/// Prints a line. The members are supervised and stopped in order even if its reader is gone.
macro_rules! say {
    ($($text:tt)*) => {
        _ = std::io::Write::write_all(&mut std::io::stdout(), (format!($($text)*) + "\n").as_bytes())
    };
}

/// Time between two polls of the processes.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// Runs a local cluster until a signal; `args` are those after `local`.
///
/// - Shape: `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    let arguments = Arguments::parse_from(args);
    // Use one thread: the kernel sends the parent-death signal when the thread that spawned the members exits.
    let ran = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")
        .and_then(|runtime| runtime.block_on(cluster(&arguments)));
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("mechi local: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn cluster(arguments: &Arguments) -> Result<()> {
    let folder = Folder::open(arguments)?;
    let plan = Plan::find_or_make(&folder.path, arguments)?;
    let flags = flags(arguments, plan.members.len());
    let mut members: Vec<_> =
        (0..plan.members.len()).map(|n| Member::new(&plan, n, &folder.path, arguments.sockets, &flags)).collect();
    if let Some(snapshot) = &arguments.restore {
        data::restore(&folder.path, &members, snapshot)?;
    }
    if arguments.sockets {
        folder.enter_alone()?;
    }
    let is_founded = data::is_founded(&folder.path, &members)?;
    members.iter_mut().for_each(|member| member.joins = is_founded);
    let mut cluster = Cluster {
        dir: folder.path.clone(),
        members,
        terminate: signal(SignalKind::terminate()).context("listen for SIGTERM")?,
        interrupt: signal(SignalKind::interrupt()).context("listen for SIGINT")?,
    };
    let ran = tokio::select! {
        ran = cluster.run() => ran,
        () = end_of_input(), if arguments.with_parent => Ok(()),
    };
    let stopped = cluster.stop().await;
    ran.and(stopped)
}

/// Waits until standard input ends, as it does when the parent exits.
async fn end_of_input() {
    let (ended, end) = tokio::sync::oneshot::channel::<()>();
    // The runtime would wait for a read of its own at the exit.
    std::thread::spawn(move || drop((std::io::copy(&mut std::io::stdin(), &mut std::io::sink()), ended)));
    let _ = end.await;
}

/// The members share the memory that one alone would take.
fn flags(arguments: &Arguments, members: usize) -> Vec<String> {
    let mut flags = arguments.flags.clone();
    if !flags.iter().any(|flag| flag.trim_start_matches('-').starts_with("memory-limit")) {
        flags.push(format!("--memory-limit={}", memory::default_limit_of(members)));
    }
    flags
}

/// The cluster's folder; a temporary one is removed on drop.
struct Folder {
    path: PathBuf,
    is_temporary: bool,
    // Keeps a second `mechi local` out.
    _lock: <RealDisk as Disk>::Lock,
}

impl Folder {
    fn open(arguments: &Arguments) -> Result<Self> {
        let is_temporary = arguments.dir.is_none();
        let path = match &arguments.dir {
            Some(dir) => std::path::absolute(dir).with_context(|| format!("find {}", dir.display()))?,
            None => std::env::temp_dir().join(format!("mechi-local-{}", std::process::id())),
        };
        if is_temporary || !path.exists() {
            // A temporary folder that exists already belongs to another user or program.
            let made = DirBuilder::new().mode(0o700).recursive(!is_temporary).create(&path);
            made.with_context(|| format!("create {}", path.display()))?;
        }
        let lock = match RealDisk::new(&path).lock("lock") {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                bail!("a local cluster runs in {} already", path.display())
            }
            lock => lock.with_context(|| format!("lock {}", path.display()))?,
        };
        Ok(Self { path, is_temporary, _lock: lock })
    }

    /// Shuts other users out, and makes it the working directory of this process and of the members.
    fn enter_alone(&self) -> Result<()> {
        let entered = fs::set_permissions(&self.path, PermissionsExt::from_mode(0o700))
            .and_then(|()| std::env::set_current_dir(&self.path));
        entered.with_context(|| format!("close {} to other users", self.path.display()))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if self.is_temporary
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            eprintln!("mechi local: {} is left behind: {error}", self.path.display());
        }
    }
}

struct Cluster {
    dir: PathBuf,
    members: Vec<Member>,
    terminate: Listener,
    interrupt: Listener,
}

impl Cluster {
    /// Starts all members, reports when they serve, and supervises them until a signal.
    async fn run(&mut self) -> Result<()> {
        for member in &mut self.members {
            member.start()?;
        }
        let mut is_told = false;
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return Ok(()),
                _ = self.interrupt.recv() => return Ok(()),
                () = sleep(LOOK_INTERVAL) => {}
            }
            for n in 0..self.members.len() {
                self.look_after(n)?;
                self.look_for_service(n).await?;
            }
            // The founding of a new cluster needs all members.
            let is_decided = |member: &Member| member.served || member.joins && member.failures > 0;
            if !is_told && self.members.iter().all(is_decided) && self.is_majority(|member| member.served) {
                is_told = true;
                data::mark_founded(&self.dir)?;
                self.members.iter_mut().for_each(|member| member.joins = true);
                say!("{}", table(&self.members).trim_end());
            }
        }
    }

    fn is_majority(&self, which: impl Fn(&Member) -> bool) -> bool {
        2 * self.members.iter().filter(|member| which(member)).count() > self.members.len()
    }

    /// Reports a member that exited, and restarts it with backoff. A majority goes on without one that keeps failing.
    ///
    /// - Errors: it ended too often without having served, and the cluster cannot do without it.
    fn look_after(&mut self, n: usize) -> Result<()> {
        let member = &mut self.members[n];
        if member.due.is_some_and(|due| Instant::now() >= due) {
            return member.start();
        }
        let Some(status) = member.ended()? else { return Ok(()) };
        let had_served = std::mem::take(&mut member.served);
        member.failures = if had_served { 1 } else { member.failures.saturating_add(1) };
        let wait = LOCAL_BACKOFF_MIN.saturating_mul(1 << (member.failures - 1).min(8)).min(LOCAL_BACKOFF_MAX);
        member.due = Some(Instant::now() + wait);
        let member @ Member { name, failures, .. } = &self.members[n];
        let can_go_on = member.joins && self.is_majority(|other| other.failures < LOCAL_FAILURES_MAX || other.served);
        if *failures >= LOCAL_FAILURES_MAX && !can_go_on {
            bail!("{name} ended ({status}) {failures} times without having served:\n{}", member.last_error());
        }
        say!("{name} ended ({status}) and is started again in {wait:.0?}; its log is {}", member.log.display());
        if member.joins && member.has_no_data() && self.members.len() > 1 {
            let others = self.members.iter().filter(|other| other.name != *name).map(|other| &*other.endpoint);
            let others = mechi_text::quote::shell_word(&others.collect::<Vec<_>>().join(","));
            say!("{name} has no data: put it back, or run `mechictl --endpoints={others} member replace {name}`");
        } else if status.code().is_some() && !had_served {
            say!("{name} says: {}", member.last_error());
        }
        Ok(())
    }

    /// Notes that a member has begun to serve.
    ///
    /// - Errors: it is of another cluster than one that serves already.
    async fn look_for_service(&mut self, n: usize) -> Result<()> {
        let member = &self.members[n];
        if member.served || !member.runs() {
            return Ok(());
        }
        let Some(known) = member.serves().await else { return Ok(()) };
        let is_unknown = |other: &&Member| other.served && !known.contains(&format!("\"{}\"", other.peer));
        if let Some(other) = self.members.iter().find(is_unknown) {
            bail!(
                "{} and {} are not members of one cluster: put their own data back, or name a new folder, with --restore \
                 for a backup",
                member.name,
                other.name
            );
        }
        if member.failures > 0 {
            say!("{} serves again", member.name);
        }
        self.members[n].served = true;
        Ok(())
    }

    /// Stops the followers, then the leader, so that no member has to elect a new one on the way.
    async fn stop(&mut self) -> Result<()> {
        let deadline = Instant::now() + LOCAL_STOP_MAX;
        let mut leads = Vec::new();
        for member in &self.members {
            leads.push(member.runs() && member.leads().await);
        }
        // The leader stops last, so that it has no member to hand over to.
        for turn in [false, true] {
            let chosen: Vec<usize> = (0..self.members.len()).filter(|n| leads[*n] == turn).collect();
            chosen.iter().for_each(|n| self.members[*n].signal(Signal::TERM));
            self.wait_for(&chosen, deadline).await?;
        }
        let left: Vec<usize> = (0..self.members.len()).filter(|n| self.members[*n].runs()).collect();
        for n in &left {
            say!("{} did not stop in time and is killed", self.members[*n].name);
            self.members[*n].signal(Signal::KILL);
        }
        self.wait_for(&left, Instant::now() + LOCAL_STOP_MAX).await?;
        say!("all members have stopped");
        Ok(())
    }

    /// Waits until these have ended, or the deadline, or a second signal.
    async fn wait_for(&mut self, chosen: &[usize], deadline: Instant) -> Result<()> {
        while Instant::now() < deadline {
            for n in chosen {
                self.members[*n].ended()?;
            }
            if chosen.iter().all(|n| !self.members[*n].runs()) {
                return Ok(());
            }
            tokio::select! {
                _ = self.terminate.recv() => return Ok(()),
                _ = self.interrupt.recv() => return Ok(()),
                () = sleep(LOOK_INTERVAL) => {}
            }
        }
        Ok(())
    }
}

fn table(members: &[Member]) -> String {
    let mut text = String::new();
    let mut line = |name: &str, endpoint: &str, data: &Path, log: &Path| {
        writeln!(text, "{name:<8}{endpoint:<23} {:<31} {}", data.display(), log.display())
            .expect("writing to a string does not fail");
    };
    line("member", "clients", Path::new("data"), Path::new("log"));
    for member in members {
        line(&member.name, &member.endpoint, &member.data_dir, &member.log);
    }
    let endpoints: Vec<&str> = members.iter().map(|member| member.endpoint.as_str()).collect();
    format!("{text}\nexport ETCDCTL_ENDPOINTS={}\n\nCtrl-C stops all members.\n", endpoints.join(","))
}
