//! Threads that call sled: a call that hangs blocks one of them, never a thread of the member itself.
//!
//! The most recently used thread takes the next call. This saves memory: the allocator keeps freed memory for each
//! thread, so it is best to concentrate the work on a few threads.

use crate::allocator;
use crate::limits::{STORE_CALLS_WAITING_MAX, STORE_WORKERS, TIDY_INTERVAL};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::fmt;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread;

/// A job for a worker. It does the work, and returns a [`Delivery`] that sends the result. The worker marks itself as
/// idle before the delivery, so that the caller's next call goes to the same worker.
type Call = Box<dyn FnOnce() -> Delivery + Send>;

/// Sends the result of a call to its caller.
type Delivery = Box<dyn FnOnce()>;

/// The queue to the threads. They start with the first call and end when this is dropped.
#[derive(Default)]
pub(super) struct Workers {
    shared: OnceLock<Arc<Shared>>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Each thread waits on its own condition variable, so that a caller can choose which one wakes.
    arrived: [Condvar; STORE_WORKERS],
}

#[derive(Default)]
struct Queue {
    calls: VecDeque<Call>,
    /// The waiting threads, in the order in which they became idle.
    idle: Vec<usize>,
    is_closed: bool,
}

impl Workers {
    /// Lets one of the threads run `call`, and returns the channel for its result. If too many calls wait, the channel
    /// is closed at once.
    pub(super) fn start<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
        let (result_tx, result_rx) = sync_channel(1);
        self.push(Box::new(move || {
            let result = call();
            Box::new(move || drop(result_tx.send(result)))
        }));
        result_rx
    }

    /// Lets one of the threads run `call`, unless too many calls wait.
    pub(super) fn spawn(&self, call: impl FnOnce() + Send + 'static) {
        self.push(Box::new(move || {
            call();
            Box::new(|| {})
        }));
    }

    fn push(&self, call: Call) {
        let shared = self.shared.get_or_init(Shared::start);
        let mut queue = shared.queue.lock();
        // Each caller has one call at a time, so the queue is only this long if all threads hang.
        if queue.calls.len() >= STORE_CALLS_WAITING_MAX {
            return;
        }

        queue.calls.push_back(call);
        if let Some(thread) = queue.idle.pop() {
            drop(queue);
            shared.arrived[thread].notify_one();
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let Some(shared) = self.shared.get() else { return };
        shared.queue.lock().is_closed = true;
        for arrived in &shared.arrived {
            arrived.notify_one();
        }
    }
}

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workers").finish_non_exhaustive()
    }
}

impl Shared {
    fn start() -> Arc<Self> {
        let shared = Arc::new(Self::default());
        for number in 0..STORE_WORKERS {
            let shared = shared.clone();
            // If the thread cannot be started, the calls run into their time limit.
            let _ = thread::Builder::new().name("store".into()).spawn(move || shared.work(number));
        }
        shared
    }

    /// The main loop of the worker with this `number`. When it has been idle for a while, it frees the memory that its
    /// calls have left behind.
    fn work(&self, number: usize) {
        let mut queue = self.queue.lock();
        let mut is_tidy = true;
        loop {
            // The worker is still listed as idle unless a caller has woken it, so take it off the list.
            queue.idle.retain(|idle| *idle != number);
            if let Some(call) = queue.calls.pop_front() {
                is_tidy = false;
                let deliver = MutexGuard::unlocked(&mut queue, call);
                queue.idle.push(number);
                MutexGuard::unlocked(&mut queue, || {
                    deliver();
                    allocator::tidy_if_asked();
                });
                continue;
            }
            if queue.is_closed {
                return;
            }

            queue.idle.push(number);
            if is_tidy {
                self.arrived[number].wait(&mut queue);
            } else if self.arrived[number].wait_for(&mut queue, TIDY_INTERVAL).timed_out() {
                MutexGuard::unlocked(&mut queue, || {
                    super::sled::free_evicted();
                    allocator::tidy();
                });
                is_tidy = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    impl Workers {
        fn run<T: Send + 'static>(&self, timeout: Duration, call: impl FnOnce() -> T + Send + 'static) -> Option<T> {
            self.start(call).recv_timeout(timeout).ok()
        }
    }

    #[test]
    fn a_call_that_hangs_is_given_up_and_others_go_on() {
        let workers = Workers::default();
        let (release, hangs) = sync_channel::<()>(0);
        let hung = workers.run(Duration::from_millis(10), move || hangs.recv().is_ok());
        assert_eq!(hung, None);
        for n in 0..100 {
            assert_eq!(workers.run(Duration::from_secs(60), move || n), Some(n));
        }
        drop(release);
    }

    #[test]
    fn more_calls_than_may_wait_are_refused() {
        let workers = Workers::default();
        let (began, begun) = sync_channel(STORE_WORKERS);
        let gate = Arc::new(Mutex::new(()));
        let held = gate.lock();
        for _ in 0..STORE_WORKERS {
            let (gate, began) = (gate.clone(), began.clone());
            let hangs = move || began.send(()).map(|()| drop(gate.lock())).is_ok();
            assert_eq!(workers.run(Duration::ZERO, hangs), None);
        }
        (0..STORE_WORKERS).for_each(|_| begun.recv().unwrap());
        (0..STORE_CALLS_WAITING_MAX).for_each(|_| assert_eq!(workers.run(Duration::ZERO, || ()), None));
        assert_eq!(workers.run(Duration::MAX, || ()), None, "at once");
        drop(held);
        assert!(std::iter::repeat_with(|| workers.run(Duration::from_secs(60), || ())).any(|call| call.is_some()));
    }
}
