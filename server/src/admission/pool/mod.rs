//! One pool of memory for the requests of all clients, and for the responses and watch events that wait for them.
//!
//! A request counts while it is incomplete, and a large write until it is answered. Requests get what the responses
//! leave, and at least half of the pool, so that unread responses keep no client out. Beyond that they are refused.
//!
//! Each connection has an [`Outbox`], and a response counts there, as a [`Charge`], until the socket has taken it. A
//! connection has one *cap*: half of what is free beyond the pool's last quarter. The cap falls as the pool fills, so
//! any number of connections at their caps leave that quarter free. Network switches share their buffers this way.
//!
//! A client may leave a range or a watch unread until another of its calls has returned. If that call waited for the
//! memory that the unread stream holds, the client would deadlock. So nothing waits for memory that a range or a watch
//! holds:
//!
//! - A range beyond the cap is sent in pieces that fit its client's HTTP/2 flow-control window
//!   ([`Outbox::piece_turn`]).
//! - If a watch's stream has no room for its events, the watch later catches up from history.
//! - Any other large response beyond the cap waits, but only for others of its kind. These keep draining, because gRPC
//!   libraries read such responses without the application's help.
//!
//! If connections together use up the pool or the process's memory, [`Pool::shed`] closes some.

mod shed;
mod socket;

pub use socket::Socket;

use crate::config::limits::POOL_BYTES_MAX;
use crate::limits::{
    MEMORY_CHECK_GROWTH, POOL_MARGIN_FRACTION, SOCKET_UNSENT_BYTES_MAX, SOCKET_UNSENT_SHARE, UNSENT_PIECE_BYTES,
    UNSENT_SMALL_BYTES, UNSENT_TINY_BYTES, WINDOWED_PIECES_MAX,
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
    /// The part of `used` in large responses other than ranges and watch events.
    large: AtomicUsize,
    /// Set while memory is short. Even the smallest responses are then charged, so that a client which leaves them
    /// unread counts as stalled.
    charges_tiny_responses: AtomicBool,
    /// Notified when the number of connections or open calls has grown by `MEMORY_CHECK_GROWTH`.
    crowding: Notify,
    /// The number of responses that wait for `released`. At most one per connection waits there; the others wait for
    /// its `turn`.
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
    /// Anyone can send them without a login, so they get at most half of a pool of full size.
    pub(super) fn incomplete_bytes_max(&self) -> usize {
        let left = self.request_bytes_max().saturating_sub(self.writes.load(Relaxed) + self.margin());
        left.max(self.margin()).min(self.bytes_max().max(POOL_BYTES_MAX as usize) / 2)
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
            large: AtomicUsize::new(0),
            turn: tokio::sync::Mutex::default(),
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

    /// The part of `held` in large responses other than ranges and watch events.
    large: AtomicUsize,
    /// Waiting responses take this lock in the order of their arrival.
    turn: tokio::sync::Mutex<()>,
    /// Bounds the number of unsent pieces, when ranges are sent piecewise because they are beyond the cap.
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

impl Outbox {
    /// Counts a response of `bytes` unless it must wait. Only a large one ever does.
    pub fn try_charge(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        if bytes <= UNSENT_TINY_BYTES && !self.pool.charges_tiny_responses.load(Relaxed) {
            return Some(Charge::default());
        }
        if bytes <= UNSENT_SMALL_BYTES {
            return Some(self.charge_admitted(bytes, 0));
        }

        // The response must not overtake one that waits.
        let _turn = self.turn.try_lock().ok()?;
        self.admits_large(bytes).then(|| self.charge_large(bytes))
    }

    /// Counts a range that holds `bytes` while it is sent, if that is within the cap. A tiny one always is.
    pub fn try_charge_range(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        if bytes <= UNSENT_TINY_BYTES {
            return self.try_charge(bytes);
        }
        self.is_within_cap(bytes).then(|| self.charge_admitted(bytes, 0))
    }

    /// Waits until the connection may buffer one more piece of a range. Only ranges beyond the cap are sent this way.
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

    /// Waits until a response of `bytes` is admitted, and then counts it.
    pub async fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        if let Some(charge) = self.try_charge(bytes) {
            return charge;
        }

        let _turn = self.turn.lock().await;
        let _waiting = Waiting::begin(self.pool);
        loop {
            // Listening before the check ensures that no release is missed.
            let released = self.pool.released.notified();
            if self.admits_large(bytes) {
                return self.charge_large(bytes);
            }
            released.await;
        }
    }

    /// Counts a message of `bytes` without checking for room, because its producer, such as the watch hub, has already
    /// done so. `shared` is the part of `bytes` that [`Pool::share`] already counts in the pool.
    pub fn charge_admitted(self: &Arc<Self>, bytes: usize, shared: usize) -> Charge {
        self.hold(bytes, bytes - shared, 0)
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
            () = self.closed.notified() => Err(E::from(self.why_closed().unwrap_or_default())),
            served = serve => served,
        }
    }

    /// Why [`Pool::shed`] has closed this connection, if it has.
    pub fn why_closed(&self) -> Option<&'static str> {
        self.why_closed.get().copied()
    }

    fn close(&self, why: &'static str) {
        self.why_closed.get_or_init(|| why);
        if let Some(socket) = &self.socket {
            socket.discard_at_close();
        }
        self.closed.notify_one();
    }

    /// Whether the connection stays within its cap with `bytes` more.
    fn is_within_cap(&self, bytes: usize) -> bool {
        let cap = self.pool.room().saturating_sub(self.pool.bytes_max() / 4) / 2;
        self.held.load(SeqCst) + bytes <= cap
    }

    /// Whether a large response other than a range is sent now.
    ///
    /// It must not wait for ranges and watches, which may fill the cap or the whole pool. So beyond the cap, such
    /// responses go one at a time, until they are themselves a quarter of a pool that is used up.
    fn admits_large(&self, bytes: usize) -> bool {
        let is_alone = self.large.load(SeqCst) == 0;
        let have_used_up_pool = self.pool.room() == 0 && self.pool.large.load(SeqCst) >= self.pool.bytes_max() / 4;
        self.is_within_cap(bytes) || (is_alone && !have_used_up_pool)
    }

    fn charge_large(self: &Arc<Self>, bytes: usize) -> Charge {
        self.large.fetch_add(bytes, SeqCst);
        self.pool.large.fetch_add(bytes, SeqCst);
        self.hold(bytes, bytes, bytes)
    }

    /// Counts `bytes` for this connection, and the `unshared` ones among them in the pool.
    fn hold(self: &Arc<Self>, bytes: usize, unshared: usize, large: usize) -> Charge {
        self.held.fetch_add(bytes, SeqCst);
        Charge(Some(Held { outbox: self.clone(), bytes, large, _used: self.pool.take(unshared) }))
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
    bytes: usize,
    /// What it has added to the counts of large responses.
    large: usize,
    /// Dropped after the outbox is updated, since it wakes the waiting responses.
    _used: Used,
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.large > 0 {
            self.outbox.large.fetch_sub(self.large, SeqCst);
            self.outbox.pool.large.fetch_sub(self.large, SeqCst);
        }

        self.outbox.held.fetch_sub(self.bytes, SeqCst);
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
