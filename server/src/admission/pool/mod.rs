//! One pool of memory for the requests of all clients, and for the responses and watch events that wait for them.
//!
//! A request counts while it is incomplete, and a large write until it is answered. Requests get what the responses
//! leave, and at least half of the pool, so that unread responses keep no client out. Beyond that they are refused.
//!
//! Each connection has an [`Outbox`], and a response counts there, as a [`Charge`], until the socket has taken it.
//!
//! A client may leave a range or a watch unread until another of its calls has returned. If that call waited for the
//! memory that the unread stream holds, the client would deadlock. So nothing waits for memory that a range or a watch
//! holds:
//!
//! - If the pool has no room for a range, the range is sent in pieces that fit its client's HTTP/2 flow-control
//!   window ([`Outbox::piece_turn`]).
//! - If the pool has no room for a watch's events, the watch later catches up from history.
//! - Any other response waits, but only for other responses in its *lane*. A connection has separate lanes for small
//!   and for large responses. These lanes keep draining, because gRPC libraries read such responses without the
//!   application's help.
//!
//! If connections together use up the pool or the process's memory, [`Pool::shed`] closes some.

mod shed;
mod socket;

pub use socket::Socket;

use crate::config::limits::POOL_BYTES_MAX;
use crate::limits::{
    MEMORY_CHECK_GROWTH, POOL_MARGIN_FRACTION, SOCKET_UNSENT_BYTES_MAX, SOCKET_UNSENT_SHARE,
    UNSENT_CONNECTION_BYTES_MIN, UNSENT_PIECE_BYTES, UNSENT_SMALL_BYTES, UNSENT_TINY_BYTES, WINDOWED_PIECES_MAX,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The pool of this process.
pub static POOL: Pool = Pool::new(POOL_BYTES_MAX as usize);

/// The bytes that all connections hold.
#[derive(Debug)]
pub struct Pool {
    bytes_max: AtomicUsize,
    /// The bytes of responses.
    used: AtomicUsize,
    /// The bytes of incomplete requests, and of large writes that are not answered yet.
    incomplete: AtomicUsize,
    writes: AtomicUsize,
    /// The part of `used` in the lanes of large responses.
    large: AtomicUsize,
    /// Set while memory is short. Even the smallest responses are then charged, so that a client which leaves them
    /// unread counts as stalled.
    charges_tiny_responses: AtomicBool,
    /// Notified when the number of connections or open calls has grown by `MEMORY_CHECK_GROWTH`.
    crowding: Notify,
    /// The number of responses that wait for `released`. At most one response per lane waits there; the others wait for
    /// the lane's `turn`.
    waiting: AtomicUsize,
    /// Notified when bytes return to the pool.
    released: Notify,
    outboxes: Mutex<Vec<Weak<Outbox>>>,
}

impl Pool {
    const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max: AtomicUsize::new(bytes_max),
            used: AtomicUsize::new(0),
            incomplete: AtomicUsize::new(0),
            writes: AtomicUsize::new(0),
            large: AtomicUsize::new(0),
            charges_tiny_responses: AtomicBool::new(false),
            crowding: Notify::const_new(),
            waiting: AtomicUsize::new(0),
            released: Notify::const_new(),
            outboxes: Mutex::new(Vec::new()),
        }
    }

    /// The bound, in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max.load(Relaxed)
    }

    /// Changes the bound.
    pub fn resize(&self, bytes_max: u64) {
        self.bytes_max.store(usize::try_from(bytes_max).unwrap_or(usize::MAX), Relaxed);
    }

    /// The bytes that wait for clients.
    pub fn response_bytes(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// The bytes of requests.
    pub fn request_bytes(&self) -> usize {
        self.incomplete.load(Relaxed) + self.writes.load(Relaxed)
    }

    /// The bytes that are left.
    pub fn room(&self) -> usize {
        self.bytes_max().saturating_sub(self.response_bytes() + self.request_bytes())
    }

    /// The bytes that all requests together may hold.
    fn request_bytes_max(&self) -> usize {
        self.bytes_max().saturating_sub(self.response_bytes()).max(self.bytes_max() / 2)
    }

    fn margin(&self) -> usize {
        self.bytes_max() / POOL_MARGIN_FRACTION
    }

    /// The bytes that incomplete requests may hold. However many writes wait, that is enough for small requests.
    pub(super) fn incomplete_bytes_max(&self) -> usize {
        self.request_bytes_max().saturating_sub(self.writes.load(Relaxed) + self.margin()).max(self.margin())
    }

    pub(super) fn set_incomplete_bytes(&self, bytes: usize) {
        self.incomplete.store(bytes, Relaxed);
    }

    /// The bound on the unsent bytes that the kernel holds for one client.
    pub fn socket_bytes_max(&self) -> u32 {
        (self.bytes_max() / SOCKET_UNSENT_SHARE).min(SOCKET_UNSENT_BYTES_MAX) as u32
    }

    /// Makes the outbox of a new connection without a TCP socket.
    pub fn outbox(&'static self) -> Arc<Outbox> {
        self.outbox_of(None)
    }

    /// Makes the outbox of a new connection.
    pub fn outbox_of(&'static self, socket: Option<Arc<Socket>>) -> Arc<Outbox> {
        let outbox = Arc::new(Outbox {
            pool: self,
            socket,
            lanes: Default::default(),
            pieces: Arc::new(Semaphore::new(WINDOWED_PIECES_MAX)),
            held: AtomicUsize::new(0),
            writes: AtomicUsize::new(0),
            calls: AtomicUsize::new(0),
            calls_peak: AtomicUsize::new(0),
            has_progressed: AtomicBool::new(false),
            stalled_for: Mutex::default(),
            closed: Notify::new(),
            why_closed: OnceLock::new(),
        });

        // Closed connections are forgotten whenever the list would have to grow.
        let mut outboxes = self.outboxes.lock();
        if outboxes.len() == outboxes.capacity() {
            outboxes.retain(|outbox| outbox.strong_count() > 0);
        }
        outboxes.push(Arc::downgrade(&outbox));

        if outboxes.len().is_multiple_of(MEMORY_CHECK_GROWTH) {
            self.crowding.notify_one();
        }
        outbox
    }

    /// Resolves when the number of connections or open calls has grown enough to check the memory early.
    pub async fn crowding(&self) {
        self.crowding.notified().await;
    }

    /// Counts a piece that several connections share, until the last one has sent it.
    pub fn share(&'static self, piece: Bytes) -> Bytes {
        Bytes::from_owner(Guarded { _guard: self.take(piece.len()), bytes: piece })
    }

    fn take(&'static self, bytes: usize) -> Used {
        self.used.fetch_add(bytes, SeqCst);
        Used { pool: self, bytes }
    }
}

