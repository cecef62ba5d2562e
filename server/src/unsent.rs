//! One bound of memory for all responses and watch events that wait for their clients.
//!
//! Each connection has an [`Outbox`], and a response counts there until the socket has taken it. A connection that
//! holds its share waits before it makes the next response, so backpressure stalls only its own client. If many
//! connections together use up the budget, [`Budget::shed`] closes those that have stopped reading.

use crate::limits::{
    UNSENT_BYTES_MAX, UNSENT_CONNECTION_BYTES_MIN, UNSENT_FREE_BYTES, UNSENT_MEMORY_SHARE, UNSENT_PIECE_BYTES,
    UNSENT_SMALL_BYTES, UNSENT_STALLS_MAX,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// The budget of this process.
pub static BUDGET: Budget = Budget::new(UNSENT_BYTES_MAX);

/// Sizes the budget of this process.
pub fn configure(memory_limit: u64) {
    let share = usize::try_from(memory_limit / UNSENT_MEMORY_SHARE).unwrap_or(usize::MAX);
    BUDGET.bytes_max.store(share.min(UNSENT_BYTES_MAX), Relaxed);
}

/// The bytes that all connections hold.
#[derive(Debug)]
pub struct Budget {
    bytes_max: AtomicUsize,
    used: AtomicUsize,
    /// Responses that wait for room; only the first of each lane listens to `released`.
    waiting: AtomicUsize,
    released: Notify,
    outboxes: Mutex<Vec<Weak<Outbox>>>,
}

impl Budget {
    const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max: AtomicUsize::new(bytes_max),
            used: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            released: Notify::const_new(),
            outboxes: Mutex::new(Vec::new()),
        }
    }

    /// The bound, in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max.load(Relaxed)
    }

    /// The bytes that wait for clients.
    pub fn used(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// The bytes that are left.
    pub fn room(&self) -> usize {
        self.bytes_max().saturating_sub(self.used())
    }

    /// Makes the outbox of a new connection.
    pub fn outbox(&'static self) -> Arc<Outbox> {
        let (lanes, held, has_progressed, stalls, closed) = Default::default();
        let outbox = Arc::new(Outbox { budget: self, lanes, held, has_progressed, stalls, closed });
        let mut outboxes = self.outboxes.lock();
        if outboxes.len() == outboxes.capacity() {
            outboxes.retain(|outbox| outbox.strong_count() > 0);
        }
        outboxes.push(Arc::downgrade(&outbox));
        outbox
    }

    /// Counts a piece that several connections share, until the last one has sent it.
    pub fn share(&'static self, piece: Bytes) -> Bytes {
        Bytes::from_owner(Guarded(self.take(piece.len()), piece))
    }

    /// Closes stalled connections; call it once a second.
    ///
    /// While the budget is used up, it closes those that hold most, until a quarter would be free. If the process is
    /// short of memory it closes all, since their open calls take memory outside the budget.
    pub fn shed(&self, is_memory_short: impl FnOnce() -> bool) {
        if self.used() == 0 {
            return;
        }
        let mut outboxes: Vec<_> = self.outboxes.lock().iter().filter_map(Weak::upgrade).collect();
        outboxes.retain(|outbox| outbox.count_stall() >= UNSENT_STALLS_MAX);
        outboxes.sort_by_cached_key(|outbox| Reverse(outbox.held.load(Relaxed)));
        let mut excess = if !outboxes.is_empty() && is_memory_short() {
            tracing::warn!(connections = outboxes.len(), "memory runs short: closing connections that are not read");
            usize::MAX
        } else if self.room() == 0 {
            self.used().saturating_sub(self.bytes_max() / 4 * 3)
        } else {
            0
        };
        for outbox in outboxes {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(outbox.held.load(Relaxed));
            outbox.closed.notify_one();
        }
    }

    fn take(&'static self, bytes: usize) -> Used {
        self.used.fetch_add(bytes, SeqCst);
        Used(self, bytes)
    }
}

