//! Runs the process of `--operator` as a Deployment would: whenever it ends, it starts again. Each exit is recorded.

use super::bed::Bed;
use super::process::Process;
use crate::explore::text::announce;
use crate::limits::{
    OPERATOR_BUSY_MAX, OPERATOR_EXITS_MAX, OPERATOR_QUIET, OPERATOR_RESTART_PAUSE, OPERATOR_START_MAX, RUN_POLL,
};
use anyhow::{Context as _, Result};
use mechi_apiserver::faults::{Faults, Step};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::sleep;

/// Begins the line that follows an operator's last output in the log.
pub(crate) const EXIT_NOTICE: &str = "the operator exits with";

/// An exit of the operator, other than by an injected crash.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(crate) struct Exit {
    code: u8,
    is_during_start: bool,
}

impl Exit {
    /// Whether a running operator has failed. Many operators exit on purpose if their start fails, or a watch ends.
    pub(crate) fn is_crash(&self) -> bool {
        self.code != 0 && !self.is_during_start
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = if self.is_during_start { " during its start" } else { "" };
        write!(f, "{EXIT_NOTICE} {}{when}", self.code)
    }
}

/// Keeps restarting the operator, and returns the reason when it gives up. `is_up` is true while the current process
/// has finished starting.
pub(super) async fn supervise(
    bed: &Bed,
    mut command: Command,
    is_up: &watch::Sender<bool>,
    exits: &mut Vec<Exit>,
) -> Result<String> {
    let faults = bed.faults();
    while exits.len() < OPERATOR_EXITS_MAX {
        let mut process = Process::spawn(&mut command, true).context("run the --operator")?;
        let failed_start = async {
            if wait_for_start(faults).await {
                is_up.send_replace(true);
                std::future::pending().await
            }
        };
        let exit_code = tokio::select! {
            () = failed_start => return Ok(format!("the operator has sent no request within {OPERATOR_START_MAX:?}")),
            () = faults.crash() => None,
            code = process.wait() => Some(code?),
        };

        let was_up = is_up.send_replace(false);
        process.send(Signal::KILL);
        match exit_code {
            Some(code) if faults.last_injection().is_none() => {
                let hint =
                    if faults.requests().all == 0 { "; if it reads no KUBECONFIG, see --in-cluster" } else { "" };
                return Ok(format!("the operator has exited with {code} before any fault{hint}"));
            }
            Some(code) => {
                let exit = Exit { code, is_during_start: !was_up };
                exits.push(exit);

                let notice = format!("{exit}, and starts again");
                announce(&notice);
                faults.note(&notice);
                sleep(OPERATOR_RESTART_PAUSE).await;
            }
            None => {
                process.wait().await?;
                faults.note("the operator is killed, and starts again");
            }
        }
        bed.release_leases().await?;
    }
    Ok(format!("the operator has exited {OPERATOR_EXITS_MAX} times"))
}

/// Waits until the new process has finished starting: it has opened a watch and gone idle, it is polling, or it has
/// been busy for a while. Returns false if it sends no request in time.
async fn wait_for_start(faults: &Faults) -> bool {
    let earlier = faults.requests();
    let earlier_steps = faults.trace().len();

    let begun = Instant::now();
    while faults.requests() == earlier {
        if begun.elapsed() >= OPERATOR_START_MAX {
            return false;
        }
        sleep(RUN_POLL).await;
    }

    let first_request = Instant::now();
    let mut last_request = first_request;
    let mut seen = faults.requests();
    while first_request.elapsed() < OPERATOR_BUSY_MAX {
        sleep(RUN_POLL).await;
        if faults.requests() != seen {
            seen = faults.requests();
            last_request = Instant::now();
        }

        let has_started = if seen.watches > earlier.watches {
            last_request.elapsed() >= OPERATOR_QUIET
        } else {
            is_polling(&faults.trace()[earlier_steps..])
        };
        if has_started {
            break;
        }
    }
    true
}

/// Whether the last step repeats a successful list after a pause.
fn is_polling(steps: &[Step]) -> bool {
    let [.., earlier, later] = steps else { return false };
    let are_lists = [earlier, later].iter().all(|step| step.what == "list" && step.fault.is_none());
    are_lists && earlier.object == later.object && Duration::from_millis(later.ms - earlier.ms) >= OPERATOR_QUIET
}
