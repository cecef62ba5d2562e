//! Threads that call sled: a call that hangs blocks one of them, never a thread of the member itself.

use crate::limits::{STORE_CALLS_WAITING_MAX, STORE_WORKERS};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::fmt;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

type Call = Box<dyn FnOnce() + Send>;

/// The queue to the threads. They start with the first call and end when this is dropped.
#[derive(Default)]
pub(super) struct Workers(OnceLock<Arc<Shared>>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    arrived: Condvar,
}

#[derive(Default)]
struct Queue {
    calls: VecDeque<Call>,
    is_closed: bool,
}

impl Workers {
    /// Lets one of the threads run `call`, and waits for its result; `None` if there is none after `timeout`.
    pub(super) fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (done, result) = sync_channel(1);
        self.spawn(move || drop(done.send(call())));
        result.recv_timeout(timeout).ok()
    }

    /// Lets one of the threads run `call`, unless too many calls wait.
    pub(super) fn spawn(&self, call: impl FnOnce() + Send + 'static) {
        let shared = self.0.get_or_init(Shared::start);
        let mut queue = shared.queue.lock();
        // Each caller has one call at a time, so the queue is only this long if all threads hang.
        if queue.calls.len() < STORE_CALLS_WAITING_MAX {
            queue.calls.push_back(Box::new(call));
            drop(queue);
            shared.arrived.notify_one();
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        if let Some(shared) = self.0.get() {
            shared.queue.lock().is_closed = true;
            shared.arrived.notify_all();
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
        for _ in 0..STORE_WORKERS {
            let own = shared.clone();
            // If the thread cannot be started, the calls run into their time limit.
            let _ = thread::Builder::new().name("store".into()).spawn(move || own.work());
        }
        shared
    }

    fn work(&self) {
        while let Some(call) = self.next() {
            call();
        }
    }

    fn next(&self) -> Option<Call> {
        let mut queue = self.queue.lock();
        loop {
            match queue.calls.pop_front() {
                None if !queue.is_closed => self.arrived.wait(&mut queue),
                next => return next,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
