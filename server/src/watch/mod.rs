//! The watch hub's thread: it passes clients' requests and applied revisions to the hub, and sends its responses.
//!
//! One thread serves all streams. The waiting requests of each stream are bounded. Responses wait in a channel per
//! stream; the hub bounds its bytes, and sends more from history when the client has taken some.

mod folders;
#[cfg(test)]
mod tests;

use crate::failpoint::failpoint;
use crate::limits::{COPY_BYTES_MAX, HUB_READS_MAX, IDLE_HUB_REVISIONS_MAX, LOAD_NAME_BYTES_MAX, LOAD_ROWS_MAX};
use crate::traffic::Address;
use crate::unsent::{BUDGET, Charge, Outbox};
use bytes::Bytes;
use folders::Folders;
use mechi_core::auth::Caller;
use mechi_core::auth::users::Auth;
use mechi_core::limits::{
    WATCH_MESSAGE_OVERHEAD_BYTES, WATCH_MESSAGES_SPARE, WATCH_STREAM_BYTES_MAX, WATCH_STREAM_REQUESTS_MAX,
};
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Fatal;
use mechi_core::store::Values;
use mechi_core::types::MonoMillis;
pub use mechi_core::watch::{Config, Header};
use mechi_core::watch::{Input, Load, Out, StreamId, WatchHub, prompting_key};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::LaggingWatcher;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Calls a function with the state's keys and users and the member's term, under the state's lock.
pub type Source = Box<dyn Fn(&mut dyn FnMut(&Mvcc, &Auth, u64)) + Send>;

/// The values that have left memory.
pub type SharedValues = Arc<dyn Values + Send + Sync>;

/// One client's watch stream.
#[derive(Debug)]
pub struct WatchStream {
    /// The client's requests; when the last clone is dropped the stream ends.
    pub requests: Requests,
    /// Whole `WatchResponse` messages in wire form; ends when the member stops.
    pub responses: mpsc::Receiver<Queued>,
}

/// A response in its stream's channel. It is boxed because even an idle channel allocates 32 slots.
pub type Queued = Box<WatchMessage>;

/// Sends responses, each into its reserved slot of a stream's channel.
pub type Deliver = Box<dyn Fn(Vec<(mpsc::OwnedPermit<Queued>, Queued)>) + Send>;

/// A [`Deliver`] that sends on the caller's thread.
#[cfg(test)]
pub(crate) fn deliver_inline(batch: Vec<(mpsc::OwnedPermit<Queued>, Queued)>) {
    batch.into_iter().for_each(|(slot, message)| drop(slot.send(message)));
}

/// One `WatchResponse` in wire form, which counts against its stream until it is dropped.
#[derive(Debug)]
pub struct WatchMessage {
    /// The pieces, in order, to be concatenated; events are shared between watchers.
    pub pieces: Vec<Bytes>,
    /// Returns the cost of the message when it is dropped.
    pub taken: Option<Taken>,
}

impl From<Vec<Bytes>> for WatchMessage {
    /// Makes a message without cost.
    fn from(pieces: Vec<Bytes>) -> Self {
        Self { pieces, taken: None }
    }
}

/// Numbers for the metrics, updated after each round of the thread.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Open streams.
    pub streams: AtomicUsize,
    /// Watchers on them.
    pub watchers: AtomicUsize,
    /// Watchers that catch up from history.
    pub slow_watchers: AtomicUsize,
    /// Events sent to a stream and not taken by it.
    pub pending_events: AtomicUsize,
    /// Events sent since the start, each counted once per watcher.
    pub events_sent: AtomicU64,
}

/// A handle to the hub's thread; cheap to clone.
#[derive(Clone, Debug)]
pub struct Watches(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    wake: Condvar,
    advanced: AtomicI64,
    /// The revision up to which the hub has sent changes to its synced watchers.
    dispatched: AtomicI64,
    has_streams: AtomicBool,
    streams_made: AtomicU64,
    folders: Folders,
    metrics: Metrics,
}

#[derive(Debug, Default)]
struct Inbox {
    opened: Vec<(Arc<Line>, mpsc::Sender<Queued>)>,
    asked: Vec<(StreamId, Asked)>,
    credited: Vec<Arc<Line>>,
    /// Keys with the revision that a read of them has returned.
    reads: Vec<(Bytes, i64)>,
    closed: Vec<StreamId>,
    /// Calls of [`Watches::lagging`].
    inspecting: Vec<oneshot::Sender<Vec<LaggingWatcher>>>,
    /// The result of the open load of history.
    loaded: Option<Result<Load, Fatal>>,
    /// There is something new for the thread.
    poked: bool,
    stopping: bool,
}

