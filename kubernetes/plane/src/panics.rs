//! Keeps a panic from ending the control plane.
//!
//! The part that has panicked, such as the scheduler, starts again with a new state. That must not hide the bug, so a
//! hook also records the panic, and the command `test` fails with it afterwards.

use crate::limits::PANIC_PAUSE;
use futures_util::FutureExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, PoisonError};

/// The first panic of any thread since the last [`take`].
static FIRST_PANIC: Mutex<Option<String>> = Mutex::new(None);

/// Installs the hook that logs and records every panic of the process, including one in a request to the API.
pub(crate) fn record() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let line = format!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));

        crate::log::print(&line);
        if thread.name() == Some("main") {
            // The process may end with this thread.
            crate::log::flush();
        }

        FIRST_PANIC.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(line);
    }));
}

/// Returns the message of the first panic since the last call.
pub(crate) fn take() -> Option<String> {
    FIRST_PANIC.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Runs `work`, and returns `None` if it panics. The caller must then drop all state that `work` has changed.
pub(crate) fn caught<T>(part: &str, work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).inspect_err(|_| log_restart(part)).ok()
}

/// Runs `work` to completion, and returns whether it panicked. After a panic it pauses before returning, and the caller
/// must start the part again with a new state.
pub(crate) async fn run_catching_panic(part: &str, work: impl Future<Output = ()>) -> bool {
    let has_panicked = AssertUnwindSafe(work).catch_unwind().await.is_err();
    if has_panicked {
        log_restart(part);
        tokio::time::sleep(PANIC_PAUSE).await;
    }
    has_panicked
}

fn log_restart(part: &str) {
    tracing::error!(part, "a part of the control plane has panicked, and starts again; this is a bug in Mechi");
}
