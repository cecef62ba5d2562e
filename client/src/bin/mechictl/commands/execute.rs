//! Runs programs for `lock`, `elect` and `watch`, and describes their failures with Go's messages.

use crate::limits::{KILL_ROUNDS_MAX, TERMINATION_GRACE};
use mechi_text::quote::quote;
use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};
use std::ffi::OsString;
use std::fs;
use std::io::Error;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use tokio::process::{Child, Command};

/// Prepares a program with its arguments.
pub(super) fn command(program: &[u8], args: &[Vec<u8>]) -> Command {
    let mut command = Command::new(OsString::from_vec(program.to_vec()));
    command.args(args.iter().map(|arg| OsString::from_vec(arg.clone())));
    command
}

/// Ends `child` and all processes that it has started: with SIGTERM, and after a moment with SIGKILL.
///
/// They cannot have a process group of their own, since they would then lose the terminal.
pub(super) async fn terminate(child: &mut Child) {
    // Orphans become children of this process from now on, so that they are still found.
    let _ = set_child_subreaper(Some(getpid()));
    let signal = |processes: &[Pid], signal| {
        for process in processes {
            // It may have ended already.
            let _ = kill_process(*process, signal);
        }
    };

    signal(&descendants(), Signal::TERM);
    let _ = tokio::time::timeout(TERMINATION_GRACE, child.wait()).await;

    let mut killed = Vec::new();
    for _ in 0..KILL_ROUNDS_MAX {
        let left = descendants();
        if left == killed {
            break;
        }
        signal(&left, Signal::KILL);
        killed = left;
    }
    // Without /proc, no descendant is found.
    let _ = child.kill().await;
}

/// The processes below this one.
fn descendants() -> Vec<Pid> {
    let mut found = vec![getpid()];
    let mut next = 0;
    while let Some(process) = found.get(next) {
        let threads = fs::read_dir(format!("/proc/{}/task", process.as_raw_pid())).into_iter().flatten().flatten();
        for children in threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()) {
            found.extend(children.split_whitespace().filter_map(|id| Pid::from_raw(id.parse().ok()?)));
        }
        next += 1;
    }
    found.split_off(1)
}

/// Describes how a program ended.
pub(super) fn ended(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, signal) => format!("signal: {}", signal.unwrap_or_default()),
    }
}

/// Describes why a program did not start. Only a name without a slash is searched in the path.
pub(super) fn not_started(program: &[u8], error: &Error) -> String {
    if !program.contains(&b'/') {
        return format!("exec: {}: executable file not found in $PATH", quote(program));
    }
    let why = error.to_string().to_lowercase();
    let why = why.split(" (os error").next().unwrap_or_default();
    format!("fork/exec {}: {why}", String::from_utf8_lossy(program))
}