#[derive(Debug)]
enum Asked {
    Request(pb::WatchRequest),
    Caller(Caller),
    Refuse(String),
}

impl Asked {
    /// The key whose read prompts the watcher that this creates.
    fn prompting_key(&self) -> Option<&[u8]> {
        let Self::Request(request) = self else { return None };
        let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = &request.request_union else { return None };
        prompting_key(&create.key).filter(|_| create.progress_notify)
    }

    #[cfg(feature = "failpoints")]
    fn is_for_progress(&self) -> bool {
        let Self::Request(request) = self else { return false };
        matches!(request.request_union, Some(pb::watch_request::RequestUnion::ProgressRequest(_)))
    }
}

/// The state that both ends of a stream share.
#[derive(Debug)]
struct Line {
    stream: StreamId,
    address: Arc<Address>,
    outbox: Arc<Outbox>,
    /// Room for requests that the hub has not handled.
    room: Semaphore,
    /// Has no permits; closed when the stream ends.
    gone: Semaphore,
    /// Cost of messages that the client took and that the hub does not know of yet.
    taken: AtomicUsize,
    /// The hub waits for credit on this stream, so taking a message must wake it.
    blocked: AtomicBool,
}

impl Line {
    fn close(&self) {
        self.room.close();
        self.gone.close();
    }
}

/// The client's side of a stream's requests.
#[derive(Clone, Debug)]
pub struct Requests(Arc<Asker>);

#[derive(Debug)]
struct Asker {
    line: Arc<Line>,
    shared: Arc<Shared>,
}

/// The member stops: watches end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("etcdserver: server stopped")]
pub struct Stopped;

impl Requests {
    /// Sends a request; waits while the stream has too many unhandled ones, or its client does not read the responses.
    ///
    /// - Errors: [`Stopped`].
    pub async fn send(&self, request: pb::WatchRequest) -> Result<(), Stopped> {
        self.ask(Asked::Request(request)).await
    }

    /// Sets the user for the stream's later watches.
    ///
    /// - Errors: [`Stopped`].
    pub async fn identify(&self, caller: Caller) -> Result<(), Stopped> {
        self.ask(Asked::Caller(caller)).await
    }

    /// Answers a refused create request, in its place among the others.
    ///
    /// - Errors: [`Stopped`].
    pub async fn refuse(&self, reason: String) -> Result<(), Stopped> {
        self.ask(Asked::Refuse(reason)).await
    }

    /// Resolves when the stream ends: the responses were dropped, or the member stops.
    pub async fn closed(&self) {
        let closed = self.0.line.gone.acquire().await;
        assert!(closed.is_err(), "this semaphore never has a permit");
    }

    async fn ask(&self, asked: Asked) -> Result<(), Stopped> {
        let Asker { line, shared } = &*self.0;
        line.room.acquire().await.map_err(|_| Stopped)?.forget();
        let mut inbox = shared.inbox.lock();
        if inbox.stopping {
            return Err(Stopped);
        }
        inbox.asked.push((line.stream, asked));
        shared.poke(&mut inbox);
        Ok(())
    }
}

impl Drop for Asker {
    fn drop(&mut self) {
        let mut inbox = self.shared.inbox.lock();
        inbox.closed.push(self.line.stream);
        self.shared.poke(&mut inbox);
    }
}

/// The cost of a message, which its stream and its connection get back when this is dropped.
#[derive(Debug)]
pub struct Taken {
    line: Arc<Line>,
    shared: Arc<Shared>,
    cost: usize,
    events: usize,
    _charge: Charge,
}

impl Drop for Taken {
    /// The order matters: the thread sets `blocked` first and then collects `taken`, so at least one side sees the
    /// change of the other.
    fn drop(&mut self) {
        self.shared.metrics.pending_events.fetch_sub(self.events, Relaxed);
        self.line.taken.fetch_add(self.cost, SeqCst);
        if self.line.blocked.swap(false, SeqCst) {
            let mut inbox = self.shared.inbox.lock();
            inbox.credited.push(Arc::clone(&self.line));
            self.shared.poke(&mut inbox);
        }
    }
}

impl Shared {
    fn poke(&self, inbox: &mut Inbox) {
        if !inbox.poked {
            inbox.poked = true;
            self.wake.notify_one();
        }
    }
}

