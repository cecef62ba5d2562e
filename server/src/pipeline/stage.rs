//! A stage of the pipeline: a queue, a worker that takes all waiting messages in one turn, and a thread for that worker.
//!
//! A message is either *sent*, which wakes the thread, or *offered*, which leaves the turn to the [fast path](super::fast).
//! The worker is stored in the queue and taken out together with the messages, so turns never overlap and keep the order of
//! the messages, whichever thread runs them.

use crate::limits::TIDY_INTERVAL;
use crate::{allocator, fatal};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

/// The work of a stage.
pub trait Worker<T>: Send {
    /// Handles all `messages`; there may be none.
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
    /// With the next message that is not of these kinds, and at this time at the latest. A command, for example, gains nothing
    /// from a turn before the current fsync ends.
    Until(Instant, Kinds),
    /// Never: the stage ends.
    Never,
}

/// A set of kinds of messages that a worker may defer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kinds(u8);

impl Kinds {
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// The set of the `n`-th kind, of 8.
    pub const fn kind(n: u8) -> Self {
        Self(1 << n)
    }

    /// The union with `others` if `condition` holds, else this set.
    #[must_use]
    pub const fn with_if(self, condition: bool, others: Self) -> Self {
        Self(if condition { self.0 | others.0 } else { self.0 })
    }

    const fn contains(self, kind: Self) -> bool {
        kind.0 != 0 && self.0 & kind.0 == kind.0
    }
}

/// Why a message was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The queue is full.
    Full,
    /// The stage has ended.
    Closed,
}

/// A stage; cheap to clone.
pub struct Stage<T>(Arc<Shared<T>>);

struct Shared<T> {
    name: &'static str,
    state: Mutex<State<T>>,
    wake: Condvar,
}

struct State<T> {
    messages: Vec<T>,
    /// An empty list, kept for its memory.
    spare: Vec<T>,
    /// `None` during a turn, before the start and after the end.
    worker: Option<Box<dyn Worker<T>>>,
    next: Next,
    /// The next turn belongs to the thread.
    is_woken: bool,
    /// When the waiting thread wakes by itself.
    alarm: Option<Instant>,
}

impl<T> State<T> {
    fn has_work(&self) -> bool {
        !self.messages.is_empty() || self.next == Next::Now
    }
}

impl<T> Clone for Stage<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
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
            alarm: None,
        };
        Self(Arc::new(Shared { name, state: Mutex::new(state), wake: Condvar::new() }))
    }

    /// Starts the thread, which gives the worker a first turn.
    pub fn spawn(&self, worker: impl Worker<T> + 'static) -> std::io::Result<JoinHandle<()>> {
        self.0.state.lock().worker = Some(Box::new(worker));
        let stage = self.clone();
        std::thread::Builder::new().name(self.0.name.to_owned()).spawn(move || stage.run())
    }

    /// Queues a message for the thread, whatever the length of the queue. It is dropped if the stage has ended.
    pub fn send(&self, message: T) {
        let _ = self.offer(message, Kinds::NONE, usize::MAX);
        self.wake();
    }

    /// Queues a message. Returns whether the caller must schedule a turn, by [`Stage::run_inline`] or [`Stage::wake`].
    ///
    /// - Errors: `bound` messages wait already, or the stage has ended.
    pub fn offer(&self, message: T, kind: Kinds, bound: usize) -> Result<bool, Refused> {
        let mut state = self.0.state.lock();
        if state.next == Next::Never {
            return Err(Refused::Closed);
        }
        if state.messages.len() >= bound {
            return Err(Refused::Full);
        }
        state.messages.push(message);
        let is_deferred = matches!(state.next, Next::Until(_, deferred) if deferred.contains(kind));
        // A thread that runs a turn looks for more work afterwards.
        Ok(state.worker.is_some() && !state.is_woken && !is_deferred)
    }

    /// Gives the next turn to the thread.
    pub fn wake(&self) {
        if !std::mem::replace(&mut self.0.state.lock().is_woken, true) {
            self.0.wake.notify_one();
        }
    }

    /// Whether there is work that the thread will not do by itself.
    pub fn needs_turn(&self) -> bool {
        let state = self.0.state.lock();
        state.has_work() && state.worker.is_some() && !state.is_woken
    }

    /// Runs a turn on the caller's thread if it is brief, and else wakes the stage's thread. The caller repeats this while
    /// [`Stage::needs_turn`].
    pub fn run_inline(&self) {
        let mut state = self.0.state.lock();
        match &state.worker {
            Some(_) if state.is_woken || !state.has_work() => return,
            Some(worker) if worker.is_brief(&state.messages) => self.turn(&mut state),
            Some(_) => state.is_woken = true,
            None => return,
        }
        let needs_alarm = match state.next {
            Next::Until(deadline, _) => state.alarm.is_none_or(|alarm| deadline < alarm),
            _ => false,
        };
        if state.is_woken || state.next == Next::Never || needs_alarm {
            drop(state);
            self.0.wake.notify_one();
        }
    }

    fn run(&self) {
        let mut state = self.0.state.lock();
        let mut is_tidy = true;
        while state.next != Next::Never {
            if state.is_woken && state.worker.is_some() {
                state.is_woken = false;
                self.turn(&mut state);
                state.is_woken |= state.has_work();
                is_tidy = false;
            } else if let (Next::Until(deadline, _), false) = (state.next, state.is_woken) {
                // A turn on another thread may move the deadline meanwhile.
                state.is_woken = Instant::now() >= deadline;
                if !state.is_woken {
                    state.alarm = Some(deadline);
                    self.0.wake.wait_until(&mut state, deadline);
                }
            } else {
                state.alarm = None;
                if is_tidy {
                    self.0.wake.wait(&mut state);
                } else if self.0.wake.wait_for(&mut state, TIDY_INTERVAL).timed_out() {
                    MutexGuard::unlocked(&mut state, allocator::tidy);
                    is_tidy = true;
                }
            }
        }
        // A message may hold the sender of its answer: dropped, it tells the waiting client that none will come.
        let abandoned = (state.worker.take(), std::mem::take(&mut state.messages));
        drop(state);
        drop(abandoned);
    }

    fn turn(&self, state: &mut MutexGuard<'_, State<T>>) {
        let mut worker = state.worker.take().expect("no other turn runs");
        let spare = std::mem::take(&mut state.spare);
        let mut messages = std::mem::replace(&mut state.messages, spare);
        state.next = MutexGuard::unlocked(state, || {
            allocator::tidy_if_asked();
            fatal::essential(self.0.name, || worker.turn(&mut messages))
        });
        state.is_woken |= state.next == Next::Never;
        (state.worker, state.spare) = (Some(worker), messages);
    }

    /// Takes the waiting messages of a stage without a worker.
    #[cfg(test)]
    pub(crate) fn take(&self) -> Vec<T> {
        std::mem::take(&mut self.0.state.lock().messages)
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
                Next::Until(Instant::now() + Duration::from_millis(millis), Kinds::NONE)
            }

            fn is_brief(&self, _: &[()]) -> bool {
                true
            }
        }
        let (stage, (turned, turns)) = (Stage::new("stage"), std::sync::mpsc::channel());
        stage.spawn(Timer(turned)).unwrap();
        turns.recv().unwrap();
        while stage.0.state.lock().alarm.is_none() {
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