/// Bytes of a budget, until this is dropped.
#[derive(Debug)]
struct Used(&'static Budget, usize);

impl Drop for Used {
    fn drop(&mut self) {
        self.0.used.fetch_sub(self.1, SeqCst);
        if self.0.waiting.load(SeqCst) > 0 {
            self.0.released.notify_waiters();
        }
    }
}

/// The bytes that one connection holds.
#[derive(Debug)]
pub struct Outbox {
    budget: &'static Budget,
    /// Small and large responses. Watch events are in neither, so an unread watch does not stall its client's reads.
    lanes: [Lane; 2],
    /// All bytes, shared ones included.
    held: AtomicUsize,
    has_progressed: AtomicBool,
    /// Checks in a row that found bytes and no progress.
    stalls: AtomicU32,
    closed: Notify,
}

#[derive(Debug, Default)]
struct Lane {
    held: AtomicUsize,
    /// Waiting responses take it in the order of their arrival.
    turn: tokio::sync::Mutex<()>,
}

impl Outbox {
    /// Counts a response of `bytes` if there is room now. A very small one needs no charge.
    pub fn try_charge(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        if bytes <= UNSENT_FREE_BYTES {
            return Some(Charge::default());
        }
        let _turn = self.lanes[lane_of(bytes)].turn.try_lock().ok()?;
        self.has_room(bytes).then(|| self.response(bytes))
    }

    /// Waits for room, and counts a response of `bytes`.
    pub async fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        if let Some(charge) = self.try_charge(bytes) {
            return charge;
        }
        let _turn = self.lanes[lane_of(bytes)].turn.lock().await;
        let _waiting = Waiting::begin(self.budget);
        loop {
            let released = self.budget.released.notified();
            if self.has_room(bytes) {
                return self.response(bytes);
            }
            released.await;
        }
    }

    /// Runs a read, and counts the `bytes` of its result. Without room the result is dropped, so that it holds no
    /// memory, and the read runs again once there is.
    pub async fn read<T, E, F: Future<Output = Result<T, E>>>(
        self: &Arc<Self>,
        read: impl Fn() -> F,
        bytes: impl Fn(&T) -> usize,
    ) -> Result<(T, Charge), E> {
        let mut reserved = None;
        loop {
            let needed = {
                let result = read().await?;
                let needed = bytes(&result);
                match reserved.take().map(|_reserved: Charge| self.response(needed)).or_else(|| self.try_charge(needed))
                {
                    Some(charge) => return Ok((result, charge)),
                    None => needed,
                }
            };
            reserved = Some(Box::pin(self.charge(needed)).await);
        }
    }

    /// Counts a message of `bytes`, of which `shared` are counted by [`Budget::share`]. Its producer, such as the watch
    /// hub, has left room for it.
    pub fn charge_admitted(self: &Arc<Self>, bytes: usize, shared: usize) -> Charge {
        self.hold(None, bytes, bytes - shared)
    }

    /// Notes that the client has taken something.
    pub fn note_progress(&self) {
        self.has_progressed.store(true, Relaxed);
    }

    /// Serves the connection until it must be closed.
    pub async fn unless_shed<E: From<&'static str>>(
        &self,
        serve: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        tokio::select! {
            biased;
            () = self.closed.notified() => Err("the client does not read, and its responses hold needed memory".into()),
            served = serve => served,
        }
    }

    /// A connection may hold a quarter of the budget while half of that is free, and then ever less.
    fn has_room(&self, bytes: usize) -> bool {
        let (held, bytes_max) = (self.lanes[lane_of(bytes)].held.load(SeqCst), self.budget.bytes_max());
        match self.budget.room() {
            0 => held == 0 && bytes <= UNSENT_SMALL_BYTES,
            room if room >= bytes_max / 2 + bytes => held == 0 || held + bytes <= bytes_max / 4,
            _ => held == 0 || held + bytes <= UNSENT_CONNECTION_BYTES_MIN,
        }
    }

    fn response(self: &Arc<Self>, bytes: usize) -> Charge {
        self.lanes[lane_of(bytes)].held.fetch_add(bytes, SeqCst);
        self.hold(Some(lane_of(bytes)), bytes, bytes)
    }

    fn hold(self: &Arc<Self>, lane: Option<usize>, bytes: usize, own: usize) -> Charge {
        self.held.fetch_add(bytes, Relaxed);
        Charge(Some(Held { outbox: self.clone(), lane, bytes, _used: self.budget.take(own) }))
    }

    fn count_stall(&self) -> u32 {
        let is_stalled = !self.has_progressed.swap(false, Relaxed) && self.held.load(Relaxed) > 0;
        let stalls = if is_stalled { self.stalls.load(Relaxed).saturating_add(1) } else { 0 };
        self.stalls.store(stalls, Relaxed);
        stalls
    }
}

fn lane_of(bytes: usize) -> usize {
    usize::from(bytes > UNSENT_SMALL_BYTES)
}

/// Counts a waiting response until it is dropped.
struct Waiting(&'static Budget);

impl Waiting {
    fn begin(budget: &'static Budget) -> Self {
        budget.waiting.fetch_add(1, SeqCst);
        Self(budget)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, SeqCst);
    }
}

/// The bytes of one response in its outbox, until this is dropped. The default has none.
#[derive(Debug, Default)]
pub struct Charge(Option<Held>);

#[derive(Debug)]
struct Held {
    outbox: Arc<Outbox>,
    lane: Option<usize>,
    bytes: usize,
    /// Dropped after the lane is updated, since it wakes the waiting responses.
    _used: Used,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.lane.map(|lane| self.outbox.lanes[lane].held.fetch_sub(self.bytes, SeqCst));
        self.outbox.held.fetch_sub(self.bytes, Relaxed);
        self.outbox.note_progress();
    }
}

impl Charge {
    /// Notes that the client has taken a part of the response.
    pub fn note_progress(&self) {
        self.0.iter().for_each(|held| held.outbox.note_progress());
    }

