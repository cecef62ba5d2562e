//! Handles the signals of the process.
//!
//! The first SIGTERM or SIGINT asks the member to stop gracefully. That stop may hang on a disk, a client or the
//! runtime itself. So signals are handled on a separate thread with its own runtime, which can *cut the stop off*: it
//! ends the process at a second signal, or after [`STOP_TIME_MAX`]. SIGHUP reopens the log files.

use crate::fatal::ESSENTIAL;
use crate::limits::STOP_TIME_MAX;
use crate::pipeline::wal_stage::allow_exit_on_full_disk;
use crate::telemetry::logs;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::process::exit;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

/// The exit code of a process whose stop was cut off.
const CUT_OFF_EXIT_CODE: i32 = 1;

/// The member's handle to the signal thread.
pub(super) struct Signals {
    stop: watch::Receiver<bool>,
    /// What the stop is waiting for. The thread logs it if the stop takes too long.
    awaited: Arc<Mutex<&'static str>>,
}

impl Signals {
    /// Installs the signal handlers, and starts the thread.
    ///
    /// # Errors
    ///
    /// The operating system refuses a handler or a thread.
    pub(super) fn listen() -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start a runtime")?;
        let mut handlers = {
            let _entered = runtime.enter();
            Handlers::install().context("listen for signals")?
        };

        let (request_stop, stop) = watch::channel(false);
        let awaited = Arc::new(Mutex::new("the member's start"));
        let signals = Self { stop, awaited: awaited.clone() };

        let run_thread = move || {
            let cut = runtime.block_on(until_cut_off(async || handlers.next().await, &request_stop, STOP_TIME_MAX));
            let awaited = *awaited.lock();
            cut_off(cut, awaited);
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(run_thread).context("start a thread")?;
        Ok(signals)
    }

    /// Waits until a signal asks for the stop. It returns at once if one has.
    pub(super) async fn stop_requested(&mut self) {
        if self.stop.wait_for(|stop| *stop).await.is_err() {
            // The thread is gone, so no signal will come.
            std::future::pending::<()>().await;
        }
    }

    /// Runs `work`. If a signal asks for the stop first, it drops `work` and returns `None`.
    pub(super) async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            result = work => Some(result),
            () = self.stop_requested() => None,
        }
    }

    /// Whether a signal has asked for the stop.
    pub(super) fn is_stop_requested(&self) -> bool {
        *self.stop.borrow()
    }

    /// Notes what the stop waits for from now on.
    pub(super) fn set_awaited(&self, what: &'static str) {
        *self.awaited.lock() = what;
    }
}

/// A signal that has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Received {
    /// SIGTERM or SIGINT, with its name for the log.
    Stop(&'static str),
    /// SIGHUP.
    ReopenLogs,
}

/// The installed signal handlers.
struct Handlers {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Handlers {
    fn install() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) -> Received {
        tokio::select! {
            _ = self.terminate.recv() => Received::Stop("terminated"),
            _ = self.interrupt.recv() => Received::Stop("interrupt"),
            _ = self.hang_up.recv() => Received::ReopenLogs,
        }
    }
}

/// Why a stop is cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CutOffReason {
    SecondSignal(&'static str),
    TimeIsUp,
}

/// Passes the first stop signal on to the member, and returns when the stop must be cut off.
async fn until_cut_off(
    mut next_signal: impl AsyncFnMut() -> Received,
    request_stop: &watch::Sender<bool>,
    timeout: Duration,
) -> CutOffReason {
    let signal = next_stop_signal(&mut next_signal).await;
    tracing::info!(signal, "received signal; shutting down");
    allow_exit_on_full_disk();
    request_stop.send_replace(true);

    tokio::select! {
        second = next_stop_signal(&mut next_signal) => CutOffReason::SecondSignal(second),
        () = tokio::time::sleep(timeout) => CutOffReason::TimeIsUp,
    }
}

/// Waits for SIGTERM or SIGINT, and returns its name. Meanwhile it reopens the log files at each SIGHUP.
async fn next_stop_signal(next_signal: &mut impl AsyncFnMut() -> Received) -> &'static str {
    loop {
        match next_signal().await {
            Received::Stop(signal) => return signal,
            Received::ReopenLogs => logs::reopen(),
        }
    }
}

/// Ends the process without an orderly stop. No acknowledged write is lost, because the WAL holds them all durably.
fn cut_off(cut: CutOffReason, awaited: &str) -> ! {
    match cut {
        CutOffReason::SecondSignal(signal) => {
            tracing::warn!(signal, "received a second signal; the process ends at once")
        }
        CutOffReason::TimeIsUp => {
            let threads = running_threads().join(",");
            tracing::error!(awaited, threads, "the stop took longer than {STOP_TIME_MAX:?} and is cut off");
        }
    }

    logs::flush();
    exit(CUT_OFF_EXIT_CODE)
}

/// The names of the member's essential threads that still run, as far as `/proc` shows them.
fn running_threads() -> Vec<String> {
    let Ok(threads) = std::fs::read_dir("/proc/self/task") else { return Vec::new() };

    let mut names = Vec::new();
    for thread in threads.flatten() {
        let Ok(name) = std::fs::read_to_string(thread.path().join("comm")) else { continue };
        let name = name.trim();
        if ESSENTIAL.contains(&name) {
            names.push(name.to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays these signals; returns how the stop was cut off.
    async fn play(signals: &[Received]) -> CutOffReason {
        let (tell, told) = watch::channel(false);
        let mut signals = signals.iter().copied();
        let next = async || match signals.next() {
            Some(signal) => signal,
            None => std::future::pending().await,
        };
        let cut = until_cut_off(next, &tell, Duration::from_millis(1)).await;
        assert!(*told.borrow(), "the member is told");
        cut
    }

    #[tokio::test]
    async fn a_stop_is_cut_off_by_a_second_signal_or_when_its_time_is_up() {
        use Received::{ReopenLogs, Stop};
        assert_eq!(play(&[ReopenLogs, Stop("a"), ReopenLogs]).await, CutOffReason::TimeIsUp);
        assert_eq!(play(&[Stop("a"), ReopenLogs, Stop("b")]).await, CutOffReason::SecondSignal("b"));
    }

    #[test]
    fn the_members_threads_that_still_run_are_named() {
        // A thread gets its name only once it runs.
        let step = Arc::new(std::sync::Barrier::new(2));
        let steps = step.clone();
        let thread = std::thread::Builder::new().name("apply".to_owned()).spawn(move || {
            steps.wait();
            steps.wait();
        });
        step.wait();
        assert!(running_threads().contains(&"apply".to_owned()));
        step.wait();
        thread.unwrap().join().unwrap();
    }
}
