//! Starts and ends the processes of a run.

use crate::limits::{RUN_POLL, STOP_MAX};
use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Instant;
use tokio::process::{Child, Command};
use tokio::time::sleep;

/// The variable with the scratch folder of a run. All its processes inherit it.
pub(super) const FOLDER_VARIABLE: &str = "MECHI_TEST_DIR";

/// A process. Dropping it kills it, with its group if it has one.
pub(super) struct Process {
    child: Child,
    pid: Pid,
    has_group: bool,
}

impl Process {
    /// Starts a process. With a group of its own, its children end with it, but it cannot read a terminal.
    pub(super) fn spawn(command: &mut Command, has_group: bool) -> Result<Self> {
        if has_group {
            command.process_group(0);
        }
        let child = command.kill_on_drop(true).spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).context("it has no process id")?;
        Ok(Self { child, pid, has_group })
    }

    pub(super) fn send(&self, signal: Signal) {
        // It fails if the processes have ended already.
        let _ = if self.has_group { kill_process_group(self.pid, signal) } else { kill_process(self.pid, signal) };
    }

    /// Returns its exit code as a shell would.
    pub(super) async fn wait(&mut self) -> Result<u8> {
        let status = self.child.wait().await?;
        Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8)
    }

    /// Waits for the process to exit. Sends SIGTERM when `stop` completes, and SIGKILL after a further `graces` grace
    /// periods of [`STOP_MAX`].
    pub(super) async fn wait_or_end(&mut self, stop: impl Future<Output = ()>, graces: u32) -> Result<u8> {
        tokio::select! {
            code = self.wait() => return code,
            () = stop => self.send(Signal::TERM),
        }

        if let Ok(code) = tokio::time::timeout(STOP_MAX * graces, self.wait()).await {
            return code;
        }
        self.send(Signal::KILL);
        self.wait().await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.has_group {
            self.send(Signal::KILL);
        }
    }
}

pub(super) fn shell(script: &OsStr) -> Command {
    let mut command = Command::new("sh");
    command.arg("-c").arg(script);
    command
}

/// Stops the strays of a run: processes that left their process group, as envtest's servers do. This needs Linux's
/// `/proc`.
pub(super) async fn end_strays(folder: &Path) {
    let begun = Instant::now();
    let mut has_strays = signal_strays(folder, Signal::TERM);
    while has_strays && begun.elapsed() < STOP_MAX {
        sleep(RUN_POLL).await;
        has_strays = !strays(folder).is_empty();
    }

    if has_strays {
        signal_strays(folder, Signal::KILL);
    }
}

/// Returns whether the signal has reached any process.
fn signal_strays(folder: &Path, signal: Signal) -> bool {
    let mut has_reached = false;
    for pid in strays(folder) {
        has_reached |= kill_process(pid, signal).is_ok();
    }
    has_reached
}

/// Finds the processes that have the run's folder in their environment.
fn strays(folder: &Path) -> Vec<Pid> {
    let mark = [FOLDER_VARIABLE.as_bytes(), b"=", folder.as_os_str().as_bytes()].concat();
    let is_marked = |process: &std::fs::DirEntry| {
        let variables = std::fs::read(process.path().join("environ")).unwrap_or_default();
        variables.split(|byte| *byte == 0).any(|variable| variable == mark)
    };

    let Ok(processes) = std::fs::read_dir("/proc") else { return Vec::new() };
    processes
        .flatten()
        .filter(is_marked)
        .filter_map(|process| Pid::from_raw(process.file_name().to_str()?.parse().ok()?))
        .collect()
}
