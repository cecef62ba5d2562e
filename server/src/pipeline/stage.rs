//! A stage of the pipeline: a queue of messages, a worker, and a thread for that worker.
//!
//! The worker handles all waiting messages in one *turn*. Waking the stage's thread for a short turn takes longer than
//! the turn itself, so other threads may run turns too. A message is either *sent*, which wakes the stage's thread, or
//! *offered*, which leaves the turn to the [fast path](super::fast_path).
//!
//! The worker is stored with the queue, under the same lock. A thread takes out the worker and the messages together,
//! and puts the worker back after the turn. So turns never overlap, and messages are handled in order, no matter which
//! thread runs them.

use crate::limits::TIDY_INTERVAL;
use crate::{allocator, fatal};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

/// The work of a stage.
pub trait Worker<T>: Send {
    /// Handles and removes all `messages`. There may be none.
    fn turn(&mut self, messages: &mut Vec<T>) -> Next;

    /// Whether a turn with these messages is short enough for the fast path.
    fn is_brief(&self, messages: &[T]) -> bool;
}

/// When a worker wants its next turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// At once.
    Now,
    /// With the next message.
    Message,
    /// With the next message that is not deferred, or at the deadline.
    Until {
        /// The latest time for the turn.
        deadline: Instant,
        /// The kinds of messages that are queued without triggering a turn. For example, the driver can do nothing with
        /// a new command until the current fsync ends.
        deferred: Kinds,
    },
    /// Never: the stage ends.
    Never,
}

/// A set of kinds of messages that a worker may defer. Each stage defines its own kinds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kinds {
    bits: u8,
}

impl Kinds {
    /// The empty set. A message that is offered with it is never deferred.
    pub const NONE: Self = Self { bits: 0 };

    /// Returns a set with a single kind, which is identified by a `number` from 0 to 7.
    pub const fn single(number: u8) -> Self {
        Self { bits: 1 << number }
    }

    /// Adds the kinds of `other`.
    pub const fn insert(&mut self, other: Self) {
        self.bits |= other.bits;
    }

    const fn overlaps(self, other: Self) -> bool {
        self.bits & other.bits != 0
    }
}

/// Why a message was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The queue is full.
    Full,
    /// The stage has ended.
    Closed,
}

/// A handle to a stage. It is cheap to clone.
pub struct Stage<T> {
    shared: Arc<Shared<T>>,
}

struct Shared<T> {
    name: &'static str,
    state: Mutex<State<T>>,
    /// The stage's thread waits here.
    wake: Condvar,
}

struct State<T> {
    messages: Vec<T>,
    /// The emptied vector of the last turn. The next turn reuses it as `messages`, which saves an allocation.
    spare: Vec<T>,
    /// `None` during a turn, before the start and after the end.
    worker: Option<Box<dyn Worker<T>>>,
    /// What the last turn has returned.
    next: Next,
    /// Whether the stage's own thread was asked to run the next turn.
    is_woken: bool,
    /// The deadline with which the stage's thread last went to sleep.
    sleeps_until: Option<Instant>,
}

impl<T> State<T> {
    fn has_work(&self) -> bool {
        !self.messages.is_empty() || self.next == Next::Now
    }

    /// Whether no turn is running, and the stage's thread is not about to run one.
    fn is_idle(&self) -> bool {
        self.worker.is_some() && !self.is_woken
    }

    /// Whether the stage's thread would sleep past the worker's deadline.
    fn would_oversleep(&self) -> bool {
        let Next::Until { deadline, .. } = self.next else { return false };
        self.sleeps_until.is_none_or(|wake_at| deadline < wake_at)
    }
}

