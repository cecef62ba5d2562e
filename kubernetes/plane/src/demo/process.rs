//! The demonstration's processes, each with a log file, and their folder. None outlives the demonstration.

use crate::limits::STOP_MAX;
use anyhow::{Context as _, Result, bail};
use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Lines of the log that an error message shows.
const LOG_LINES_SHOWN: usize = 20;

/// A child process. It is killed when it is dropped.
pub(super) struct Process {
    name: String,
    /// `None` after [`Process::stop`] has seen it end.
    child: Option<Child>,
    log: PathBuf,
}

impl Process {
    /// Starts a process that writes its output to a file in the folder.
    pub(super) fn start(name: &str, folder: &Path, program: &Path, args: &[String]) -> Result<Self> {
        let log = folder.join(format!("{name}.log"));
        let file = File::create(&log).with_context(|| format!("create {}", log.display()))?;

        let child = Command::new(program)
            .args(args)
            // The replicas and nodes stop when their standard input ends, even if this process is killed.
            .stdin(Stdio::piped())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("start {}", program.display()))?;
        Ok(Self { name: name.to_owned(), child: Some(child), log })
    }

    /// Checks that the process has not ended by itself.
    ///
    /// # Errors
    ///
    /// The error contains the exit status and the end of the log.
    pub(super) fn check_running(&mut self) -> Result<()> {
        let Some(child) = &mut self.child else { return Ok(()) };
        let Ok(Some(status)) = child.try_wait() else { return Ok(()) };

        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last_lines = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
        bail!("{} ended with {status}; its last lines:\n{last_lines}", self.name)
    }

    /// Closes the process's standard input, which asks it to stop, and waits. A process that does not stop in time is
    /// killed on drop.
    pub(super) fn stop(&mut self) {
        let Some(child) = &mut self.child else { return };
        drop(child.stdin.take());

        let deadline = Instant::now() + STOP_MAX;
        while Instant::now() < deadline {
            let is_running = matches!(child.try_wait(), Ok(None));
            if !is_running {
                self.child = None;
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A temporary folder that is removed on drop.
pub(super) struct Folder {
    path: PathBuf,
}

impl Folder {
    /// Creates a folder that only this user can read.
    pub(super) fn new() -> Result<Self> {
        let name = format!("mechi-demo-{}", std::process::id());
        let path = std::env::temp_dir().join(name);

        // An existing folder of this name may belong to another process or user, so it is not reused.
        std::fs::DirBuilder::new().mode(0o700).create(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self { path })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "the folder is left behind");
        }
    }
}

/// Finds `N` distinct loopback ports that are free now.
pub(super) fn free_ports<const N: usize>() -> Result<[u16; N]> {
    // All listeners stay open until the end, so that no port is given twice.
    let mut listeners = Vec::new();
    let mut ports = [0; N];
    for port in &mut ports {
        let listener = TcpListener::bind(("127.0.0.1", 0)).context("find a free port")?;
        *port = listener.local_addr()?.port();
        listeners.push(listener);
    }
    Ok(ports)
}