impl Watches {
    /// Starts the thread; `revision` is the state's, and `header` that of the responses.
    ///
    /// Responses leave through `deliver`. `on_fatal` is called if the hub fails: the member must stop.
    pub fn spawn(
        config: Config,
        header: Header,
        revision: i64,
        source: Source,
        values: SharedValues,
        deliver: Deliver,
        on_fatal: Box<dyn FnOnce(Fatal) + Send>,
    ) -> std::io::Result<(Self, JoinHandle<()>)> {
        let shared = Arc::new(Shared::default());
        shared.advanced.store(revision, SeqCst);
        shared.dispatched.store(revision, SeqCst);
        let hub = WatchHub::new(config, header, revision);
        let peers = BTreeMap::new();
        let worker = Worker { shared: Arc::clone(&shared), hub, header, source, values, deliver, peers };
        let run = move || worker.run(on_fatal);
        let thread = std::thread::Builder::new().name("watch".to_owned()).spawn(run)?;
        Ok((Self(shared), thread))
    }

    /// Opens a stream. After [`Watches::stop`] its responses end at once.
    pub fn open(&self, address: Arc<Address>, outbox: Arc<Outbox>) -> WatchStream {
        let shared = &self.0;
        let line = Arc::new(Line {
            stream: StreamId(shared.streams_made.fetch_add(1, Relaxed)),
            address,
            outbox,
            room: Semaphore::new(WATCH_STREAM_REQUESTS_MAX),
            gone: Semaphore::new(0),
            taken: AtomicUsize::new(0),
            blocked: AtomicBool::new(false),
        });
        let messages_max = WATCH_STREAM_BYTES_MAX / WATCH_MESSAGE_OVERHEAD_BYTES + WATCH_MESSAGES_SPARE;
        let (sender, responses) = mpsc::channel(messages_max);
        let requests = Requests(Arc::new(Asker { line: Arc::clone(&line), shared: Arc::clone(shared) }));
        let mut inbox = shared.inbox.lock();
        if inbox.stopping {
            line.close();
        } else {
            inbox.opened.push((line, sender));
            shared.poke(&mut inbox);
        }
        drop(inbox);
        WatchStream { requests, responses }
    }

    /// All changes up to `revision` are applied and visible through the source.
    pub fn advance(&self, revision: i64) {
        let is_new = self.0.advanced.fetch_max(revision, SeqCst) < revision;
        if is_new && (self.0.has_streams.load(SeqCst) || revision - self.dispatched() > IDLE_HUB_REVISIONS_MAX) {
            self.0.poke(&mut self.0.inbox.lock());
        }
    }

    /// A linearizable read of this one key has returned `revision`, for which a watcher of its folder may now wait.
    pub fn read(&self, key: &[u8], revision: i64) {
        let key = prompting_key(key).unwrap_or(key);
        if self.0.folders.may_have(key) {
            let mut inbox = self.0.inbox.lock();
            if inbox.reads.len() < HUB_READS_MAX {
                inbox.reads.push((Bytes::copy_from_slice(key), revision));
                self.0.poke(&mut inbox);
            }
        }
    }

    /// Lets the hub look at the state: it ends watches that are no longer permitted, and catches up for a sweep.
    pub fn wake(&self) {
        self.0.poke(&mut self.0.inbox.lock());
    }

    /// The revision up to which changes were sent to synced watchers; a sweep must keep later ones.
    pub fn dispatched(&self) -> i64 {
        self.0.dispatched.load(SeqCst)
    }

    /// Like [`Watches::dispatched`], and wakes a hub that lags: without streams, nothing else may do so for a long time.
    pub fn catch_up(&self) -> i64 {
        let dispatched = self.dispatched();
        if dispatched < self.0.advanced.load(SeqCst) && !self.0.has_streams.load(SeqCst) {
            self.wake();
        }
        dispatched
    }

    /// The watchers that are furthest behind.
    ///
    /// - Errors: [`Stopped`].
    pub async fn lagging(&self) -> Result<Vec<LaggingWatcher>, Stopped> {
        let (sender, lagging) = oneshot::channel();
        {
            let mut inbox = self.0.inbox.lock();
            if inbox.stopping {
                return Err(Stopped);
            }
            inbox.inspecting.push(sender);
            self.0.poke(&mut inbox);
        }
        lagging.await.map_err(|_| Stopped)
    }

    /// The numbers for the metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Ends all streams and the thread; join it afterwards.
    pub fn stop(&self) {
        let mut inbox = self.0.inbox.lock();
        inbox.stopping = true;
        self.0.poke(&mut inbox);
    }
}

/// The thread's end of a stream.
struct Peer {
    line: Arc<Line>,
    sender: mpsc::Sender<Queued>,
    /// Handled requests whose room becomes free when the client reads again.
    held: usize,
}

struct Worker {
    shared: Arc<Shared>,
    hub: WatchHub,
    header: Header,
    source: Source,
    values: SharedValues,
    deliver: Deliver,
    peers: BTreeMap<StreamId, Peer>,
}