/// A guard for bytes that were taken from a pool. Dropping it returns them.
#[derive(Debug)]
struct Used {
    pool: &'static Pool,
    bytes: usize,
}

impl Drop for Used {
    fn drop(&mut self) {
        self.pool.used.fetch_sub(self.bytes, SeqCst);
        if self.pool.waiting.load(SeqCst) > 0 {
            self.pool.released.notify_waiters();
        }
    }
}

/// The bytes that one connection holds.
#[derive(Debug)]
pub struct Outbox {
    pool: &'static Pool,
    socket: Option<Arc<Socket>>,

    /// One lane for each [`Kind`]. Watch events are in none, so an unread watch does not stall its client's reads.
    lanes: [Lane; 3],
    /// Bounds the number of unsent pieces, when ranges are sent piecewise because the pool has no room for them.
    pieces: Arc<Semaphore>,
    /// All bytes, including those that are shared with other connections.
    held: AtomicUsize,

    /// The bytes of its large writes.
    writes: AtomicUsize,

    /// Counts the open calls.
    calls: AtomicUsize,
    /// The highest count of open calls that has prompted a check of the memory.
    calls_peak: AtomicUsize,

    /// Whether the client has taken any bytes since the last check.
    has_progressed: AtomicBool,
    /// For how long the client has taken none of its waiting bytes; `None` if the last check found no stall.
    stalled_for: Mutex<Option<Duration>>,
    closed: Notify,
    why_closed: OnceLock<&'static str>,
}

/// The lane of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A response that fits into a stream's initial flow-control window.
    Small,
    /// A larger response, other than a range.
    Large,
    /// A large range.
    List,
}

impl Kind {
    fn of(bytes: usize) -> Self {
        if bytes > UNSENT_SMALL_BYTES { Self::Large } else { Self::Small }
    }
}

/// The responses of one kind on one connection.
#[derive(Debug, Default)]
struct Lane {
    /// Their bytes.
    held: AtomicUsize,
    /// Waiting responses take this lock in the order of their arrival.
    turn: tokio::sync::Mutex<()>,
}

impl Outbox {
    /// Counts a response of `bytes` if there is room now. A very small one needs no room.
    pub fn try_charge(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        if bytes <= UNSENT_TINY_BYTES {
            let is_charged = self.pool.charges_tiny_responses.load(Relaxed);
            return Some(if is_charged { self.charge_admitted(bytes, 0) } else { Charge::default() });
        }

        // The response must not overtake one that waits in its lane.
        let kind = Kind::of(bytes);
        let _turn = self.lane(kind).turn.try_lock().ok()?;
        if self.has_room(bytes) { Some(self.charge_lane(kind, bytes)) } else { None }
    }

