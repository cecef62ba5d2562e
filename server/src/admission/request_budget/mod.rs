//! A deadline and a memory budget for *unfinished input*: anything that has begun to arrive and is not complete.
//!
//! Such input is an HTTP/1 head, an HTTP/2 frame or header block, a body, or a message of gRPC or WebSocket. Each
//! reader bounds the size of one input, but a thousand clients that stop in the middle would still take gigabytes.
//!
//! So a reader that has to wait reports to a [`Budget`] how many bytes it holds. A request that arrives in one piece
//! costs nothing here. If an input stalls, or the budget is exceeded, an input is *abandoned*: its reader drops it and
//! fails. Pausing the reader would not help. Its bytes would stay in the buffers of the HTTP/2 library, and block the
//! other streams of its connection.

pub mod bodies;

use super::pool::{POOL, Pool};
use crate::config::limits::{
    UNFINISHED_OVERHEAD_BYTES, UNFINISHED_SLOW_AFTER, UNFINISHED_SMALL_BYTES, UNFINISHED_STEP_BYTES, UNFINISHED_TIMEOUT,
};
use crate::config::shares::Shares;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use tokio::time::{Instant, Sleep};

/// The budget of all listeners for clients and metrics, which is a part of the pool.
pub static CLIENTS: Budget = Budget::in_pool(&POOL);

/// The budget of other members. It is separate, so that clients cannot use it up.
pub static PEERS: Budget = Budget::new(usize::MAX);

/// The budget of raft messages. It is unlimited, because a committed entry must arrive however little memory this
/// member has. Each peer has only a few streams, and `PEER_MESSAGE_BYTES_MAX` bounds the message on each.
static REPLICATION: Budget = Budget::new(usize::MAX);

/// Sizes the pool and the budgets of this process.
pub fn configure(shares: &Shares) {
    POOL.resize(shares.pool);
    PEERS.inputs.lock().bytes_max = usize::try_from(shares.peer_requests).unwrap_or(usize::MAX);
}

/// Why an input is abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Abandoned {
    /// Its deadline has passed.
    #[error("the rest of the request did not arrive within {UNFINISHED_TIMEOUT:?}")]
    Stalled,
    /// The budget is used up.
    #[error("too many requests are arriving at once")]
    Crowded,
}

/// One reader's account in a budget. It tracks one input at a time.
pub struct Unfinished {
    budget: &'static Budget,
    /// `None` until the reader has to wait for its current input.
    wait: Option<Wait>,
}

struct Wait {
    /// The input's id in the budget.
    id: u64,
    deadline: Pin<Box<Sleep>>,
    /// The input's size when the deadline was set.
    bytes_at_last_progress: usize,
}

impl Unfinished {
    /// Makes the account of a reader that waits for nothing yet.
    pub fn within(budget: &'static Budget) -> Self {
        Self { budget, wait: None }
    }

    /// Reports that the reader waits with `bytes` in memory. Returns `Ready` when the reader must drop them and fail.
    pub fn poll_abandoned(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<Abandoned> {
        let inputs = &self.budget.inputs;
        let now = Instant::now();
        let wait = self.wait.get_or_insert_with(|| Wait {
            id: inputs.lock().begin(now, cx.waker()),
            deadline: Box::pin(tokio::time::sleep_until(now + UNFINISHED_TIMEOUT)),
            bytes_at_last_progress: bytes,
        });

        let has_room = self.budget.change(|inputs| inputs.resize(wait.id, bytes, now, cx.waker()));
        if !has_room {
            return Poll::Ready(Abandoned::Crowded);
        }

        // The deadline is extended only once per `UNFINISHED_STEP_BYTES` received, so a trickle of bytes cannot keep an
        // input alive.
        if bytes >= wait.bytes_at_last_progress + UNFINISHED_STEP_BYTES {
            wait.bytes_at_last_progress = bytes;
            wait.deadline.as_mut().reset(now + UNFINISHED_TIMEOUT);
        }
        wait.deadline.as_mut().poll(cx).map(|()| Abandoned::Stalled)
    }

    /// Awaits `more`, the next part of an input of which the reader has `bytes` in memory.
    ///
    /// # Errors
    ///
    /// The input is abandoned. The reader must drop it and fail.
    pub async fn wait_for<T>(&mut self, more: impl Future<Output = T>, bytes: usize) -> Result<T, Abandoned> {
        let mut more = pin!(more);
        poll_fn(|cx| match more.as_mut().poll(cx) {
            Poll::Ready(part) => Poll::Ready(Ok(part)),
            Poll::Pending => self.poll_abandoned(cx, bytes).map(Err),
        })
        .await
    }

    /// Reports that the input is complete. The next one gets a deadline of its own.
    #[inline]
    pub fn finish(&mut self) {
        if let Some(wait) = self.wait.take() {
            self.budget.change(|inputs| inputs.remove(wait.id));
        }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.finish();
    }
}

/// A bound on the bytes that unfinished inputs hold together.
pub struct Budget {
    inputs: Mutex<Inputs>,
    /// The pool that sets the bound, and counts the bytes.
    pool: Option<&'static Pool>,
}

impl Budget {
    const fn new(bytes_max: usize) -> Self {
        Self { inputs: Mutex::new(Inputs { bytes_max, bytes: 0, last_id: 0, waiting: BTreeMap::new() }), pool: None }
    }

