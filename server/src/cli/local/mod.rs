//! `mechi local`: a whole cluster on this machine, each member a process of this very program.
//!
//! This process supervises the members. It polls them, restarts one that has ended, and prints the endpoints once the
//! cluster serves. Ctrl-C reaches only the supervisor, which stops the followers first and the leader last.

pub mod address;
pub mod arguments;
pub mod child;
pub mod plan;
mod data;

use super::output::{self, print_line};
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
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{Signal as Listener, SignalKind, signal};
use tokio::time::{Instant, sleep};

/// Time between two polls of the processes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs a local cluster until a signal; `args` are those after `local`.
///
/// `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    let arguments = Arguments::parse_from(args);

    // Use one thread: the kernel sends the parent-death signal when the thread that spawned the members exits.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime");
    output::exit_code("local", runtime.and_then(|runtime| runtime.block_on(run_cluster(&arguments))))
}

async fn run_cluster(arguments: &Arguments) -> Result<()> {
    let folder = Folder::open(arguments)?;
    let mut cluster = Cluster {
        dir: folder.path.clone(),
        members: prepare_members(arguments, &folder)?,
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

/// Configures the members without starting them, and prepares the folder.
fn prepare_members(arguments: &Arguments, folder: &Folder) -> Result<Vec<Member>> {
    let plan = Plan::find_or_make(&folder.path, arguments)?;
    let flags = member_flags(arguments, plan.members.len());
    let mut members: Vec<_> =
        (0..plan.members.len()).map(|n| Member::new(&plan, n, &folder.path, arguments.sockets, &flags)).collect();

    if let Some(snapshot) = &arguments.restore {
        data::restore(&folder.path, &members, snapshot)?;
    }
    if arguments.sockets {
        folder.make_private_and_enter()?;
    }

    let is_founded = data::is_founded(&folder.path, &members)?;
    for member in &mut members {
        member.joins = is_founded;
    }
    Ok(members)
}

/// Waits until standard input ends, as it does when the parent exits.
async fn end_of_input() {
    // Read on a plain thread. With tokio's stdin, the runtime could not shut down until the blocking read returned.
    let (tx, rx) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        drop(tx);
    });
    let _ = rx.await;
}

