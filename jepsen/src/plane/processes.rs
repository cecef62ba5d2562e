//! The processes of a control plane. Each has its own proxy to each member of the store, so that it can be cut off.

use super::PlaneOptions;
use crate::run_files::LOGS;
use anyhow::{Context, Result, ensure};
use mechi_harness::cluster::Cluster;
use mechi_harness::cluster::proxy::{Diallers, Proxy};
use mechi_harness::process::{STOP_MAX, Server};
use std::path::PathBuf;
use std::time::Duration;

const SIGTERM: i32 = 15;

#[derive(Default)]
pub(crate) struct Plane {
    processes: Vec<Process>,
}

impl Plane {
    /// Adds a process that does not run yet. Must be called within a tokio runtime, on which its proxies run.
    pub(crate) fn add(
        &mut self,
        program: PathBuf,
        name: &str,
        args: &[&str],
        cluster: &Cluster,
        options: &PlaneOptions,
    ) -> Result<&mut Process> {
        let process_number = self.processes.len() as u64 + 1;
        let mut proxies = Vec::new();
        for (member, member_number) in cluster.members.iter().zip(0_u64..) {
            let address = member.endpoint().parse().context("a member's address")?;
            let seed = options.seed ^ (process_number << 48) ^ (member_number << 40);
            proxies.push(Proxy::start(address, Diallers::Anybody, seed)?);
        }

        let endpoints: Vec<String> = proxies.iter().map(Proxy::endpoint).collect();
        let server = Server::control(program, &options.dir.join(LOGS), name, &endpoints, args)?;
        Ok(self.processes.push_mut(Process { server, proxies, has_failed_at_start: |_| false }))
    }

    pub(crate) fn processes(&self) -> &[Process] {
        &self.processes
    }

    /// The processes whose names begin with `stem`.
    pub(crate) fn named(&self, stem: &str) -> Vec<&Process> {
        self.processes.iter().filter(|process| process.name().starts_with(stem)).collect()
    }

    /// Finds a process by the identity that it uses in leader elections: either its name, or its host and process id.
    pub(crate) fn with_identity(&self, identity: &str) -> Option<&Process> {
        let has_pid =
            |process: &Process| process.server.pid().is_some_and(|pid| identity.ends_with(&format!("-{pid}")));
        self.processes.iter().find(|process| process.name() == identity || has_pid(process))
    }

    /// Heals all links, and resumes or starts all processes.
    pub(crate) fn heal(&self) -> Result<()> {
        for process in &self.processes {
            let all_members: Vec<usize> = (0..process.proxies.len()).collect();
            process.set_cut(&all_members, false);
            process.thaw()?;
            process.spawn()?;
        }
        Ok(())
    }

    /// Describes a process that has ended by itself since the last call.
    pub(crate) fn unexpected_exit(&self) -> Option<String> {
        self.processes.iter().find_map(Process::unexpected_exit)
    }

    /// Stops all processes.
    ///
    /// # Errors
    ///
    /// Fails if one does not stop in time, or stops with an error.
    pub(crate) fn stop(&self) -> Result<()> {
        let running: Vec<&Process> = self.processes.iter().filter(|process| process.is_running()).collect();
        for process in &running {
            process.server.signal(SIGTERM)?;
        }

        for process in running {
            let status = process.server.wait_exit(STOP_MAX).with_context(|| format!("stop {}", process.name()))?;
            ensure!(status.success(), "{} ended with {status} after SIGTERM", process.name());
        }
        Ok(())
    }
}

/// One process of the control plane.
pub(crate) struct Process {
    pub(crate) server: Server,
    /// One proxy in front of each member, in their order.
    proxies: Vec<Proxy>,
    /// Tells from the log of a process that has failed whether it was still starting.
    has_failed_at_start: fn(&str) -> bool,
}

impl Process {
    pub(crate) fn add_flag(&mut self, flag: String) {
        self.server.command_line.get_or_insert_default().push(flag);
    }

    /// Treats the process as a service under a supervisor. It gets no `--with-parent`, and is started again if it
    /// fails because it cannot reach the store at its start.
    pub(crate) fn supervise(&mut self, has_failed_at_start: fn(&str) -> bool) {
        self.server.command_line.get_or_insert_default().retain(|word| word != "--with-parent");
        self.has_failed_at_start = has_failed_at_start;
    }

    pub(crate) fn name(&self) -> &str {
        &self.server.name
    }

    fn is_running(&self) -> bool {
        self.server.pid().is_some()
    }

    /// Starts the process, unless it runs.
    pub(crate) fn spawn(&self) -> Result<()> {
        if self.is_running() { Ok(()) } else { self.server.spawn_only() }
    }

    /// Sends SIGKILL, and returns whether the process was running.
    pub(crate) fn kill(&self) -> Result<bool> {
        self.server.kill()
    }

    /// Sends SIGSTOP, and returns whether the process was running.
    pub(crate) fn freeze(&self) -> Result<bool> {
        if !self.is_running() {
            return Ok(false);
        }
        self.server.freeze()?;
        Ok(true)
    }

    /// Sends SIGCONT, if the process runs.
    pub(crate) fn thaw(&self) -> Result<()> {
        if self.is_running() { self.server.thaw() } else { Ok(()) }
    }

    /// Cuts or heals the links to some members.
    pub(crate) fn set_cut(&self, members: &[usize], is_cut: bool) {
        for &member in members {
            self.proxies[member].change(0, |rule| rule.both(|link| link.is_cut = is_cut));
        }
    }

    /// How many times the process's cut links have blocked traffic so far.
    pub(crate) fn held_up(&self) -> u64 {
        self.proxies.iter().map(Proxy::held_up).sum()
    }

    fn unexpected_exit(&self) -> Option<String> {
        let status = self.server.wait_exit(Duration::ZERO).ok()?;

        if status.code() == Some(1) && (self.has_failed_at_start)(&self.server.log()) {
            return self.server.spawn_only().err().map(|error| format!("{error:#}"));
        }
        Some(format!("{} ended by itself with {status}", self.name()))
    }

    /// The logs of all its starts.
    pub(crate) fn read_logs(&self) -> Result<Vec<u8>> {
        let mut logs = Vec::new();
        self.server.write_logs(&mut logs)?;
        Ok(logs)
    }
}
