//! Restarts the program within its process, by `exec`.
//!
//! Reopening the member is not enough after sled has hung. All databases of a process share one lock in sled, so the
//! call that hangs would also block the next database. `exec` ends all threads of the old program.

use crate::storage::damage;
use crate::telemetry::logs;
use crate::telemetry::metrics::Metrics;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The environment variable that tells the program that it has restarted itself.
const RESTART_VARIABLE: &str = "MECHI_INHERITED_RESTART";

/// Whether this program was started by [`restart_program`].
pub(super) fn follows_restart() -> bool {
    std::env::var_os(RESTART_VARIABLE).is_some()
}

/// Replaces this program by a new start with the same arguments. It returns only if that fails.
pub(super) fn restart_program(metrics: &Metrics) -> anyhow::Error {
    logs::flush();

    // An upgrade may have removed the file that this process was started from. Linux still has it under `/proc`.
    let file = std::env::current_exe().ok().filter(|file| file.exists());
    let mut program = Command::new(file.unwrap_or_else(|| "/proc/self/exe".into()));

    let mut arguments = std::env::args_os();
    if let Some(name) = arguments.next() {
        program.arg0(name);
    }
    program.args(arguments);

    program.env(RESTART_VARIABLE, "1");
    program.envs([damage::export_counts(metrics)]);

    anyhow::Error::from(program.exec()).context("start this program again")
}
