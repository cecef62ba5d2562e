//! Handles signals on a dedicated thread, which ends the process in time even if the runtime, disk or a client blocks.

use crate::fatal::ESSENTIAL;
use crate::limits::STOP_TIME_MAX;
use crate::pipeline::wal_thread::allow_exit_on_full_disk;
use crate::telemetry::logs;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::process::exit;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

/// The exit code of a process whose graceful shutdown was cut off.
const CUT_OFF: i32 = 1;

/// The state that the member shares with the signal thread.
pub(super) struct Signals {
    stop: watch::Receiver<bool>,
    awaited: Awaited,
}

/// The current shutdown step, which is logged if the shutdown takes too long.
type Awaited = Arc<Mutex<&'static str>>;

impl Signals {
    /// Starts the thread. From now on SIGTERM and SIGINT ask the member to stop, a second one of them ends the process
    /// at once, and SIGHUP opens the log files again.
    ///
    /// - Errors: the operating system's.
    pub(super) fn hear() -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start a runtime")?;
        let mut process = {
            let _inside = runtime.enter();
            Process::hear().context("listen for signals")?
        };
        let (tell, stop) = watch::channel(false);
        let awaited = Awaited::new(Mutex::new("the member's start"));
        let waits_for = awaited.clone();
        let end = move || match runtime.block_on(until_cut_off(async || process.next().await, &tell, STOP_TIME_MAX)) {
            Cut::SecondSignal(signal) => {
                tracing::warn!(signal, "received a second signal; the process ends at once");
                end_now();
            }
            Cut::TimeIsUp => {
                let (awaited, threads) = (*waits_for.lock(), running_threads().join(","));
                tracing::error!(awaited, threads, "the stop took longer than {STOP_TIME_MAX:?} and is cut off");
                end_now();
            }
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(end).context("start a thread")?;
        Ok(Self { stop, awaited })
    }

    /// Waits until a signal asks for the stop; returns at once if one has.
    pub(super) async fn stop(&mut self) {
        if self.stop.wait_for(|stop| *stop).await.is_err() {
            // The thread ends only with the process.
            std::future::pending::<()>().await;
        }
    }

    /// Whether a signal has asked for the stop.
    pub(super) fn has_stop(&self) -> bool {
        *self.stop.borrow()
    }

    /// Notes what the stop waits for from now on.
    pub(super) fn awaits(&self, what: &'static str) {
        *self.awaited.lock() = what;
    }
}

/// Ends the process without an orderly stop. Nothing acknowledged is lost: the log holds it durably.
fn end_now() -> ! {
    logs::flush();
    exit(CUT_OFF)
}

/// The member's threads that still run, as the kernel tells.
fn running_threads() -> Vec<String> {
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("comm")).ok());
    names.map(|name| name.trim().to_owned()).filter(|name| ESSENTIAL.contains(&name.as_str())).collect()
}

/// A signal's meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Heard {
    /// SIGTERM or SIGINT, by its name.
    Stop(&'static str),
    /// SIGHUP.
    Reopen,
}

/// The signals of this process.
struct Process {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Process {
    fn hear() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) -> Heard {
        tokio::select! {
            _ = self.terminate.recv() => Heard::Stop("terminated"),
            _ = self.interrupt.recv() => Heard::Stop("interrupt"),
            _ = self.hang_up.recv() => Heard::Reopen,
        }
    }
}

/// Why the process ends before the member has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    SecondSignal(&'static str),
    TimeIsUp,
}

/// Forwards the first stop signal to the member; returns when the shutdown must be cut off.
async fn until_cut_off(mut next: impl AsyncFnMut() -> Heard, tell: &watch::Sender<bool>, max: Duration) -> Cut {
    let signal = next_stop(&mut next).await;
    tracing::info!(signal, "received signal; shutting down");
    allow_exit_on_full_disk();
    tell.send_replace(true);
    tokio::select! {
        second = next_stop(&mut next) => Cut::SecondSignal(second),
        () = tokio::time::sleep(max) => Cut::TimeIsUp,
    }
}

/// Opens the log files again at each SIGHUP, until a signal asks for the stop.
async fn next_stop(next: &mut impl AsyncFnMut() -> Heard) -> &'static str {
    loop {
        match next().await {
            Heard::Stop(signal) => return signal,
            Heard::Reopen => logs::reopen(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays these signals; returns how the stop was cut off.
    async fn play(signals: &[Heard]) -> Cut {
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
        use Heard::{Reopen, Stop};
        assert_eq!(play(&[Reopen, Stop("a"), Reopen]).await, Cut::TimeIsUp);
        assert_eq!(play(&[Stop("a"), Reopen, Stop("b")]).await, Cut::SecondSignal("b"));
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
