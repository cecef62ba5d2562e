//! One deadline and one bound of memory for all input that has begun to arrive and is not complete: heads of HTTP/1, frames
//! and header blocks of HTTP/2, bodies, and messages of gRPC and WebSocket.
//!
//! Each reader bounds the size of one input, but a thousand clients that stop in the middle would take gigabytes. A reader
//! reports here only when it has to wait, so a request that arrives in one piece costs nothing.
//!
//! At the bound an input is given up; it does not wait. A reader that paused would leave its bytes in the buffers of the
//! HTTP/2 library, and block the other streams of its connection.

pub mod bodies;

use crate::config::Config;
use crate::config::limits::{
    UNFINISHED_BYTES_MAX, UNFINISHED_BYTES_MIN, UNFINISHED_MEMORY_SHARE, UNFINISHED_OVERHEAD_BYTES,
    UNFINISHED_REQUESTS_MIN, UNFINISHED_SMALL_BYTES, UNFINISHED_STEP_BYTES, UNFINISHED_TIMEOUT, UNFINISHED_YOUNG,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use tokio::time::{Instant, Sleep};

/// The budget of all listeners for clients and metrics.
pub static CLIENTS: Budget = Budget::new(UNFINISHED_BYTES_MIN);

/// The budget of other members, which clients must not be able to use up.
pub static PEERS: Budget = Budget::new(UNFINISHED_BYTES_MIN / 2);

/// The streams of raft messages have a deadline, but no budget: a committed entry must arrive, however little memory
/// this member was given. Each member has one stream for each lane, and `PEER_MESSAGE_BYTES_MAX` bounds its message.
static REPLICATION: Budget = Budget::new(usize::MAX);

/// Sizes the budgets of this process.
pub fn configure(config: &Config) {
    let share = usize::try_from(config.memory_limit / UNFINISHED_MEMORY_SHARE).unwrap_or(usize::MAX);
    let least = config.max_request_bytes.saturating_mul(UNFINISHED_REQUESTS_MIN);
    let bytes = share.clamp(UNFINISHED_BYTES_MIN, UNFINISHED_BYTES_MAX).max(least);
    CLIENTS.0.lock().bytes_max = bytes;
    PEERS.0.lock().bytes_max = bytes / 2;
}

/// Why an input is given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Abandoned {
    /// Its deadline has passed.
    #[error("the rest of the request did not arrive within {UNFINISHED_TIMEOUT:?}")]
    Stalled,
    /// The budget is used up.
    #[error("too many requests are arriving at once")]
    Crowded,
}

/// The input that one reader waits for.
pub struct Unfinished {
    budget: &'static Budget,
    wait: Option<Wait>,
}

struct Wait {
    /// The input's number in the budget.
    number: u64,
    deadline: Pin<Box<Sleep>>,
    /// The input's size when the deadline was set.
    bytes: usize,
}

impl Unfinished {
    /// Makes the account of a reader that waits for nothing yet.
    pub fn within(budget: &'static Budget) -> Self {
        Self { budget, wait: None }
    }

    /// Reports that the reader waits with `bytes` in memory; ready when it must drop them and fail.
    pub fn poll_abandoned(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<Abandoned> {
        let (budget, now) = (self.budget, Instant::now());
        let wait = self.wait.get_or_insert_with(|| Wait {
            number: budget.0.lock().begin(now, cx.waker()),
            deadline: Box::pin(tokio::time::sleep_until(now + UNFINISHED_TIMEOUT)),
            bytes,
        });
        if !budget.0.lock().hold(wait.number, bytes, now, cx.waker()) {
            return Poll::Ready(Abandoned::Crowded);
        }
        if bytes >= wait.bytes + UNFINISHED_STEP_BYTES {
            wait.bytes = bytes;
            wait.deadline.as_mut().reset(now + UNFINISHED_TIMEOUT);
        }
        wait.deadline.as_mut().poll(cx).map(|()| Abandoned::Stalled)
    }

    /// Waits for `more` with `bytes` in memory.
    ///
    /// - Errors: the reader must drop them and fail.
    pub async fn wait_for<T>(&mut self, more: impl Future<Output = T>, bytes: usize) -> Result<T, Abandoned> {
        let mut more = pin!(more);
        poll_fn(|cx| match more.as_mut().poll(cx) {
            Poll::Ready(more) => Poll::Ready(Ok(more)),
            Poll::Pending => self.poll_abandoned(cx, bytes).map(Err),
        })
        .await
    }

    /// Reports that the input is complete; the next one has a deadline of its own.
    #[inline]
    pub fn finish(&mut self) {
        if let Some(wait) = self.wait.take() {
            self.budget.0.lock().remove(wait.number);
        }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.finish();
    }
}

/// The bytes that unfinished inputs may hold together.
pub struct Budget(Mutex<Inputs>);

struct Inputs {
    bytes_max: usize,
    bytes: usize,
    begun: u64,
    /// By number, so the oldest comes first.
    waiting: BTreeMap<u64, Input>,
}

struct Input {
    bytes: usize,
    began: Instant,
    reader: Waker,
}

impl Budget {
    /// The bytes of all unfinished inputs.
    pub fn used(&self) -> usize {
        self.0.lock().bytes
    }

