//! Restarts the program within its process, by `exec`.
//!
//! Reopening the member is not enough after sled has hung. All databases of a process share one lock in sled, so the
//! call that hangs would also block the next database. `exec` ends all threads of the old program.

use crate::storage::damage;
use crate::telemetry::logs;
use crate::telemetry::metrics::Metrics;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The environment variable that tells the program that it was restarted because sled hung.
const HANG_VARIABLE: &str = "MECHI_INHERITED_HANG";

/// The environment variable that tells the program that it was restarted in order to rebuild its database.
const REBUILD_VARIABLE: &str = "MECHI_INHERITED_REBUILD";

/// Why the program is restarted.
#[derive(Clone, Copy)]
pub(super) enum Cause {
    /// sled hangs. The next start opens the same database.
    StoreHangs,
    /// The database was set aside, or the data directory was repaired from the peers.
    Rebuild,
}

/// Whether this program was started by a restart for [`Cause::StoreHangs`].
pub(super) fn follows_hang() -> bool {
    std::env::var_os(HANG_VARIABLE).is_some()
}

/// Whether this program was started by a restart for [`Cause::Rebuild`]. The files do not always show that: a member
/// that has lost its database before its first snapshot looks like one that has not written a checkpoint yet.
pub(super) fn follows_rebuild() -> bool {
    std::env::var_os(REBUILD_VARIABLE).is_some()
}

/// Replaces this program by a new start with the same arguments. It returns only if that fails.
pub(super) fn restart_program(metrics: &Metrics, cause: Cause) -> anyhow::Error {
    logs::flush();

    // An upgrade may have removed the file that this process was started from. Linux still has it under `/proc`.
    let file = std::env::current_exe().ok().filter(|file| file.exists());
    let mut program = Command::new(file.unwrap_or_else(|| "/proc/self/exe".into()));

    let mut arguments = std::env::args_os();
    if let Some(name) = arguments.next() {
        program.arg0(name);
    }
    program.args(arguments);

    match cause {
        Cause::StoreHangs => program.env(HANG_VARIABLE, "1").env_remove(REBUILD_VARIABLE),
        Cause::Rebuild => program.env(REBUILD_VARIABLE, "1").env_remove(HANG_VARIABLE),
    };
    program.envs([damage::export_counts(metrics)]);

    anyhow::Error::from(program.exec()).context("start this program again")
}
