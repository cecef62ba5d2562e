//! Runs the process of `--operator` as a Deployment would: whenever it ends, it starts again.

use super::process::Process;
use crate::limits::{OPERATOR_BUSY_MAX, OPERATOR_QUIET, OPERATOR_RESTART_PAUSE, OPERATOR_START_MAX, RUN_POLL};
use anyhow::{Context as _, Result};
use mechi_apiserver::ApiServer;
use rustix::process::Signal;
use std::time::Instant;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::sleep;

/// Runs the operator until it fails in a way that no fault explains, and returns why. `is_up` tells whether it has
/// finished its start.
pub(super) async fn keep(api: &ApiServer, mut command: Command, is_up: &watch::Sender<bool>) -> Result<String> {
    loop {
        let mut process = Process::spawn(&mut command, true).context("run the --operator")?;
        let start = async {
            if has_started(api).await {
                is_up.send_replace(true);
                std::future::pending().await
            }
        };
        let exit = tokio::select! {
            () = start => return Ok(format!("the operator has sent no request within {OPERATOR_START_MAX:?}")),
            () = api.faults.crash() => None,
            code = process.wait() => Some(code?),
        };
        is_up.send_replace(false);
        process.send(Signal::KILL);
        match exit {
            Some(code) if api.faults.injected().is_empty() => {
                return Ok(format!("the operator has exited with {code} before any fault"));
            }
            Some(code) => {
                api.faults.note(&format!("the operator exits with {code}, and starts again"));
                sleep(OPERATOR_RESTART_PAUSE).await;
            }
            None => {
                process.wait().await?;
                api.faults.note("the operator is killed, and starts again");
            }
        }
        api.release_leases().await?;
    }
}

/// Waits until the new process has opened its watches and is idle, or has been polling for a while.
async fn has_started(api: &ApiServer) -> bool {
    let (before, begun) = (api.faults.requests(), Instant::now());
    let (mut seen, mut first, mut last) = (before, None, begun);
    while first.is_some() || begun.elapsed() < OPERATOR_START_MAX {
        sleep(RUN_POLL).await;
        let now = api.faults.requests();
        if std::mem::replace(&mut seen, now) != now {
            last = Instant::now();
            first.get_or_insert(last);
        }
        let is_idle = seen.watches > before.watches && last.elapsed() >= OPERATOR_QUIET;
        if is_idle || first.is_some_and(|first| first.elapsed() >= OPERATOR_BUSY_MAX) {
            return true;
        }
    }
    false
}
