//! The watch thread. Each round feeds the inbox to the hub, lets the hub read the state, and sends its responses.

use super::stream::{CreditGuard, Link, Queued, StreamInput, WatchMessage};
use super::{Deliver, Expansion, Inbox, Shared, SharedValues, Source};
use crate::admission::pool::POOL;
use crate::failpoint::failpoint;
use crate::limits::{COPY_BYTES_MAX, LOAD_NAME_BYTES_MAX, LOAD_ROWS_MAX};
use crate::read::{View, Views};
use crate::telemetry::troubles::{self, Kind};
use bytes::Bytes;
use mechi_core::auth::Caller;
use mechi_core::outcome::Fatal;
use mechi_core::types::MonoMillis;
use mechi_core::watch::{Header, Input, Load, Out, StreamId, WatchHub};
use mechi_proto::mechi::v1::LaggingWatcher;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

/// The state of the watch thread.
pub(super) struct Worker {
    shared: Arc<Shared>,
    hub: WatchHub,
    header: Header,
    source: Arc<Source>,
    values: SharedValues,
    views: Arc<Views>,
    /// The views for the [`Expansion`]s among this round's responses, in their order.
    pinned: VecDeque<View>,
    deliver: Deliver,
    streams: BTreeMap<StreamId, OpenStream>,
}

/// The thread's end of a stream.
struct OpenStream {
    link: Arc<Link>,
    responses: mpsc::Sender<Queued>,
    /// Permits that are still held for handled requests. They are returned only when the stream has room for responses,
    /// so a client that does not read cannot keep sending requests.
    held_permits: usize,
}

impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        hub: WatchHub,
        header: Header,
        source: Source,
        values: SharedValues,
        views: Arc<Views>,
        deliver: Deliver,
    ) -> Self {
        let source = Arc::new(source);
        Self { shared, hub, header, source, values, views, pinned: VecDeque::new(), deliver, streams: BTreeMap::new() }
    }

    /// Serves until the member stops or the hub fails, and then ends all streams.
    pub(super) fn run(mut self, on_fatal: Box<dyn FnOnce(Fatal) + Send>) {
        let served = self.serve();
        self.end();

        if let Err(fatal) = served {
            on_fatal(fatal);
        }
    }

    fn serve(&mut self) -> Result<(), Fatal> {
        let start = Instant::now();
        let clock = || MonoMillis(start.elapsed().as_millis() as u64);
        let mut out = Out::new();

        loop {
            let mut inbox = self.take_inbox(clock());
            let now = clock();
            self.hub.feed(Input::Tick(now));
            if inbox.is_stopping {
                return Ok(());
            }

            if let Some(loaded) = inbox.loaded.take() {
                self.hub.feed(Input::Loaded(loaded?));
            }
            self.hub.feed(Input::Room(POOL.room()));
            self.feed(inbox);

            failpoint!(if self.hub.counters().slow_watchers > 0, "watch_before_sync");
            failpoint!(if self.hub.next_due().is_some_and(|due| due <= now), "watch_before_progress");
            self.settle(&mut out)?;

            self.send(&mut out);
            self.update_metrics();
            for load in self.hub.take_loads() {
                self.load(load)?;
            }
        }
    }

    /// Takes the inbox's content. If the inbox is empty and the hub has no work, first waits until the thread is woken
    /// or the hub's next timer is due.
    fn take_inbox(&self, now: MonoMillis) -> Inbox {
        let mut inbox = self.shared.inbox.lock();
        if !inbox.has_news && !self.hub.has_work() {
            match self.hub.next_due() {
                None => self.shared.wake.wait(&mut inbox),
                Some(due) => {
                    let wait = Duration::from_millis(due.0.saturating_sub(now.0));
                    self.shared.wake.wait_for(&mut inbox, wait);
                }
            }
        }

        let empty = Inbox { is_stopping: inbox.is_stopping, ..Inbox::default() };
        std::mem::replace(&mut *inbox, empty)
    }

    /// Passes the inbox and the newest revision to the hub.
    fn feed(&mut self, inbox: Inbox) {
        for (link, responses) in inbox.opened {
            self.hub.feed(Input::Open(link.stream));
            self.streams.insert(link.stream, OpenStream { link, responses, held_permits: 0 });
        }
        for (stream, input) in inbox.requests {
            self.feed_request(stream, input);
        }
        for (key, revision) in inbox.reads {
            self.hub.feed(Input::Read(key, revision));
        }
        for link in inbox.credited {
            failpoint!("watch_before_victims");
            self.exchange_credit(&link);
        }
        for stream in inbox.closed {
            self.close(stream);
        }

        if self.hub.is_tight() {
            self.collect_idle_credit();
        }

        // Set `has_streams` before reading the revision. `Watches::advance` stores the revision before it reads
        // `has_streams`. So either it sees the streams and wakes this thread, or this thread sees its revision.
        self.shared.has_streams.store(!self.streams.is_empty(), SeqCst);
        self.hub.feed(Input::Advance(self.shared.advanced.load(SeqCst)));

        self.return_permits();
        for reply in inbox.inspections {
            // The client may have given up.
            let _ = reply.send(self.lagging_watchers());
        }
    }

    fn feed_request(&mut self, stream: StreamId, input: StreamInput) {
        if let Some(open) = self.streams.get_mut(&stream) {
            open.held_permits += 1;
        }

        failpoint!(if input.is_for_progress(), "watch_before_progress");
        if let Some(key) = input.prompting_key() {
            self.shared.folders.insert(key);
        }

        self.hub.feed(match input {
            StreamInput::Request(request) => Input::Request(stream, request),
            StreamInput::Caller(caller) => Input::Caller(stream, caller),
            StreamInput::Refuse(reason) => Input::Refuse(stream, reason),
        });
    }

    /// Returns the request permits of each stream that has room for responses, so that its client can send more
    /// requests.
    fn return_permits(&mut self) {
        for open in self.streams.values_mut() {
            if open.held_permits > 0 && self.hub.has_room(open.link.stream) {
                open.link.request_room.add_permits(std::mem::take(&mut open.held_permits));
            }
        }
    }

    fn lagging_watchers(&self) -> Vec<LaggingWatcher> {
        let mut watchers = Vec::new();
        for (stream, caller, key, revisions) in self.hub.furthest_behind(LOAD_ROWS_MAX) {
            let Some(open) = self.streams.get(&stream) else { continue };
            let connection = open.link.address.name(caller);
            let key = key.slice(..key.len().min(LOAD_NAME_BYTES_MAX));
            watchers.push(LaggingWatcher { connection, key, revisions });
        }
        watchers
    }

    /// Passes the stream's *credit*, the cost of the messages that its client has taken, to the hub. If the stream is
    /// still full, arranges for this thread to be woken when the client takes the next message.
    fn exchange_credit(&mut self, link: &Link) {
        self.collect_credit(link);

        if !self.hub.has_room(link.stream) {
            link.awaits_credit.store(true, SeqCst);
            // The client may have taken a message just before it could see the flag.
            self.collect_credit(link);
        }
    }

    fn collect_credit(&mut self, link: &Link) {
        let credit = link.credit.swap(0, SeqCst);
        if credit > 0 {
            self.hub.feed(Input::Credit(link.stream, credit));
        }
    }

    /// Collects the credit of the streams that have room.
    ///
    /// Such a stream does not wake this thread when its client takes a message. Without this step, those messages would
    /// count against the hub's total until the stream is sent another message.
    fn collect_idle_credit(&mut self) {
        for OpenStream { link, .. } in self.streams.values() {
            if link.credit.load(Relaxed) > 0 && self.hub.has_room(link.stream) {
                self.hub.feed(Input::Credit(link.stream, link.credit.swap(0, SeqCst)));
            }
        }
    }

    /// Lets the hub read the state, and collect its responses in `out`.
    fn settle(&mut self, out: &mut Out) -> Result<(), Fatal> {
        let mut settled = Ok(false);
        (self.source)(&mut |mvcc, auth, term| {
            self.header.raft_term = self.header.raft_term.max(term);
            self.hub.feed(Input::Header(self.header));
            settled = self.hub.settle(mvcc, auth, out);

            let fragments = out.iter().filter_map(|(_, message)| message.fragments.as_ref());
            self.pinned.extend(fragments.map(|fragments| self.views.open(fragments.oldest_revision())));
        });

        self.shared.dispatched.store(self.hub.cursor(), SeqCst);
        settled.map(drop)
    }

    /// Delivers the hub's responses to their streams, as one batch.
    fn send(&mut self, out: &mut Out) {
        failpoint!(if !out.is_empty(), "watch_before_send");
        let mut batch = Vec::with_capacity(out.len());
        let mut receivers = Vec::new();
        let mut shared_pieces = BTreeMap::new();

        for (stream, message) in out.drain(..) {
            let cost = message.cost();
            let pinned = message.fragments.and_then(|fragments| Some((fragments, self.pinned.pop_front()?)));
            let Some(open) = self.streams.get(&stream) else { continue };
            if message.is_compacted {
                let client = open.link.address.client_name(&Caller::Anonymous);
                troubles::note(Kind::Compacted, &client, &"a watch was canceled, since its next revision is compacted");
            }

            let mut message = self.charge(&open.link, message.pieces, cost, &mut shared_pieces);
            if let Some((fragments, view)) = pinned {
                let _credit_guard = message.credit_guard.take().expect("the message is charged");
                message.expansion = Some(Box::new(Expansion { fragments, view, _credit_guard }));
            }

            match open.responses.clone().try_reserve_owned() {
                Ok(slot) => {
                    batch.push((slot, message));
                    if receivers.last() != Some(&stream) {
                        receivers.push(stream);
                    }
                }
                Err(TrySendError::Closed(_)) => self.close(stream),
                // The hub bounds the channel, so it cannot be full. If it is, ending the stream is better than a gap.
                Err(TrySendError::Full(_)) => {
                    tracing::error!(stream = stream.0, "a watch stream's channel is full: the stream is ended");
                    self.close(stream);
                }
            }
        }
        (self.deliver)(batch);

        // The new messages may have used up the room of their streams.
        receivers.sort_unstable();
        receivers.dedup();
        for stream in receivers {
            let Some(open) = self.streams.get(&stream) else { continue };
            let link = Arc::clone(&open.link);
            self.exchange_credit(&link);
        }
    }

    /// Makes a message that counts against its stream and its connection until it is dropped.
    ///
    /// Small events are copied for each stream, but large events are shared between streams, and must count only once
    /// against the pool. `shared_pieces` contains the large events that were already counted in this
    /// round, by memory address.
    fn charge(
        &self,
        link: &Arc<Link>,
        mut pieces: Vec<Bytes>,
        cost: usize,
        shared_pieces: &mut BTreeMap<*const u8, Bytes>,
    ) -> Queued {
        // One piece holds the response's other fields, and each further piece is an event.
        let events = pieces.len().saturating_sub(1);
        self.shared.metrics.pending_events.fetch_add(events, Relaxed);

        let mut shared_bytes = 0;
        for piece in pieces.iter_mut().filter(|piece| piece.len() > COPY_BYTES_MAX) {
            *piece = shared_pieces.entry(piece.as_ptr()).or_insert_with(|| POOL.share(piece.clone())).clone();
            shared_bytes += piece.len();
        }

        let charge = link.outbox.charge_admitted(cost, shared_bytes);
        let guard =
            CreditGuard { link: Arc::clone(link), shared: Arc::clone(&self.shared), cost, events, _charge: charge };
        Box::new(WatchMessage { pieces, credit_guard: Some(guard), expansion: None })
    }

    /// Reads values from the store for the hub.
    ///
    /// The values for watchers that are up to date are read on this thread. History for lagging watchers is read on
    /// another thread, so that it does not delay the others.
    fn load(&mut self, mut load: Load) -> Result<(), Fatal> {
        if !load.is_history {
            self.hub.feed(Input::Loaded(load.run(&*self.values)?));
            return Ok(());
        }

        let shared = Arc::clone(&self.shared);
        let values = Arc::clone(&self.values);
        let source = Arc::clone(&self.source);
        let run = move || {
            load.aim(&*values);
            let mut looks_ahead = true;
            while looks_ahead {
                source(&mut |mvcc, _, _| looks_ahead = load.look_ahead(mvcc));
            }

            let loaded = load.run(&*values);
            let mut inbox = shared.inbox.lock();
            inbox.loaded = Some(loaded);
            shared.notify(&mut inbox);
        };
        let spawned = std::thread::Builder::new().name("watch-load".to_owned()).spawn(run);
        spawned.map(drop).map_err(|source| Fatal::Io { context: "start a thread for a watcher".into(), source })
    }

    fn update_metrics(&self) {
        let counters = self.hub.counters();
        let metrics = &self.shared.metrics;
        metrics.streams.store(counters.streams, Relaxed);
        metrics.watchers.store(counters.watchers, Relaxed);
        metrics.slow_watchers.store(counters.slow_watchers, Relaxed);
        metrics.events_sent.store(counters.events_sent, Relaxed);
    }

    fn close(&mut self, stream: StreamId) {
        self.hub.feed(Input::Close(stream));
        let Some(open) = self.streams.remove(&stream) else { return };

        open.link.close();
        if self.streams.is_empty() {
            self.shared.folders.clear();
        }
    }

    /// Ends every stream: waiting requests get an error, and responses end after the last one.
    fn end(&mut self) {
        let mut inbox = self.shared.inbox.lock();
        inbox.is_stopping = true;
        inbox.inspections.clear();
        let never_served = std::mem::take(&mut inbox.opened);
        drop(inbox);

        for (link, _) in &never_served {
            link.close();
        }
        let streams: Vec<StreamId> = self.streams.keys().copied().collect();
        for stream in streams {
            self.close(stream);
        }
    }
}