impl<T> Clone for Stage<T> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<T: Send + 'static> Stage<T> {
    /// Makes the queue. Messages wait in it until [`Stage::spawn`].
    pub fn new(name: &'static str) -> Self {
        let state = State {
            messages: Vec::new(),
            spare: Vec::new(),
            worker: None,
            next: Next::Now,
            is_woken: true,
            sleeps_until: None,
        };
        Self { shared: Arc::new(Shared { name, state: Mutex::new(state), wake: Condvar::new() }) }
    }

    /// Starts the stage's thread, which gives the worker a first turn.
    pub fn spawn(&self, worker: impl Worker<T> + 'static) -> std::io::Result<JoinHandle<()>> {
        self.shared.state.lock().worker = Some(Box::new(worker));

        let stage = self.clone();
        std::thread::Builder::new().name(self.shared.name.to_owned()).spawn(move || stage.run_thread())
    }

    /// Queues a message, however long the queue is, and wakes the stage's thread. A stage that has ended drops it.
    pub fn send(&self, message: T) {
        let _ = self.offer(message, Kinds::NONE, usize::MAX);
        self.wake();
    }

    /// Queues a message. Returns whether the caller must arrange a turn, by [`Stage::run_inline`] or [`Stage::wake`].
    ///
    /// # Errors
    ///
    /// The queue already contains `bound` messages, or the stage has ended.
    pub fn offer(&self, message: T, kind: Kinds, bound: usize) -> Result<bool, Refused> {
        let mut state = self.shared.state.lock();
        if state.next == Next::Never {
            return Err(Refused::Closed);
        }
        if state.messages.len() >= bound {
            return Err(Refused::Full);
        }
        state.messages.push(message);

        // Only an idle stage needs a new turn. If a turn is running, its thread checks the queue again afterwards.
        let is_deferred = matches!(state.next, Next::Until { deferred, .. } if deferred.overlaps(kind));
        Ok(state.is_idle() && !is_deferred)
    }

    /// Gives the next turn to the stage's thread.
    pub fn wake(&self) {
        let was_woken = std::mem::replace(&mut self.shared.state.lock().is_woken, true);
        if !was_woken {
            self.shared.wake.notify_one();
        }
    }

    /// Whether there is work that the stage's thread will not do by itself.
    pub fn needs_turn(&self) -> bool {
        let state = self.shared.state.lock();
        state.has_work() && state.is_idle()
    }

    /// Runs a turn on the caller's thread if it is brief, and otherwise wakes the stage's thread.
    ///
    /// The caller must repeat this while [`Stage::needs_turn`], because messages may arrive during the turn.
    pub fn run_inline(&self) {
        let mut state = self.shared.state.lock();
        if !state.has_work() || !state.is_idle() {
            return;
        }

        if state.worker.as_ref().is_some_and(|worker| worker.is_brief(&state.messages)) {
            self.turn(&mut state);
        } else {
            state.is_woken = true;
        }

        if state.is_woken || state.would_oversleep() {
            drop(state);
            self.shared.wake.notify_one();
        }
    }

    /// The loop of the stage's thread.
    fn run_thread(&self) {
        let mut state = self.shared.state.lock();
        // Whether this thread has run a turn since it last returned its freed memory to the system.
        let mut needs_tidy = false;

        while state.next != Next::Never {
            if state.is_woken && state.worker.is_some() {
                state.is_woken = false;
                self.turn(&mut state);
                state.is_woken |= state.has_work();
                needs_tidy = true;
            } else if !state.is_woken
                && let Next::Until { deadline, .. } = state.next
            {
                self.sleep_until(&mut state, deadline);
            } else {
                self.sleep(&mut state, &mut needs_tidy);
            }
        }

        // Dropping a message drops the sender of its answer, which tells the waiting client that none will come.
        let worker = state.worker.take();
        let messages = std::mem::take(&mut state.messages);
        drop(state);
        drop(worker);
        drop(messages);
    }

    /// Sleeps until the deadline. If it has already passed, claims the next turn for this thread instead.
    ///
    /// Waking up does not claim the turn yet. The caller checks the deadline again, because a turn on another thread
    /// may have moved it.
    fn sleep_until(&self, state: &mut MutexGuard<'_, State<T>>, deadline: Instant) {
        if Instant::now() >= deadline {
            state.is_woken = true;
            return;
        }

        state.sleeps_until = Some(deadline);
        self.shared.wake.wait_until(state, deadline);
    }

    /// Sleeps until the thread is notified. After [`TIDY_INTERVAL`] without work, the thread returns its freed memory
    /// to the system.
    fn sleep(&self, state: &mut MutexGuard<'_, State<T>>, needs_tidy: &mut bool) {
        state.sleeps_until = None;
        if !*needs_tidy {
            self.shared.wake.wait(state);
            return;
        }

        if self.shared.wake.wait_for(state, TIDY_INTERVAL).timed_out() {
            MutexGuard::unlocked(state, allocator::tidy);
            *needs_tidy = false;
        }
    }

    /// Runs one turn on the caller's thread. The lock is released meanwhile.
    fn turn(&self, state: &mut MutexGuard<'_, State<T>>) {
        let mut worker = state.worker.take().expect("no other turn runs");
        let spare = std::mem::take(&mut state.spare);
        let mut messages = std::mem::replace(&mut state.messages, spare);

        state.next = MutexGuard::unlocked(state, || {
            allocator::tidy_if_asked();
            fatal::essential(self.shared.name, || worker.turn(&mut messages))
        });
        debug_assert!(messages.is_empty(), "a turn removes all its messages");

        state.worker = Some(worker);
        state.spare = messages;
        if state.next == Next::Never {
            // The stage's thread has to wake up in order to end.
            state.is_woken = true;
        }
    }

    /// Takes the waiting messages of a stage without a worker.
    #[cfg(test)]
    pub(crate) fn take(&self) -> Vec<T> {
        std::mem::take(&mut self.shared.state.lock().messages)
    }
}

