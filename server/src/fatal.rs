//! Ends the process on a fatal error, and on a panic in an essential thread.
//!
//! A member that has lost its WAL, driver or apply thread cannot respond to any request. If its process kept running,
//! it would hold its ports and its lock, and its health checks would hang. Ending the process lets a supervisor restart
//! it.
//!
//! The panic hook ends the process before the stack is unwound. Unwinding would release the lock of a half-changed
//! state, and let other threads read it.

use crate::failpoint;
use crate::telemetry::logs;
use mechi_core::outcome::Fatal;
use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::thread;

/// The threads without which a member cannot work. The store's thread is not among them, because its callers notice
/// when it ends.
pub(crate) const ESSENTIAL: [&str; 5] = ["driver", "wal", "apply", "watch", "keeper"];

/// The name that the standard library gives the first thread.
const MAIN_THREAD: &str = "main";

/// `EX_SOFTWARE` of `sysexits.h`.
const FATAL_EXIT_CODE: i32 = 70;

thread_local! {
    /// Whether this thread runs within [`guarded`].
    static GUARDED: Cell<bool> = const { Cell::new(false) };
    /// During a call of [`essential`], the name of the essential thread for which this thread stands in.
    static STANDS_IN_FOR: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Logs an error that this member cannot survive, and ends the process.
///
/// Going on is not safe. After a failed fsync, for example, the content of the disk is unknown (Rebello et al.,
/// ATC '20), and only a restart can find it out.
pub fn end_process(error: &Fatal) -> ! {
    tracing::error!(%error, "the member stops: it can no longer be trusted");
    logs::flush();
    std::process::exit(FATAL_EXIT_CODE)
}

/// Runs `work`, and catches its panic, even on an essential thread. The caller turns the panic into an error.
pub fn guarded<T>(work: impl FnOnce() -> T) -> thread::Result<T> {
    let was_guarded = GUARDED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    GUARDED.set(was_guarded);
    result
}

/// Runs `work` on the current thread on behalf of the essential thread `name`. A panic in `work` ends the process.
pub fn essential<T>(name: &'static str, work: impl FnOnce() -> T) -> T {
    STANDS_IN_FOR.set(Some(name));
    let result = work();
    STANDS_IN_FOR.set(None);
    result
}

/// Installs the panic hook. It logs each panic, and ends the process after one in an essential thread.
pub fn install() {
    std::panic::set_hook(Box::new(on_panic));
}

fn on_panic(panic: &PanicHookInfo<'_>) {
    let message = panic_message(panic.payload());
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    tracing::error!(place, backtrace = %std::backtrace::Backtrace::capture(), "{message}");

    let thread = thread::current();
    if is_fatal() {
        let name = STANDS_IN_FOR.get().or(thread.name()).unwrap_or("unnamed");
        let verb = if failpoint::is_hit() { "was ended" } else { "panicked" };
        end_process(&Fatal::Bug(format!("the thread {name} {verb}: {message}")));
    }

    if thread.name() == Some(MAIN_THREAD) {
        // The process ends with this thread.
        logs::flush();
    }
}

/// Whether a panic of this thread must end the process.
fn is_fatal() -> bool {
    // A failpoint's panic simulates a crash, on whichever thread.
    if failpoint::is_hit() {
        return true;
    }
    if GUARDED.get() {
        return false;
    }
    STANDS_IN_FOR.get().is_some() || thread::current().name().is_some_and(|name| ESSENTIAL.contains(&name))
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    if let Some(literal) = payload.downcast_ref::<&str>() {
        return literal;
    }
    payload.downcast_ref::<String>().map_or("a panic without a text", String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged_on(name: &str, guard: bool) -> bool {
        let judge = move || if guard { guarded(is_fatal).unwrap() } else { is_fatal() };
        thread::Builder::new().name(name.to_owned()).spawn(judge).unwrap().join().unwrap()
    }

    #[test]
    fn a_panic_ends_the_process_in_the_members_own_threads_unless_it_is_expected() {
        for name in ESSENTIAL {
            assert!(judged_on(name, false) && !judged_on(name, true), "{name}");
        }
        for name in ["store", "tokio-runtime-worker", "main"] {
            assert!(!judged_on(name, false), "{name}");
        }
    }

    #[test]
    fn guarded_returns_the_panic_and_then_clears_its_flag() {
        assert!(guarded(|| std::panic::resume_unwind(Box::new("expected"))).is_err());
        assert!(!GUARDED.get());
        assert_eq!(guarded(|| 7).unwrap(), 7);
    }
}
