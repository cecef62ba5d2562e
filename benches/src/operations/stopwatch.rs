//! Measures the time of one operation, and the CPU time that the server takes for it.

use crate::process;
use anyhow::{Context, Result};
use std::time::{Duration, Instant};

/// A server is quiet if it takes less than [`QUIET_CPU`] in [`QUIET_TIME`]. A figure waits at most [`QUIET_WAIT_MAX`]
/// for that.
const QUIET_TIME: Duration = Duration::from_millis(20);
const QUIET_CPU: Duration = Duration::from_millis(2);
const QUIET_WAIT_MAX: Duration = Duration::from_secs(30);

/// The figures of one operation.
#[derive(Clone, Debug)]
pub struct Timing {
    /// What was done.
    pub title: &'static str,
    /// The time until the client had its whole response.
    pub time: Duration,
    /// The CPU time until the server was quiet again, so with the work that it has put off.
    pub cpu: Duration,
}

pub(super) struct Stopwatch {
    pid: u32,
    waits_for_quiet: bool,
    pub(super) timings: Vec<Timing>,
}

impl Stopwatch {
    pub(super) fn new(pid: u32, waits_for_quiet: bool) -> Self {
        Self { pid, waits_for_quiet, timings: Vec::new() }
    }

    /// Runs an operation, and records it.
    pub(super) async fn time<T>(&mut self, title: &'static str, work: impl Future<Output = Result<T>>) -> Result<T> {
        let cpu_before = self.quiet_cpu(self.pid).await?;
        let began = Instant::now();
        let result = work.await.context(title)?;
        let time = began.elapsed();

        let cpu = self.quiet_cpu(self.pid).await? - cpu_before;
        self.timings.push(Timing { title, time, cpu });
        Ok(result)
    }

    /// Adds the CPU time of another process to the last operation.
    pub(super) fn add_cpu(&mut self, cpu: Duration) {
        self.timings.last_mut().expect("an operation was timed").cpu += cpu;
    }

    /// Waits until a process is quiet, and returns its CPU time.
    pub(super) async fn quiet_cpu(&self, pid: u32) -> Result<Duration> {
        let began = Instant::now();
        let mut cpu = process::cpu(pid)?;
        while self.waits_for_quiet && began.elapsed() < QUIET_WAIT_MAX {
            tokio::time::sleep(QUIET_TIME).await;
            let earlier = std::mem::replace(&mut cpu, process::cpu(pid)?);
            if cpu - earlier < QUIET_CPU {
                break;
            }
        }
        Ok(cpu)
    }
}