    /// Counts a range that holds `bytes` while it is sent, if there is room now.
    pub fn try_charge_range(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        if bytes <= UNSENT_SMALL_BYTES { self.try_charge(bytes) } else { self.try_charge_list(bytes) }
    }

    /// Counts bytes that may wait indefinitely for their stream's window, if there is room now.
    ///
    /// The charge is refused unless a quarter of the pool stays free. Such bytes alone can therefore never use up the
    /// pool, which would cause connections to be closed.
    pub fn try_charge_list(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        let quarter = self.pool.bytes_max() / 4;
        let fits = self.lane(Kind::List).held.load(SeqCst) + bytes <= quarter && self.pool.room() >= quarter + bytes;
        if fits { Some(self.charge_lane(Kind::List, bytes)) } else { None }
    }

    /// Waits until the connection may buffer one more piece of a range. Only ranges that the pool has no room for are
    /// sent this way.
    pub async fn piece_turn(self: &Arc<Self>) -> PieceTurn {
        let permit = self.pieces.clone().acquire_owned().await.expect("it is never closed");
        PieceTurn { outbox: self.clone(), permit }
    }

    /// Counts a write of `bytes` until the result is dropped; `None` if the pool has no room for it. A small one needs
    /// no room. Only a connection's first write gets the pool's margin, so that one connection cannot keep others out.
    pub fn hold_write(&self, bytes: usize) -> Option<HeldWrite<'_>> {
        if bytes <= UNSENT_SMALL_BYTES {
            return Some(HeldWrite { outbox: self, bytes: 0 });
        }

        let is_first = self.writes.fetch_add(bytes, Relaxed) == 0;
        self.pool.writes.fetch_add(bytes, Relaxed);
        let held = HeldWrite { outbox: self, bytes };

        let margin = if is_first { 0 } else { self.pool.margin() };
        (self.pool.request_bytes() + margin <= self.pool.request_bytes_max()).then_some(held)
    }

    /// Counts a call until the result is dropped.
    pub fn open_call(self: &Arc<Self>) -> OpenCall {
        let calls = self.calls.fetch_add(1, Relaxed) + 1;
        if calls.is_multiple_of(MEMORY_CHECK_GROWTH) {
            let earlier_peak = self.calls_peak.fetch_max(calls, Relaxed);
            if calls > earlier_peak {
                self.pool.crowding.notify_one();
            }
        }
        OpenCall(self.clone())
    }

    /// Waits until the response's lane has room for `bytes`, and then counts them.
    pub async fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        if let Some(charge) = self.try_charge(bytes) {
            return charge;
        }

        let _turn = self.lane(Kind::of(bytes)).turn.lock().await;
        let _waiting = Waiting::begin(self.pool);
        loop {
            // Listening before the check ensures that no release is missed.
            let released = self.pool.released.notified();
            if self.has_room(bytes) {
                return self.charge_lane(Kind::of(bytes), bytes);
            }
            released.await;
        }
    }

    /// Counts a message of `bytes` without checking for room, because its producer, such as the watch hub, has already
    /// done so. `shared` is the part of `bytes` that [`Pool::share`] already counts in the pool.
    pub fn charge_admitted(self: &Arc<Self>, bytes: usize, shared: usize) -> Charge {
        self.hold(None, bytes, bytes - shared)
    }

    /// Notes that the client has taken something.
    pub fn note_progress(&self) {
        self.has_progressed.store(true, Relaxed);
    }

    /// Runs `serve`, but fails as soon as [`Pool::shed`] chooses this connection for closing. The caller then drops
    /// the connection.
    pub async fn unless_shed<E: From<&'static str>>(
        &self,
        serve: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        tokio::select! {
            biased;
            () = self.closed.notified() => Err(E::from(self.why_closed.get().copied().unwrap_or_default())),
            served = serve => served,
        }
    }

    fn close(&self, why: &'static str) {
        self.why_closed.get_or_init(|| why);
        if let Some(socket) = &self.socket {
            socket.discard_at_close();
        }
        self.closed.notify_one();
    }

    /// Whether the lane of a response of `bytes` has room for it. A lane's bound shrinks as the pool fills.
    fn has_room(&self, bytes: usize) -> bool {
        let held = self.lane(Kind::of(bytes)).held.load(SeqCst);
        let bytes_max = self.pool.bytes_max();
        let room = self.pool.room();

        // Ranges and watches may hold the whole pool, and other responses must not wait for them. So an empty lane
        // still accepts one response. A large response is accepted only while all large responses together hold less
        // than a quarter of the pool.
        if room == 0 {
            let is_small = bytes <= UNSENT_SMALL_BYTES;
            return held == 0 && (is_small || self.pool.large.load(SeqCst) < bytes_max / 4);
        }

        let leaves_half_free = room >= bytes_max / 2 + bytes;
        let lane_bytes_max = if leaves_half_free { bytes_max / 4 } else { UNSENT_CONNECTION_BYTES_MIN };
        held == 0 || held + bytes <= lane_bytes_max
    }

    fn lane(&self, kind: Kind) -> &Lane {
        &self.lanes[kind as usize]
    }

    /// Counts a response in its lane, whether or not there is room.
    fn charge_lane(self: &Arc<Self>, kind: Kind, bytes: usize) -> Charge {
        self.lane(kind).held.fetch_add(bytes, SeqCst);
        if kind == Kind::Large {
            self.pool.large.fetch_add(bytes, SeqCst);
        }
        self.hold(Some(kind), bytes, bytes)
    }

    /// Counts `bytes` for this connection, and the `unshared` ones among them in the pool.
    fn hold(self: &Arc<Self>, kind: Option<Kind>, bytes: usize, unshared: usize) -> Charge {
        self.held.fetch_add(bytes, Relaxed);
        Charge(Some(Held { outbox: self.clone(), kind, bytes, _used: self.pool.take(unshared) }))
    }
}