impl Worker {
    fn run(mut self, on_fatal: Box<dyn FnOnce(Fatal) + Send>) {
        let served = self.serve();
        self.end();
        served.unwrap_or_else(on_fatal);
    }

    fn serve(&mut self) -> Result<(), Fatal> {
        let (start, mut out) = (Instant::now(), Out::new());
        loop {
            let clock = || MonoMillis(start.elapsed().as_millis() as u64);
            let (mut inbox, now) = (self.wait(clock()), clock());
            self.hub.feed(Input::Tick(now));
            if inbox.stopping {
                return Ok(());
            }
            if let Some(loaded) = inbox.loaded.take() {
                self.hub.feed(Input::Loaded(loaded?));
            }
            self.hub.feed(Input::Room(BUDGET.room()));
            self.feed(inbox);
            failpoint!(if self.hub.counters().slow_watchers > 0, "watch_before_sync");
            failpoint!(if self.hub.next_due().is_some_and(|due| due <= now), "watch_before_progress");
            let mut settled = Ok(false);
            (self.source)(&mut |mvcc, auth, term| {
                self.header.raft_term = self.header.raft_term.max(term);
                self.hub.feed(Input::Header(self.header));
                settled = self.hub.settle(mvcc, auth, &mut out);
            });
            self.shared.dispatched.store(self.hub.cursor(), SeqCst);
            settled?;
            self.send(&mut out);
            self.count();
            self.hub.take_loads().into_iter().try_for_each(|load| self.load(load))?;
        }
    }

    /// Loads values for synced watchers at once, and history on another thread, so that they do not wait for it.
    fn load(&mut self, load: Load) -> Result<(), Fatal> {
        if !load.is_history {
            self.hub.feed(Input::Loaded(load.run(&*self.values)?));
            return Ok(());
        }
        let (shared, values) = (Arc::clone(&self.shared), Arc::clone(&self.values));
        let run = move || {
            let loaded = load.run(&*values);
            let mut inbox = shared.inbox.lock();
            inbox.loaded = Some(loaded);
            shared.poke(&mut inbox);
        };
        let spawned = std::thread::Builder::new().name("watch-load".to_owned()).spawn(run);
        spawned.map(drop).map_err(|source| Fatal::Io { context: "start a thread for a watcher".into(), source })
    }

    /// Takes the inbox; waits for something new if the hub has no work.
    fn wait(&self, now: MonoMillis) -> Inbox {
        let mut inbox = self.shared.inbox.lock();
        if !inbox.poked && !self.hub.has_work() {
            match self.hub.next_due() {
                None => self.shared.wake.wait(&mut inbox),
                Some(due) => {
                    let wait = Duration::from_millis(due.0.saturating_sub(now.0));
                    self.shared.wake.wait_for(&mut inbox, wait);
                }
            }
        }
        let stopping = inbox.stopping;
        Inbox { stopping, ..std::mem::replace(&mut *inbox, Inbox { stopping, ..Inbox::default() }) }
    }

    fn feed(&mut self, inbox: Inbox) {
        for (line, sender) in inbox.opened {
            self.hub.feed(Input::Open(line.stream));
            self.peers.insert(line.stream, Peer { line, sender, held: 0 });
        }
        for (stream, asked) in inbox.asked {
            if let Some(peer) = self.peers.get_mut(&stream) {
                peer.held += 1;
            }
            failpoint!(if asked.is_for_progress(), "watch_before_progress");
            asked.prompting_key().inspect(|key| self.shared.folders.insert(key));
            self.hub.feed(match asked {
                Asked::Request(request) => Input::Request(stream, request),
                Asked::Caller(caller) => Input::Caller(stream, caller),
                Asked::Refuse(reason) => Input::Refuse(stream, reason),
            });
        }
        inbox.reads.into_iter().for_each(|(key, revision)| self.hub.feed(Input::Read(key, revision)));
        for line in inbox.credited {
            failpoint!("watch_before_victims");
            self.collect(&line);
            self.await_credit(&line);
        }
        for stream in inbox.closed {
            self.close(stream);
        }
        // The last messages of an idle stream count until they are collected.
        if self.hub.is_tight() {
            for Peer { line, .. } in self.peers.values().filter(|peer| peer.line.taken.load(Relaxed) > 0) {
                if self.hub.has_room(line.stream) {
                    self.hub.feed(Input::Credit(line.stream, line.taken.swap(0, SeqCst)));
                }
            }
        }
        // Before the revision is read: `advance` then either sees the streams, or its revision is read here.
        self.shared.has_streams.store(!self.peers.is_empty(), SeqCst);
        self.hub.feed(Input::Advance(self.shared.advanced.load(SeqCst)));
        for peer in self.peers.values_mut().filter(|peer| peer.held > 0) {
            if self.hub.has_room(peer.line.stream) {
                peer.line.room.add_permits(std::mem::take(&mut peer.held));
            }
        }
        for sender in inbox.inspecting {
            let named = |(stream, caller, key, revisions): (StreamId, &Caller, &Bytes, i64)| {
                let connection = self.peers.get(&stream)?.line.address.name(caller);
                Some(LaggingWatcher { connection, key: key.slice(..key.len().min(LOAD_NAME_BYTES_MAX)), revisions })
            };
            // The client may have given up.
            let _ = sender.send(self.hub.furthest_behind(LOAD_ROWS_MAX).into_iter().filter_map(named).collect());
        }
    }