/// The flags for every member. Unless `--memory-limit` is given, the machine's memory is divided among the members.
fn member_flags(arguments: &Arguments, members: usize) -> Vec<String> {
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
    /// Keeps a second `mechi local` out.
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
            // A temporary folder must be new, since an existing one would belong to another user or program. A
            // non-recursive create fails if the folder exists.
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

    /// Shuts other users out, and makes the folder the working directory of this process and of the members.
    fn make_private_and_enter(&self) -> Result<()> {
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

/// The supervisor of the members' processes.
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

        let mut is_announced = false;
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return Ok(()),
                _ = self.interrupt.recv() => return Ok(()),
                () = sleep(POLL_INTERVAL) => {}
            }

            for n in 0..self.members.len() {
                self.supervise(n)?;
                self.poll_service(n).await?;
            }

            if !is_announced && self.is_ready() {
                is_announced = true;
                data::mark_founded(&self.dir)?;
                for member in &mut self.members {
                    member.joins = true;
                }
                print_line(table(&self.members).trim_end());
            }
        }
    }

    /// Whether a majority serves, and no member is still starting. A new cluster waits for all members. An existing
    /// cluster does not wait for members that have failed.
    fn is_ready(&self) -> bool {
        let needs_no_wait = |member: &Member| member.has_served || (member.joins && member.failures > 0);
        self.members.iter().all(needs_no_wait) && self.is_majority(|member| member.has_served)
    }

    fn is_majority(&self, counts: impl Fn(&Member) -> bool) -> bool {
        2 * self.members.iter().filter(|member| counts(member)).count() > self.members.len()
    }

    /// Reports member `n` if it has exited, and restarts it with backoff. Repeated failures are tolerated as long as
    /// the cluster is founded and a majority works.
    ///
    /// # Errors
    ///
    /// The member has ended too often without having served, and the cluster cannot do without it.
    fn supervise(&mut self, n: usize) -> Result<()> {
        let member = &mut self.members[n];
        if member.restart_at.is_some_and(|restart_at| Instant::now() >= restart_at) {
            return member.start();
        }
        let Some(status) = member.poll_exit()? else { return Ok(()) };

        let had_served = std::mem::take(&mut member.has_served);
        member.failures = if had_served { 1 } else { member.failures.saturating_add(1) };
        let delay = backoff(member.failures);
        member.restart_at = Some(Instant::now() + delay);

        let member = &self.members[n];
        let Member { name, failures, .. } = member;
        let has_working_majority = self.is_majority(|other| other.failures < LOCAL_FAILURES_MAX || other.has_served);
        let is_dispensable = member.joins && has_working_majority;
        if *failures >= LOCAL_FAILURES_MAX && !is_dispensable {
            bail!("{name} ended ({status}) {failures} times without having served:\n{}", member.last_error());
        }

        let log = member.log.display();
        print_line(format!("{name} ended ({status}) and is started again in {delay:.0?}; its log is {log}"));

        let has_lost_data = member.joins && member.has_no_data();
        if has_lost_data && self.members.len() > 1 {
            let others = self.members.iter().filter(|other| other.name != *name).map(|other| other.endpoint.as_str());
            let others = mechi_text::quote::shell_word(&others.collect::<Vec<_>>().join(","));
            print_line(format!(
                "{name} has no data: put it back, or run `mechictl --endpoints={others} member replace {name}`"
            ));
        } else if status.code().is_some() && !had_served {
            print_line(format!("{name} says: {}", member.last_error()));
        }
        Ok(())
    }

    /// Checks whether member `n` has begun to serve, and records it if so.
    ///
    /// # Errors
    ///
    /// The member belongs to a different cluster than the members that are already serving.
    async fn poll_service(&mut self, n: usize) -> Result<()> {
        let member = &self.members[n];
        if member.has_served || !member.is_running() {
            return Ok(());
        }
        let Some(member_list) = member.member_list_if_serving().await else { return Ok(()) };

        let is_unlisted = |other: &&Member| other.has_served && !member_list.contains(&format!("\"{}\"", other.peer));
        if let Some(other) = self.members.iter().find(is_unlisted) {
            bail!(
                "{} and {} are not members of one cluster: put their own data back, or name a new folder, with \
                 --restore for a backup",
                member.name,
                other.name
            );
        }

        if member.failures > 0 {
            print_line(format!("{} serves again", member.name));
        }
        self.members[n].has_served = true;
        Ok(())
    }

    /// Stops the followers, then the leader, so that there is neither an election nor a handover on the way.
    async fn stop(&mut self) -> Result<()> {
        let deadline = Instant::now() + LOCAL_STOP_MAX;
        let mut followers = Vec::new();
        let mut leaders = Vec::new();
        for (n, member) in self.members.iter().enumerate() {
            if member.is_running() && member.leads().await {
                leaders.push(n);
            } else {
                followers.push(n);
            }
        }

        for group in [followers, leaders] {
            for n in &group {
                self.members[*n].signal(Signal::TERM);
            }
            self.wait_for(&group, deadline).await?;
        }

        let still_running: Vec<usize> = (0..self.members.len()).filter(|n| self.members[*n].is_running()).collect();
        for n in &still_running {
            print_line(format!("{} did not stop in time and is killed", self.members[*n].name));
            self.members[*n].signal(Signal::KILL);
        }
        self.wait_for(&still_running, Instant::now() + LOCAL_STOP_MAX).await?;

        print_line("all members have stopped");
        Ok(())
    }

    /// Waits until the `chosen` members have ended, until the deadline, or until a second signal.
    async fn wait_for(&mut self, chosen: &[usize], deadline: Instant) -> Result<()> {
        while Instant::now() < deadline {
            for n in chosen {
                self.members[*n].poll_exit()?;
            }
            if chosen.iter().all(|n| !self.members[*n].is_running()) {
                return Ok(());
            }
            tokio::select! {
                _ = self.terminate.recv() => return Ok(()),
                _ = self.interrupt.recv() => return Ok(()),
                () = sleep(POLL_INTERVAL) => {}
            }
        }
        Ok(())
    }
}

/// The delay before the next start. It doubles with each failure.
fn backoff(failures: u32) -> Duration {
    let doublings = (failures - 1).min(8);
    LOCAL_BACKOFF_MIN.saturating_mul(1 << doublings).min(LOCAL_BACKOFF_MAX)
}

/// What is printed once the cluster serves.
fn table(members: &[Member]) -> String {
    let mut rows = vec![["member", "clients", "data", "log"].map(str::to_owned)];
    for Member { name, endpoint, data_dir, log, .. } in members {
        rows.push([name.clone(), endpoint.clone(), data_dir.display().to_string(), log.display().to_string()]);
    }
    let text = mechi_text::table::text(rows);

    let endpoints: Vec<&str> = members.iter().map(|member| member.endpoint.as_str()).collect();
    format!("{text}\nexport ETCDCTL_ENDPOINTS={}\n\nCtrl-C stops all members.\n", endpoints.join(","))
}