/// A connection's turn to hold one piece.
pub struct PieceTurn {
    outbox: Arc<Outbox>,
    permit: OwnedSemaphorePermit,
}

impl PieceTurn {
    /// Wraps `piece`, so that it is counted and keeps the turn until it is sent.
    pub fn attach(self, piece: Bytes) -> Bytes {
        let charge = self.outbox.charge_admitted(piece.len(), 0);
        guarded(piece, (charge, self.permit))
    }
}

/// Counts a write until it is dropped.
pub struct HeldWrite<'a> {
    outbox: &'a Outbox,
    bytes: usize,
}

impl Drop for HeldWrite<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.outbox.writes.fetch_sub(self.bytes, Relaxed);
            self.outbox.pool.writes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

/// Counts an open call of a connection until it is dropped.
pub struct OpenCall(Arc<Outbox>);

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.calls.fetch_sub(1, Relaxed);
    }
}

/// Counts a waiting response until it is dropped.
struct Waiting(&'static Pool);

impl Waiting {
    fn begin(pool: &'static Pool) -> Self {
        pool.waiting.fetch_add(1, SeqCst);
        Self(pool)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, SeqCst);
    }
}

/// A guard that counts one response in its outbox until it is dropped. The default value counts nothing.
#[derive(Debug, Default)]
pub struct Charge(Option<Held>);

#[derive(Debug)]
struct Held {
    outbox: Arc<Outbox>,
    kind: Option<Kind>,
    bytes: usize,
    /// Dropped after the lane is updated, since it wakes the waiting responses.
    _used: Used,
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(kind) = self.kind {
            self.outbox.lane(kind).held.fetch_sub(self.bytes, SeqCst);
        }
        if self.kind == Some(Kind::Large) {
            self.outbox.pool.large.fetch_sub(self.bytes, SeqCst);
        }

        self.outbox.held.fetch_sub(self.bytes, Relaxed);
        self.outbox.note_progress();
    }
}

impl Charge {
    /// Notes that the client has taken a part of the response.
    pub fn note_progress(&self) {
        if let Some(held) = &self.0 {
            held.outbox.note_progress();
        }
    }

    /// Cuts a message into pieces that keep this charge until the last of them is sent.
    pub fn attach(self, mut message: Bytes) -> impl Iterator<Item = Bytes> {
        let charge = self.0.is_some().then(|| Arc::new(self));
        std::iter::from_fn(move || {
            if message.is_empty() {
                return None;
            }
            // A message that is not counted goes out in one piece.
            let Some(charge) = &charge else { return Some(std::mem::take(&mut message)) };

            let piece = message.split_to(message.len().min(UNSENT_PIECE_BYTES));
            Some(guarded(piece, Progress(charge.clone())))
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

/// Wraps `bytes`, so that `guard` is dropped with their last reference.
pub fn guarded(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Guarded { _guard: guard, bytes })
}

struct Guarded<G> {
    _guard: G,
    bytes: Bytes,
}

impl<G> AsRef<[u8]> for Guarded<G> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests;
