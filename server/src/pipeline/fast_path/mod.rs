//! The fast path: one tokio task that runs the brief turns of the driver, WAL and apply stages.
//!
//! Each handover between threads costs a wake-up. Under load a batch shares that cost, but a single client would pay it
//! four times for each write. So on an idle member, the thread that has received a write also proposes, fsyncs, applies
//! and answers it. Longer turns go to the stages' own threads.
//!
//! The task blocks its thread during an fsync, which may hang. The driver's own thread then takes the driver's turns,
//! and another thread of the runtime polls the sockets.
//!
//! `docs/internals/fast-path.md` lists what this design assumes of tokio.

use super::stage::Stage;
use crate::fast_path_tasks;
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;
use tokio::sync::Notify;

thread_local! {
    /// Whether this thread is running a turn for the fast path.
    static IS_CURRENT: Cell<bool> = const { Cell::new(false) };
    /// Whether a turn on this thread has woken a task of the runtime.
    static HAS_WOKEN_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Whether the current thread is running a turn on the fast path. If so, the caller need not wake any stage, because
/// the fast path checks all stages after the turn.
pub fn is_current() -> bool {
    IS_CURRENT.get()
}

/// Records that a turn has woken another tokio task. tokio schedules that task on the current thread, so the fast path
/// must yield to let it run.
pub(super) fn note_woken_task() {
    HAS_WOKEN_TASK.set(true);
}

/// The state that the task shares with the driver and its handles.
#[derive(Default)]
pub(super) struct FastPath {
    /// Unset until the task is started.
    runtime: OnceLock<Handle>,
    /// Wakes the task.
    work: Notify,
    /// Whether the task is blocking its thread in a turn of the WAL.
    waits_for_disk: AtomicBool,
    has_ended: AtomicBool,
}

impl FastPath {
    /// Arranges a turn of the driver: on the fast path, or on the driver's thread while the task waits for the disk.
    pub(super) fn schedule(&self, driver: &Stage<impl Send + 'static>) {
        if is_current() {
            return;
        }

        if self.waits_for_disk.load(SeqCst) {
            driver.wake();
        } else {
            self.work.notify_one();
        }
    }

    /// Whether the task may block its thread on the disk. That requires a second worker thread to serve the network.
    pub(super) fn may_block(&self) -> bool {
        self.runtime.get().is_some_and(|runtime| runtime.metrics().num_workers() > 1)
    }

    /// Makes sure that the sockets are polled while the disk hangs. The driver calls this at each tick.
    ///
    /// Only one idle thread of the runtime polls the sockets, and that thread may be the one that now waits for the
    /// disk. Spawning an empty task wakes another thread, which takes the sockets over.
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
    pub(super) fn spawn<D, W, A>(self: Arc<Self>, driver: Stage<D>, wal: Stage<W>, apply: Stage<A>)
    where
        D: Send + 'static,
        W: Send + 'static,
        A: Send + 'static,
    {
        let runtime = self.runtime.get_or_init(Handle::current).clone();
        runtime.spawn(async move {
            while !self.has_ended.load(SeqCst) {
                // The driver runs a second time to handle the `Applied` input that apply has just sent it.
                let peer_connections = fast_path_tasks::collect(|| {
                    run_inline(&driver);
                    run_inline(&apply);
                    run_inline(&driver);
                });
                let has_woken_task = HAS_WOKEN_TASK.replace(false);

                let has_work =
                    !peer_connections.is_empty() || wal.needs_turn() || driver.needs_turn() || apply.needs_turn();
                if !has_work {
                    self.work.notified().await;
                    continue;
                }

                // First yield to the woken tasks, so that they send their responses to clients. If there are none,
                // still yield now and then, so that a busy fast path does not starve the connections.
                if has_woken_task {
                    tokio::task::yield_now().await;
                } else {
                    tokio::task::coop::consume_budget().await;
                }

                // Next, send the messages to peers.
                let has_polled_all = peer_connections.run();
                if !has_polled_all {
                    tokio::task::yield_now().await;
                }

                // Block on the disk last. Hand any work of the other stages to their own threads first, so that the
                // fsync does not delay it.
                if wal.needs_turn() {
                    self.waits_for_disk.store(true, SeqCst);
                    leave_to_thread(&driver);
                    leave_to_thread(&apply);
                    run_inline(&wal);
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

/// Wakes a stage's own thread, if the stage has work.
fn leave_to_thread<T: Send + 'static>(stage: &Stage<T>) {
    if stage.needs_turn() {
        stage.wake();
    }
}

#[cfg(test)]
mod tests;