    /// Passes the cost of taken messages to the hub.
    fn collect(&mut self, line: &Line) {
        let taken = line.taken.swap(0, SeqCst);
        if taken > 0 {
            self.hub.feed(Input::Credit(line.stream, taken));
        }
    }

    /// If the stream has no room, asks the client's end to wake the thread with the next taken message. Then collects
    /// again, for messages that were taken just before.
    fn await_credit(&mut self, line: &Line) {
        if !self.hub.has_room(line.stream) {
            line.blocked.store(true, SeqCst);
            self.collect(line);
        }
    }

    fn send(&mut self, out: &mut Out) {
        failpoint!(if !out.is_empty(), "watch_before_send");
        let (mut touched, mut batch) = (Vec::new(), Vec::with_capacity(out.len()));
        let mut counted = BTreeMap::new();
        for (stream, mut message) in out.drain(..) {
            let Some(peer) = self.peers.get(&stream) else { continue };
            let events = message.pieces.len() - 1;
            let (line, shared, cost) = (Arc::clone(&peer.line), Arc::clone(&self.shared), message.cost());
            self.shared.metrics.pending_events.fetch_add(events, Relaxed);
            // Each stream copies the small events, and all share the large ones.
            let mut shared_bytes = 0;
            for piece in message.pieces.iter_mut().filter(|piece| piece.len() > COPY_BYTES_MAX) {
                *piece = counted.entry(piece.as_ptr()).or_insert_with(|| BUDGET.share(piece.clone())).clone();
                shared_bytes += piece.len();
            }
            let _charge = line.outbox.charge_admitted(cost, shared_bytes);
            let taken = Some(Taken { line, shared, cost, events, _charge });
            let message = Box::new(WatchMessage { pieces: message.pieces, taken });
            // The hub bounds the channel, so it cannot be full. If it is, ending the stream is better than a gap.
            match peer.sender.clone().try_reserve_owned() {
                Ok(place) => batch.push((place, message)),
                Err(error) => {
                    if matches!(error, mpsc::error::TrySendError::Full(_)) {
                        tracing::error!(stream = stream.0, "a watch stream's channel is full: the stream is ended");
                    }
                    self.close(stream);
                    continue;
                }
            }
            if touched.last() != Some(&stream) {
                touched.push(stream);
            }
        }
        (self.deliver)(batch);
        touched.sort_unstable();
        touched.dedup();
        for stream in touched {
            let Some(line) = self.peers.get(&stream).map(|peer| Arc::clone(&peer.line)) else { continue };
            self.collect(&line);
            self.await_credit(&line);
        }
    }

    fn close(&mut self, stream: StreamId) {
        self.hub.feed(Input::Close(stream));
        if let Some(peer) = self.peers.remove(&stream) {
            peer.line.close();
            if self.peers.is_empty() {
                self.shared.folders.clear();
            }
        }
    }

    fn count(&self) {
        let (counters, metrics) = (self.hub.counters(), &self.shared.metrics);
        metrics.streams.store(counters.streams, Relaxed);
        metrics.watchers.store(counters.watchers, Relaxed);
        metrics.slow_watchers.store(counters.slow_watchers, Relaxed);
        metrics.events_sent.store(counters.events_sent, Relaxed);
    }

    /// Ends every stream: waiting requests get an error, and responses end after the last one.
    fn end(&mut self) {
        let mut inbox = self.shared.inbox.lock();
        inbox.stopping = true;
        inbox.inspecting.clear();
        let opened = std::mem::take(&mut inbox.opened);
        drop(inbox);
        opened.iter().for_each(|(line, _)| line.close());
        let streams: Vec<StreamId> = self.peers.keys().copied().collect();
        streams.into_iter().for_each(|stream| self.close(stream));
    }
}
