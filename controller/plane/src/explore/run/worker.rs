//! Does a run in a process of its own, so that runs side by side share no clock, no panic and no output.
//!
//! A worker is this program with the same arguments. A variable names a folder with its job, which gets its result.

use super::Test;
use super::process::Process;
use super::run::{Job, Mode, Run};
use crate::limits::OUTPUT_BYTES_MAX;
use anyhow::{Context as _, Result, anyhow};
use std::fs::{self, File, Permissions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::process::Command;
use tokio::sync::watch;

pub(super) const VARIABLE: &str = "MECHI_TEST_WORKER";

/// A worker that is stopped first ends its command, and then that command's strays.
const GRACES: u32 = 3;

/// The folder of this process, if it is a worker.
pub(super) fn folder() -> Option<PathBuf> {
    std::env::var_os(VARIABLE).map(PathBuf::from)
}

/// Starts a worker, and waits for its result. After `stop` that result means nothing.
pub(super) async fn delegate(job: Job, mut stop: watch::Receiver<bool>) -> Result<Run> {
    let folder = tempfile::Builder::new().prefix("mechi-worker-").permissions(Permissions::from_mode(0o700)).tempdir();
    let folder = folder.context("make a temporary folder")?;
    let path = |name| folder.path().join(name);
    fs::write(path("job"), serde_json::to_vec(&job)?).context("write the job of a run")?;
    let mut command = Command::new(std::env::current_exe().context("find this program")?);
    command.args(std::env::args_os().skip(1)).env(VARIABLE, folder.path());
    command.stdin(Stdio::null()).stdout(File::create(path("output"))?).stderr(File::create(path("log"))?);
    let stopped = async { drop(stop.wait_for(|is_stopped| *is_stopped).await) };
    let code = Process::spawn(&mut command, true).context("start a worker")?.wait_or_end(stopped, GRACES).await?;
    if *stop.borrow() {
        return Ok(Run::default());
    }
    let (output, log) = (tail(&path("output"))?, tail(&path("log"))?);
    let ended = || format!("a worker has ended with {code}: {}", log.lines().last().unwrap_or_default());
    let result: Result<Run, String> = serde_json::from_slice(&fs::read(path("result")).with_context(ended)?)?;
    Ok(Run { output, log, ..result.map_err(|why| anyhow!(why))? })
}

impl Test {
    pub(super) async fn work(&self, folder: &Path, stop: &mut watch::Receiver<bool>) -> Result<u8> {
        let job = fs::read(folder.join("job")).with_context(|| format!("read the job that {VARIABLE} names"))?;
        let result = self.once(serde_json::from_slice(&job)?, Mode::Worker, stop).await;
        fs::write(folder.join("result"), serde_json::to_vec(&result.map_err(|why| format!("{why:#}")))?)?;
        Ok(0)
    }
}

fn tail(path: &Path) -> Result<String> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(OUTPUT_BYTES_MAX)))?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
