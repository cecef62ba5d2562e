//! Tasks that the [fast path](crate::pipeline::fast_path) can poll itself: the connections to other members.
//!
//! When the driver sends to two peers, it wakes two tasks, and the runtime then wakes a second thread. That takes
//! longer than writing both messages to their sockets.
//!
//! So each task's future is stored behind a lock, where any thread can poll it, and it has a waker of its own. Normally
//! that waker wakes an ordinary tokio task, which polls the future. But while the fast path runs a turn, the waker only
//! adds the task to a list, and the fast path polls it afterwards. No wake-up is lost: each task on the list is either
//! polled, or woken on the runtime.

use crate::limits::FAST_PATH_POLL_ROUNDS_MAX;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

thread_local! {
    /// The tasks that this thread has woken during [`collect`]; `None` outside of it.
    static COLLECTED: RefCell<Option<Vec<Arc<Task>>>> = const { RefCell::new(None) };
}

/// Spawns tasks on the caller's runtime, in a form that the fast path can also poll.
#[derive(Clone, Copy)]
pub struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        // A panic must end only this task, and not the fast path that polls it.
        let future = AssertUnwindSafe(future).catch_unwind().map(drop).boxed();
        let task = Arc::new(Task { future: Mutex::new(Some(future)), runtime_waker: AtomicWaker::new() });
        tokio::spawn(RuntimeTask { task });
    }
}

struct Task {
    /// `None` once it has ended.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    /// Wakes the [`RuntimeTask`].
    runtime_waker: AtomicWaker,
}

impl Task {
    /// Polls `slot`, which is the locked `self.future`.
    fn poll_locked(self: &Arc<Self>, slot: &mut Option<BoxFuture<'static, ()>>) -> Poll<()> {
        if let Some(future) = slot {
            let waker = Waker::from(self.clone());
            ready!(future.poll_unpin(&mut Context::from_waker(&waker)));
        }
        *slot = None;
        Poll::Ready(())
    }

    /// Polls the future on this thread. Returns whether the runtime must poll the task too: because another thread
    /// holds the future, or because the future has ended.
    fn poll_inline(self: &Arc<Self>) -> bool {
        let Some(mut slot) = self.future.try_lock() else { return true };
        self.poll_locked(&mut slot).is_ready()
    }

    /// Adds the task to this thread's list. Returns false if the thread is not within [`collect`].
    fn try_collect(self: &Arc<Self>) -> bool {
        let add = |collected: &RefCell<Option<Vec<Arc<Self>>>>| {
            let mut collected = collected.borrow_mut();
            let Some(tasks) = collected.as_mut() else { return false };
            tasks.push(self.clone());
            true
        };
        // The list is gone if the thread is exiting.
        COLLECTED.try_with(add).unwrap_or(false)
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if !self.try_collect() {
            self.runtime_waker.wake();
        }
    }
}

/// The ordinary tokio task, which polls the future whenever the fast path does not.
struct RuntimeTask {
    task: Arc<Task>,
}

impl Future for RuntimeTask {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.task.runtime_waker.register(cx.waker());
        self.task.poll_locked(&mut self.task.future.lock())
    }
}

impl Drop for RuntimeTask {
    /// Breaks a cycle of references: the future holds wakers, and those hold the task.
    fn drop(&mut self) {
        self.task.future.lock().take();
    }
}

/// Tasks that were woken and not polled yet. If this is dropped, they are woken on the runtime instead.
pub(crate) struct Woken {
    tasks: Vec<Arc<Task>>,
}

/// Runs `work`, and returns the tasks of [`Executor`] that it has woken.
pub(crate) fn collect(work: impl FnOnce()) -> Woken {
    COLLECTED.set(Some(Vec::new()));
    work();
    Woken { tasks: COLLECTED.take().unwrap_or_default() }
}

impl Woken {
    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Polls the tasks, and then the tasks that they wake, for a bounded number of rounds. Returns true if no task is
    /// left for the runtime to poll.
    pub(crate) fn run(mut self) -> bool {
        let mut has_woken_runtime = false;
        for _ in 0..FAST_PATH_POLL_ROUNDS_MAX {
            let tasks = std::mem::take(&mut self.tasks);
            // The tasks that this round wakes are polled in the next one.
            self = collect(|| {
                for task in tasks {
                    let needs_runtime = task.poll_inline();
                    if needs_runtime {
                        task.runtime_waker.wake();
                        has_woken_runtime = true;
                    }
                }
            });
        }
        !has_woken_runtime && self.is_empty()
    }
}

impl Drop for Woken {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.runtime_waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::rt::Executor as _;
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    /// Tasks that each pass messages to the next one.
    async fn chain(tasks: usize) -> (UnboundedSender<u8>, UnboundedReceiver<u8>) {
        let (first, mut last) = unbounded_channel();
        for _ in 0..tasks {
            let (sender, next) = unbounded_channel();
            let mut receiver = std::mem::replace(&mut last, next);
            Executor.execute(async move {
                while let Some(message) = receiver.recv().await {
                    sender.send(message).unwrap();
                }
            });
        }
        first.send(0).unwrap();
        assert_eq!(last.recv().await, Some(0));
        (first, last)
    }

    #[tokio::test]
    async fn a_short_chain_of_tasks_runs_without_the_runtime() {
        let (first, mut last) = chain(FAST_PATH_POLL_ROUNDS_MAX).await;
        assert!(collect(|| first.send(1).unwrap()).run());
        assert_eq!(last.try_recv(), Ok(1));
    }

    #[tokio::test]
    async fn the_runtime_finishes_a_longer_chain() {
        let (first, mut last) = chain(FAST_PATH_POLL_ROUNDS_MAX + 1).await;
        assert!(!collect(|| first.send(1).unwrap()).run());
        assert_eq!(last.recv().await, Some(1));
        collect(|| drop(first)).run();
        assert_eq!(last.recv().await, None);
    }
}