/// A worker for tests: its function handles one message, and returns whether the stage goes on.
#[cfg(test)]
pub(crate) struct Each<F>(pub(crate) F);

#[cfg(test)]
impl<T, F: FnMut(T) -> bool + Send> Worker<T> for Each<F> {
    fn turn(&mut self, messages: &mut Vec<T>) -> Next {
        if messages.drain(..).all(&mut self.0) { Next::Message } else { Next::Never }
    }

    fn is_brief(&self, messages: &[T]) -> bool {
        messages.len() == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_order_whichever_thread_runs_the_turn() {
        let (stage, (seen, all)) = (Stage::new("stage"), std::sync::mpsc::channel());
        let worker = Each(move |n: u32| seen.send((n, std::thread::current().id())).is_ok() && n < 20_000);
        let thread = stage.spawn(worker).unwrap();
        let mut threads = std::collections::HashSet::new();
        for first in (1..=20_000).step_by(10) {
            for n in first..first + 10 {
                if n % 37 == 0 {
                    stage.send(n);
                } else if stage.offer(n, Kinds::NONE, 10).unwrap() {
                    stage.run_inline();
                }
            }
            for (wanted, (n, thread)) in (first..first + 10).zip(&all) {
                assert_eq!(n, wanted);
                threads.insert(thread);
            }
        }
        thread.join().unwrap();
        assert_eq!(threads.len(), 2);
        assert_eq!(stage.offer(0, Kinds::NONE, 10), Err(Refused::Closed));
    }

    #[test]
    fn an_earlier_deadline_from_an_inline_turn_reaches_the_sleeping_thread() {
        use std::time::Duration;
        /// Wants a turn soon after each message, and reports the turns without one.
        struct Timer(std::sync::mpsc::Sender<()>);
        impl Worker<()> for Timer {
            fn turn(&mut self, messages: &mut Vec<()>) -> Next {
                let millis = if messages.pop().is_some() { 1 } else { self.0.send(()).map_or(0, |()| 3_600_000) };
                Next::Until { deadline: Instant::now() + Duration::from_millis(millis), deferred: Kinds::NONE }
            }

            fn is_brief(&self, _: &[()]) -> bool {
                true
            }
        }
        let (stage, (turned, turns)) = (Stage::new("stage"), std::sync::mpsc::channel());
        stage.spawn(Timer(turned)).unwrap();
        turns.recv().unwrap();
        while stage.shared.state.lock().sleeps_until.is_none() {
            std::thread::yield_now();
        }
        assert!(stage.offer((), Kinds::NONE, 1).unwrap());
        stage.run_inline();
        turns.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn a_full_queue_refuses_offered_messages_and_takes_sent_ones() {
        let stage = Stage::new("stage");
        assert!(stage.offer(1, Kinds::NONE, 1).is_ok());
        assert_eq!(stage.offer(2, Kinds::NONE, 1), Err(Refused::Full));
        stage.send(3);
        assert_eq!(stage.take(), [1, 3]);
    }
}