    const fn new(bytes_max: usize) -> Self {
        Self(Mutex::new(Inputs { bytes_max, bytes: 0, begun: 0, waiting: BTreeMap::new() }))
    }
}

impl Inputs {
    fn begin(&mut self, now: Instant, reader: &Waker) -> u64 {
        self.begun += 1;
        self.waiting.insert(self.begun, Input { bytes: 0, began: now, reader: reader.clone() });
        self.begun
    }

    /// Sets the size of an input, and makes room for it; returns whether it may stay.
    ///
    /// The oldest inputs give way if they are slow, or if this one is small. Otherwise this one does: in a crowd of large
    /// requests each would push out another, and none would end.
    fn hold(&mut self, number: u64, bytes: usize, now: Instant, reader: &Waker) -> bool {
        let Some(input) = self.waiting.get_mut(&number) else { return false };
        input.reader.clone_from(reader);
        let before = std::mem::replace(&mut input.bytes, bytes + UNFINISHED_OVERHEAD_BYTES);
        self.bytes = self.bytes - before + input.bytes;
        while self.bytes > self.bytes_max
            && let Some((&oldest, input)) = self.waiting.first_key_value()
        {
            let gives_way = bytes <= UNFINISHED_SMALL_BYTES || now >= input.began + UNFINISHED_YOUNG;
            if oldest == number || !gives_way {
                self.remove(number);
                return false;
            }
            input.reader.wake_by_ref();
            self.remove(oldest);
        }
        true
    }

    fn remove(&mut self, number: u64) {
        self.bytes -= self.waiting.remove(&number).map_or(0, |input| input.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: usize = 1 << 20;

    /// A budget that two large inputs, 1 and 2, fill.
    fn full(began: Instant) -> Inputs {
        let mut inputs = Budget::new(2 * (LARGE + UNFINISHED_OVERHEAD_BYTES)).0.into_inner();
        assert!(add(&mut inputs, LARGE, began) && add(&mut inputs, LARGE, began));
        inputs
    }

    fn add(inputs: &mut Inputs, bytes: usize, now: Instant) -> bool {
        let number = inputs.begin(now, Waker::noop());
        inputs.hold(number, bytes, now, Waker::noop())
    }

    #[test]
    fn a_full_budget_gives_up_the_oldest_input_if_it_is_slow_or_the_new_one_is_small() {
        let began = Instant::now();
        for (bytes, now, left) in
            [(LARGE, began, [1, 2]), (1, began, [2, 3]), (LARGE, began + UNFINISHED_YOUNG, [2, 3])]
        {
            let mut inputs = full(began);
            assert_eq!(add(&mut inputs, bytes, now), left.contains(&3));
            assert!(inputs.waiting.keys().eq(&left));
            assert_eq!(inputs.hold(1, LARGE, now, Waker::noop()), left.contains(&1));
            left.into_iter().for_each(|number| inputs.remove(number));
            assert_eq!(inputs.bytes, 0);
        }
    }

    #[tokio::test]
    async fn only_a_whole_step_of_progress_moves_the_deadline() {
        static BUDGET: Budget = Budget::new(LARGE);
        let mut unfinished = Unfinished::within(&BUDGET);
        let past = Instant::now();
        for (bytes, is_moved) in [(UNFINISHED_STEP_BYTES - 1, false), (UNFINISHED_STEP_BYTES, true)] {
            let cx = &mut Context::from_waker(Waker::noop());
            assert!(unfinished.poll_abandoned(cx, 0).is_pending());
            unfinished.wait.as_mut().unwrap().deadline.as_mut().reset(past);
            let _ = unfinished.poll_abandoned(cx, bytes);
            assert_eq!(unfinished.wait.as_ref().unwrap().deadline.deadline() > past, is_moved);
            unfinished.finish();
        }
        assert_eq!(BUDGET.0.lock().bytes, 0);
    }
}
