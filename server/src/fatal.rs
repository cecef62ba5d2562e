//! Ends the process on a fatal error, and on a panic in an essential thread.
//!
//! A member whose WAL, driver or apply thread is gone answers nothing and is no use to its cluster, but keeps its ports
//! and its lock, and its health checks hang; a process that ends is started again. It ends before anything is unwound:
//! while a half-changed state is still locked, no thread reads it.

use crate::failpoint::is_hit;
use mechi_core::outcome::Fatal;
use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::thread;

/// The threads that a member cannot be without. The store's thread is not among them: its callers notice when it ends.
pub(crate) const ESSENTIAL: [&str; 5] = ["driver", "wal", "apply", "watch", "keeper"];

/// What the standard library calls the first thread.
const MAIN: &str = "main";

thread_local! {
    static GUARDED: Cell<bool> = const { Cell::new(false) };
    /// The essential thread whose work this one does.
    static STANDS_IN_FOR: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Reports an error that this member cannot survive and ends the process.
///
/// After a failed fsync the content of the disk is unknown (Rebello et al., ATC '20); only a restart can find out.
pub fn end_process(error: &Fatal) -> ! {
    tracing::error!(%error, "the member stops: it can no longer be trusted");
    crate::telemetry::logs::flush();
    std::process::exit(70)
}

/// Runs `work` and returns its panic, which the caller turns into an error.
pub fn guarded<T>(work: impl FnOnce() -> T) -> thread::Result<T> {
    let outer = GUARDED.replace(true);
    let done = catch_unwind(AssertUnwindSafe(work));
    GUARDED.set(outer);
    done
}

/// Runs work of the essential thread `name`, on any thread: a panic ends the process.
pub fn essential<T>(name: &'static str, work: impl FnOnce() -> T) -> T {
    STANDS_IN_FOR.set(Some(name));
    let done = work();
    STANDS_IN_FOR.set(None);
    done
}

/// Installs the panic hook: it logs each panic, and ends the process after one in an essential thread.
pub fn install() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        tracing::error!(place, backtrace = %std::backtrace::Backtrace::capture(), "{}", text(panic.payload()));
        if is_fatal() {
            end(panic);
        }
        if thread::current().name() == Some(MAIN) {
            // The process ends with this thread.
            crate::telemetry::logs::flush();
        }
    }));
}

fn end(panic: &PanicHookInfo<'_>) -> ! {
    let name = STANDS_IN_FOR.get().or(thread::current().name()).unwrap_or("unnamed").to_owned();
    let why = if is_hit() { "was ended" } else { "panicked" };
    end_process(&Fatal::Bug(format!("the thread {name} {why}: {}", text(panic.payload()))))
}

fn is_fatal() -> bool {
    let is_essential = || thread::current().name().is_some_and(|name| ESSENTIAL.contains(&name));
    is_hit() || !GUARDED.get() && (STANDS_IN_FOR.get().is_some() || is_essential())
}

fn text(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("a panic without a text")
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
