//! Does a run in a process of its own, so that runs side by side share no clock, no panic and no output.
//!
//! A worker is this program with the same arguments. It talks to its parent through the files of one folder.

use super::process::Process;
use super::{Job, Mode, Run, WORKER_VARIABLE, scene};
use crate::explore::flags::Test;
use crate::limits::{OUTPUT_BYTES_MAX, SETTLE_POLL};
use anyhow::{Context as _, Error, Result};
use std::fs::{self, File, Permissions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::sync::watch;

const JOB: &str = "job";
const OUTPUT: &str = "output";
const LOG: &str = "log";
const WAITING_MARK: &str = "waiting";
const RESULT: &str = "result";

/// The number of grace periods that a worker gets to stop. It first stops its command, and then any processes left
/// over.
const GRACES: u32 = 3;

/// The parent's side of a worker.
pub(crate) struct Worker {
    folder: TempDir,
}

impl Worker {
    pub(crate) fn prepare(job: &Job) -> Result<Self> {
        let private = Permissions::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix("mechi-worker-").permissions(private).tempdir();
        let worker = Self { folder: folder.context("make a temporary folder")? };

        fs::write(worker.path(JOB), serde_json::to_vec(job)?).context("write the job of a run")?;
        Ok(worker)
    }

    /// Runs the process until it exits, or until `stop`, and returns its exit code.
    pub(crate) async fn run(&self, stop: impl Future<Output = ()>) -> Result<u8> {
        let mut command = Command::new(std::env::current_exe().context("find this program")?);
        command.args(std::env::args_os().skip(1)).env(WORKER_VARIABLE, self.folder.path());
        command.stdin(Stdio::null()).stdout(File::create(self.path(OUTPUT))?).stderr(File::create(self.path(LOG))?);

        Process::spawn(&mut command, true).context("start a worker")?.wait_or_end(stop, GRACES).await
    }

    /// Returns once the run has nothing left to do but wait out `--patience`.
    pub(crate) async fn waiting(&self) {
        while !self.path(WAITING_MARK).exists() {
            tokio::time::sleep(SETTLE_POLL).await;
        }
    }

    /// Reads the result of a worker that has exited with this code.
    pub(crate) fn result(&self, code: u8) -> Result<Run> {
        let output = tail(&self.path(OUTPUT))?;
        let log = tail(&self.path(LOG))?;

        let last_line = log.lines().last().unwrap_or_default();
        let bytes =
            fs::read(self.path(RESULT)).with_context(|| format!("a worker has ended with {code}: {last_line}"))?;
        let result: Result<Run, String> = serde_json::from_slice(&bytes)?;
        Ok(Run { output, log, ..result.map_err(Error::msg)? })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

/// The folder of this process, if it is a worker.
pub(crate) fn own_folder() -> Option<PathBuf> {
    std::env::var_os(WORKER_VARIABLE).map(PathBuf::from)
}

/// Does the job in a worker's folder, and writes its result there.
pub(crate) async fn work(test: &Test, folder: &Path, stop: watch::Receiver<bool>) -> Result<()> {
    let job = fs::read(folder.join(JOB)).with_context(|| format!("read the job that {WORKER_VARIABLE} names"))?;
    let mode = Mode::Worker { waiting_mark: &folder.join(WAITING_MARK) };

    let result = scene::once(test, &serde_json::from_slice(&job)?, mode, stop).await;
    let result = result.map_err(|error| format!("{error:#}"));
    Ok(fs::write(folder.join(RESULT), serde_json::to_vec(&result)?)?)
}

fn tail(path: &Path) -> Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(OUTPUT_BYTES_MAX)))?;

    let mut bytes = Vec::new();
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