    /// Cuts a message into pieces that keep this charge until the last of them is sent.
    pub fn attach(self, mut message: Bytes) -> impl Iterator<Item = Bytes> {
        let charge = self.0.is_some().then(|| Arc::new(self));
        std::iter::from_fn(move || match &charge {
            _ if message.is_empty() => None,
            None => Some(std::mem::take(&mut message)),
            Some(charge) => {
                let piece = message.split_to(message.len().min(UNSENT_PIECE_BYTES));
                Some(guarded(piece, Progress(charge.clone())))
            }
        })
    }
}

/// Notes progress when it is dropped.
struct Progress(Arc<Charge>);

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.note_progress();
    }
}

/// Returns the same bytes; `guard` is dropped with them.
pub fn guarded(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Guarded(guard, bytes))
}

struct Guarded<G>(G, Bytes);

impl<G> AsRef<[u8]> for Guarded<G> {
    fn as_ref(&self) -> &[u8] {
        &self.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;

    const MIB: usize = 1 << 20;

    fn budget() -> &'static Budget {
        Box::leak(Box::new(Budget::new(16 * MIB)))
    }

    fn fill(outbox: &Arc<Outbox>) -> Vec<Charge> {
        std::iter::from_fn(|| outbox.try_charge(MIB)).collect()
    }

    #[test]
    fn a_connection_at_its_share_waits_and_stalls_neither_others_nor_its_own_small_responses() {
        let budget = budget();
        let (slow, other) = (budget.outbox(), budget.outbox());
        let mut held = fill(&slow);
        assert_eq!(held.len(), 4);
        let mut next = pin!(slow.charge(MIB));
        assert!(next.as_mut().now_or_never().is_none());
        assert!(other.try_charge(MIB).is_some() && slow.try_charge(UNSENT_SMALL_BYTES).is_some());
        held.pop();
        assert!(slow.try_charge(MIB).is_none(), "the waiting response goes first");
        assert!(next.now_or_never().is_some());
        drop(held);
        assert_eq!((budget.used(), budget.waiting.load(SeqCst)), (0, 0));
    }

    #[test]
    fn a_read_without_room_holds_no_result_and_runs_once_more() {
        let outbox = budget().outbox();
        let (held, result) = (fill(&outbox), Arc::new(()));
        let runs = AtomicU32::new(0);
        let read = || std::future::ready(Ok::<_, ()>((runs.fetch_add(1, Relaxed), result.clone())));
        let mut reading = pin!(outbox.read(read, |_| MIB));
        assert!(reading.as_mut().now_or_never().is_none());
        assert_eq!(Arc::strong_count(&result), 1);
        drop(held);
        let ((run, _), _charge) = reading.now_or_never().unwrap().unwrap();
        assert_eq!((run, outbox.budget.used()), (1, MIB));
    }

    #[test]
    fn a_used_up_budget_closes_the_largest_stalled_connections_and_none_that_reads() {
        let budget = budget();
        let outboxes: Vec<_> = (0..10).map(|_| budget.outbox()).collect();
        let held: Vec<_> = outboxes.iter().map(fill).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [4, 4, 1, 1, 1, 1, 1, 1, 1, 1]);
        let closed = || Vec::from_iter((0..10).filter(|at| outboxes[*at].closed.notified().now_or_never().is_some()));
        for _ in 0..UNSENT_STALLS_MAX {
            assert_eq!(closed(), [0; 0]);
            outboxes[0].note_progress();
            budget.shed(|| false);
        }
        assert_eq!(closed(), [1]);
    }

    #[test]
    fn a_shortage_of_memory_closes_all_stalled_connections_although_the_budget_has_room() {
        let budget = budget();
        let outboxes: Vec<_> = (0..4).map(|_| budget.outbox()).collect();
        let _held: Vec<_> = outboxes[..3].iter().map(|outbox| outbox.try_charge(MIB).unwrap()).collect();
        let closed = || Vec::from_iter((0..4).filter(|at| outboxes[*at].closed.notified().now_or_never().is_some()));
        (0..UNSENT_STALLS_MAX).for_each(|_| budget.shed(|| false));
        assert_eq!(closed(), [0; 0]);
        outboxes[0].note_progress();
        budget.shed(|| true);
        assert_eq!(closed(), [1, 2]);
    }

    #[test]
    fn a_message_counts_until_its_last_piece_is_dropped() {
        let outbox = budget().outbox();
        let message = Bytes::from_iter((0..MIB + 1).map(|at| at as u8));
        let mut pieces: Vec<_> = outbox.try_charge(MIB).unwrap().attach(message.clone()).collect();
        assert_eq!(pieces.concat(), message);
        pieces.truncate(1);
        assert_eq!((outbox.budget.used(), outbox.count_stall(), outbox.count_stall()), (MIB, 0, 1));
        pieces.clear();
        assert_eq!(outbox.budget.used(), 0);
    }
}
