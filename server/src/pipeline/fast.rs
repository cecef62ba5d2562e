//! The fast path: one tokio task that runs the brief turns of the driver, WAL and apply stages.
//!
//! On an idle member, the thread that received a write also proposes, fsyncs, applies and answers it. Longer turns go
//! to the stages' own threads. `docs/internals/fast-path.md` lists what this assumes of tokio.

use super::driver::{Committed, Event};
use super::stage::Stage;
use super::wal_thread;
use crate::eager;
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;
use tokio::sync::Notify;

thread_local! {
    static IS_CURRENT: Cell<bool> = const { Cell::new(false) };
    static HAS_WOKEN: Cell<bool> = const { Cell::new(false) };
}

/// Whether the caller is within a turn on the fast path, which looks at all stages afterwards.
pub fn is_current() -> bool {
    IS_CURRENT.get()
}

/// Notes that a turn has woken another task, which waits for this thread.
pub(super) fn note_wake() {
    HAS_WOKEN.set(true);
}

/// What the stages share with the task.
#[derive(Default)]
pub(super) struct FastPath {
    runtime: OnceLock<Handle>,
    work: Notify,
    /// The task blocks its thread in a turn of the WAL.
    waits_for_disk: AtomicBool,
    has_ended: AtomicBool,
}

impl FastPath {
    /// Schedules a turn of the driver. Its own thread stands in while the task waits for the disk.
    pub(super) fn schedule(&self, driver: &Stage<Event>) {
        match is_current() {
            true => {}
            false if self.waits_for_disk.load(SeqCst) => driver.wake(),
            false => self.work.notify_one(),
        }
    }

    /// Whether the task may wait for the disk: another thread must be left for the network.
    pub(super) fn may_block(&self) -> bool {
        self.runtime.get().is_some_and(|runtime| runtime.metrics().num_workers() > 1)
    }

    /// Called with each tick. Only one idle thread of the runtime polls the sockets, and that may be the one that now waits
    /// for a disk that hangs. A new task wakes another thread, which takes the sockets over.
    pub(super) fn keep_network_alive(&self) {
        if self.waits_for_disk.load(SeqCst)
            && let Some(runtime) = self.runtime.get()
        {
            runtime.spawn(async {});
        }
    }

    /// The runtime that the task runs on.
    pub(super) fn runtime(&self) -> Option<Handle> {
        self.runtime.get().cloned()
    }

    /// Ends the task.
    pub(super) fn end(&self) {
        self.has_ended.store(true, SeqCst);
        self.work.notify_one();
    }

    /// Starts the task on the caller's runtime.
    pub(super) fn spawn(
        self: Arc<Self>,
        driver: Stage<Event>,
        log: Stage<wal_thread::Request>,
        apply: Stage<Committed>,
    ) {
        self.runtime.get_or_init(Handle::current).clone().spawn(async move {
            while !self.has_ended.load(SeqCst) {
                let connections = eager::collect(|| {
                    run_inline(&driver);
                    run_inline(&apply);
                    run_inline(&driver);
                });
                let has_woken = HAS_WOKEN.replace(false);
                if connections.is_empty() && !log.needs_turn() && !driver.needs_turn() && !apply.needs_turn() {
                    self.work.notified().await;
                    continue;
                }
                // Answers leave first, then messages, and then this thread waits for the disk.
                match has_woken {
                    true => tokio::task::yield_now().await,
                    false => tokio::task::coop::consume_budget().await,
                }
                if !connections.run() {
                    tokio::task::yield_now().await;
                }
                if log.needs_turn() {
                    self.waits_for_disk.store(true, SeqCst);
                    // Waiting work of the other stages must not wait for the disk.
                    leave_to_thread(&driver);
                    leave_to_thread(&apply);
                    run_inline(&log);
                    self.waits_for_disk.store(false, SeqCst);
                }
            }
        });
    }
}

fn run_inline<T: Send + 'static>(stage: &Stage<T>) {
    IS_CURRENT.set(true);
    stage.run_inline();
    IS_CURRENT.set(false);
}

fn leave_to_thread<T: Send + 'static>(stage: &Stage<T>) {
    if stage.needs_turn() {
        stage.wake();
    }
}

#[cfg(test)]
mod tests;