    const fn in_pool(pool: &'static Pool) -> Self {
        let mut budget = Self::new(0);
        budget.pool = Some(pool);
        budget
    }

    fn change<T>(&self, change: impl FnOnce(&mut Inputs) -> T) -> T {
        let mut inputs = self.inputs.lock();
        let Some(pool) = self.pool else { return change(&mut inputs) };

        inputs.bytes_max = pool.incomplete_bytes_max();
        let result = change(&mut inputs);
        pool.set_incomplete_bytes(inputs.bytes);
        result
    }

    /// The bytes of all unfinished inputs.
    pub fn used(&self) -> usize {
        self.inputs.lock().bytes
    }
}

/// The unfinished inputs of one budget.
///
/// Invariant: `bytes` is the sum over `waiting`. An input that is evicted leaves `waiting` at once, and its reader
/// learns of that at its next report.
struct Inputs {
    bytes_max: usize,
    bytes: usize,
    last_id: u64,
    /// The inputs by id. Ids increase, so the oldest input comes first.
    waiting: BTreeMap<u64, Input>,
}

struct Input {
    bytes: usize,
    began: Instant,
    reader: Waker,
}

impl Inputs {
    /// Adds an empty input, and returns its id.
    fn begin(&mut self, now: Instant, reader: &Waker) -> u64 {
        self.last_id += 1;
        self.waiting.insert(self.last_id, Input { bytes: 0, began: now, reader: reader.clone() });
        self.last_id
    }

    /// Sets the size of an input, and makes room for it. Returns false if the input is evicted now, or has been evicted
    /// earlier.
    ///
    /// Room is made by evicting the oldest inputs, but only if they are slow or this input is small. Otherwise this
    /// input is evicted itself. If any input could evict any other, a burst of large requests would never complete.
    fn resize(&mut self, id: u64, bytes: usize, now: Instant, reader: &Waker) -> bool {
        let Some(input) = self.waiting.get_mut(&id) else { return false };
        input.reader.clone_from(reader);
        self.bytes -= input.bytes;
        input.bytes = bytes + UNFINISHED_OVERHEAD_BYTES;
        self.bytes += input.bytes;

        let is_small = bytes <= UNFINISHED_SMALL_BYTES;
        while self.bytes > self.bytes_max
            && let Some((&oldest_id, oldest)) = self.waiting.first_key_value()
        {
            let is_oldest_slow = now >= oldest.began + UNFINISHED_SLOW_AFTER;
            let may_evict_oldest = is_small || is_oldest_slow;
            if oldest_id == id || !may_evict_oldest {
                self.remove(id);
                return false;
            }

            oldest.reader.wake_by_ref();
            self.remove(oldest_id);
        }
        true
    }

    /// Removes an input, unless it was evicted before.
    fn remove(&mut self, id: u64) {
        if let Some(input) = self.waiting.remove(&id) {
            self.bytes -= input.bytes;
        }
        debug_assert!(self.bytes == 0 || !self.waiting.is_empty(), "only waiting inputs count");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: usize = 1 << 20;

    /// A budget that two large inputs, 1 and 2, fill.
    fn full(began: Instant) -> Inputs {
        let mut inputs = Budget::new(2 * (LARGE + UNFINISHED_OVERHEAD_BYTES)).inputs.into_inner();
        assert!(add(&mut inputs, LARGE, began) && add(&mut inputs, LARGE, began));
        inputs
    }

    fn add(inputs: &mut Inputs, bytes: usize, now: Instant) -> bool {
        let number = inputs.begin(now, Waker::noop());
        inputs.resize(number, bytes, now, Waker::noop())
    }

    #[test]
    fn a_full_budget_gives_up_the_oldest_input_if_it_is_slow_or_the_new_one_is_small() {
        let began = Instant::now();
        for (bytes, now, left) in
            [(LARGE, began, [1, 2]), (1, began, [2, 3]), (LARGE, began + UNFINISHED_SLOW_AFTER, [2, 3])]
        {
            let mut inputs = full(began);
            assert_eq!(add(&mut inputs, bytes, now), left.contains(&3));
            assert!(inputs.waiting.keys().eq(&left));
            assert_eq!(inputs.resize(1, LARGE, now, Waker::noop()), left.contains(&1));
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
        assert_eq!(BUDGET.inputs.lock().bytes, 0);
    }
}
