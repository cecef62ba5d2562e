//! Tasks that the [fast path](crate::pipeline::fast) polls itself after it has woken them: the connections to other members.
//!
//! The runtime wakes a second thread as soon as two tasks are ready. That takes longer than writing a message to its socket.

use crate::limits::EAGER_ROUNDS_MAX;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

thread_local! {
    /// `Some` during [`collect`].
    static WOKEN: RefCell<Option<Vec<Arc<Task>>>> = const { RefCell::new(None) };
}

/// Spawns eager tasks on the caller's runtime.
#[derive(Clone, Copy)]
pub struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        // A panic ends this task and not the fast path.
        let future = AssertUnwindSafe(future).catch_unwind().map(drop).boxed();
        tokio::spawn(Spawned(Arc::new(Task { future: Mutex::new(Some(future)), spawned: AtomicWaker::new() })));
    }
}

struct Task {
    /// `None` after its end.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    spawned: AtomicWaker,
}

impl Task {
    fn poll(self: &Arc<Self>, future: &mut Option<BoxFuture<'static, ()>>) -> Poll<()> {
        let waker = Waker::from(self.clone());
        future.take_if(|future| future.poll_unpin(&mut Context::from_waker(&waker)).is_ready());
        if future.is_some() { Poll::Pending } else { Poll::Ready(()) }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let collected = WOKEN.try_with(|woken| woken.borrow_mut().as_mut().map(|woken| woken.push(self.clone())));
        if collected != Ok(Some(())) {
            self.spawned.wake();
        }
    }
}

/// The runtime's side of a task.
struct Spawned(Arc<Task>);

impl Future for Spawned {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.spawned.register(cx.waker());
        self.0.poll(&mut self.0.future.lock())
    }
}

impl Drop for Spawned {
    /// The future holds wakers, which hold the task.
    fn drop(&mut self) {
        self.0.future.lock().take();
    }
}

/// Woken tasks. If this is dropped, the runtime polls them.
pub(crate) struct Woken(Vec<Arc<Task>>);

/// Runs `work`, and returns the eager tasks that it has woken.
pub(crate) fn collect(work: impl FnOnce()) -> Woken {
    WOKEN.set(Some(Vec::new()));
    work();
    Woken(WOKEN.take().unwrap_or_default())
}

impl Woken {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Polls the tasks, and those that they wake. Returns whether none is left to the runtime.
    pub(crate) fn run(mut self) -> bool {
        let mut is_done = true;
        for _ in 0..EAGER_ROUNDS_MAX {
            let tasks = std::mem::take(&mut self.0);
            self = collect(|| {
                for task in tasks {
                    if task.future.try_lock().is_none_or(|mut future| task.poll(&mut future).is_ready()) {
                        task.spawned.wake();
                        is_done = false;
                    }
                }
            });
        }
        is_done && self.is_empty()
    }
}

impl Drop for Woken {
    fn drop(&mut self) {
        self.0.iter().for_each(|task| task.spawned.wake());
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
        let (first, mut last) = chain(EAGER_ROUNDS_MAX).await;
        assert!(collect(|| first.send(1).unwrap()).run());
        assert_eq!(last.try_recv(), Ok(1));
    }

    #[tokio::test]
    async fn the_runtime_finishes_a_longer_chain() {
        let (first, mut last) = chain(EAGER_ROUNDS_MAX + 1).await;
        assert!(!collect(|| first.send(1).unwrap()).run());
        assert_eq!(last.recv().await, Some(1));
        collect(|| drop(first)).run();
        assert_eq!(last.recv().await, None);
    }
}
