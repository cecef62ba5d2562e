//! The hub: it takes the inputs, creates and cancels watchers, and does its work in a fixed order.
//!
//! [`WatchHub::feed`] only records an input, and needs no access to the state. [`WatchHub::settle`] reads the state,
//! and so runs under a lock that apply also needs. Each call therefore does only a bounded piece of each kind of work.
//!
//! A *synced* watcher has been sent all its events up to the hub's *cursor*. A *lagging* watcher is catching up from
//! the history.

use super::early_progress::Prompts;
use super::encode::{Header, Prefixes, WatchMessage};
use super::filter::{DUPLICATE_ID, EMPTY_RANGE, Filter, refusal};
use super::interval_index::Index;
use super::load_values::{Load, Loads};
use super::progress::ProgressTimers;
use super::stream::{Stream, StreamId};
use super::watcher::{NO_WATCH_ID, Slot, Watcher, Watchers};
use crate::auth::users::Auth;
use crate::auth::{Caller, permit};
use crate::lease::Leases;
use crate::limits::{
    GRPC_OVERHEAD_BYTES, REQUEST_BYTES_MAX, WATCH_AHEAD_BYTES_MAX, WATCH_CHECKS_PER_SLICE_MAX,
    WATCH_REQUESTS_PER_SLICE_MAX, WATCH_RESPONSE_BYTES_TARGET, WATCH_SLICE_CHANGES_MAX, WATCH_STREAM_BYTES_MAX,
    WATCH_TOTAL_BYTES_MAX,
};
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use crate::types::MonoMillis;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Settings from the server's flags, and bounds that tests make small.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Bytes above which a response of several events is split into fragments, for watchers that accept them.
    pub fragment_bytes: usize,
    /// Milliseconds between progress notifications to a watcher that asked for them and got no events.
    pub progress_interval_ms: u64,
    /// The maximum bytes sent to one stream that its client has not read yet. Above this, the stream's watchers lag.
    pub stream_bytes_max: usize,
    /// The maximum unread bytes of all streams together. Above this, the bounds for each stream and each response
    /// shrink to a small fraction.
    pub total_bytes_max: usize,
    /// The size up to which the events of several revisions are combined into one response.
    pub response_bytes_target: usize,
    /// The size of a revision's events above which a watcher that accepts fragments gets them only as it reads.
    pub revision_bytes_max: usize,
    /// The number of changes that one slice reads.
    pub slice_changes_max: usize,
    /// The most bytes of values that are loaded ahead of the lagging watchers.
    pub ahead_bytes_max: usize,
}

impl Default for Config {
    /// Uses etcd's defaults for fragments and progress notifications, and the other bounds from [`crate::limits`].
    fn default() -> Self {
        Self {
            fragment_bytes: REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES,
            progress_interval_ms: 600_000,
            stream_bytes_max: WATCH_STREAM_BYTES_MAX,
            total_bytes_max: WATCH_TOTAL_BYTES_MAX,
            response_bytes_target: WATCH_RESPONSE_BYTES_TARGET,
            revision_bytes_max: WATCH_STREAM_BYTES_MAX,
            slice_changes_max: WATCH_SLICE_CHANGES_MAX,
            ahead_bytes_max: WATCH_AHEAD_BYTES_MAX,
        }
    }
}

/// An input of the hub.
#[derive(Clone, Debug)]
pub enum Input {
    /// A client opened a stream.
    Open(StreamId),
    /// A stream ended, and its watchers with it.
    Close(StreamId),
    /// A request of a client; ignored if the stream is not open.
    Request(StreamId, pb::WatchRequest),
    /// Sets the user for a stream's later watches; until then the caller is anonymous.
    Caller(StreamId, Caller),
    /// The server has refused a create request for this reason. The hub sends the refusal, so that the stream's
    /// responses stay in request order.
    Refuse(StreamId, String),
    /// All changes up to this revision are applied and visible to the next `settle`. A lower revision than the hub's is
    /// ignored.
    Advance(i64),
    /// A snapshot at this revision replaced the state. A watcher whose next revision is missing there is canceled with
    /// the compact revision.
    Restored(i64),
    /// The client took messages of this cost ([`WatchMessage::cost`]).
    Credit(StreamId, usize),
    /// This many bytes are left for all unsent responses. Once they are used, each stream gets one revision at a time.
    Room(usize),
    /// A linearizable read of this one key has returned this revision.
    Read(Bytes, i64),
    /// The current time, for progress notifications.
    Tick(MonoMillis),
    /// The header of all later responses.
    Header(Header),
    /// The result of a load from [`WatchHub::take_loads`].
    Loaded(Load),
}

/// Numbers for the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Open streams.
    pub streams: usize,
    /// Watchers on them.
    pub watchers: usize,
    /// Watchers that catch up from history.
    pub slow_watchers: usize,
    /// Events sent since the start, each counted once per watcher.
    pub events_sent: u64,
}

/// Messages in order, each for one stream.
pub type Out = Vec<(StreamId, WatchMessage)>;

/// All watches of one member.
#[derive(Debug)]
pub struct WatchHub {
    pub(super) config: Config,
    pub(super) header: Header,
    pub(super) prefixes: Prefixes,
    pub(super) streams: BTreeMap<StreamId, Stream>,
    pub(super) watchers: Watchers,
    /// The requests that are not handled yet. The server bounds them: it takes more requests from a stream only when
    /// its earlier ones are handled.
    requests: VecDeque<(StreamId, Request)>,

    // New changes, for the synced watchers.
    /// The changes up to this revision are applied, and may be sent.
    applied: i64,
    /// The synced watchers have been sent all changes up to this revision. It is never above `applied`.
    pub(super) cursor: i64,
    /// The synced watchers, by their keys.
    pub(super) index: Index,

    // History, for the lagging watchers.
    /// The streams that have room and lagging watchers, by their turns.
    pub(super) ring: BTreeMap<u64, StreamId>,
    /// The last turn that a stream or a watcher was given.
    pub(super) last_turn: u64,
    /// The number of lagging watchers.
    pub(super) lagging_count: usize,
    pub(super) loads: Loads,

    // Progress notifications.
    /// The streams with an unanswered progress request.
    pub(super) awaiting_progress: BTreeSet<StreamId>,
    pub(super) timers: ProgressTimers,
    pub(super) prompts: Prompts,

    // Flow control.
    /// The sum of all streams' outstanding bytes.
    pub(super) outstanding_bytes: usize,
    /// What is left of the last [`Input::Room`].
    pub(super) room_bytes: usize,
    pub(super) events_sent: u64,

    // Permissions.
    /// The auth revision ([`Auth::enforced_revision`]) against which the watchers were checked, or are being checked.
    auth_revision: u64,
    /// The first watcher that is not checked against `auth_revision` yet; `None` if all are.
    first_unchecked: Option<Slot>,
}

/// An input that must keep its place among the requests of its stream.
#[derive(Debug)]
enum Request {
    Client(pb::WatchRequest),
    SetCaller(Caller),
    Refuse(String),
}

impl WatchHub {
    /// Makes a hub without streams, for a state at `revision`.
    pub fn new(config: Config, header: Header, revision: i64) -> Self {
        Self {
            config,
            header,
            prefixes: Prefixes::default(),
            streams: BTreeMap::new(),
            watchers: Watchers::default(),
            requests: VecDeque::new(),
            applied: revision,
            cursor: revision,
            index: Index::default(),
            ring: BTreeMap::new(),
            last_turn: 0,
            lagging_count: 0,
            loads: Loads::default(),
            awaiting_progress: BTreeSet::new(),
            timers: ProgressTimers::default(),
            prompts: Prompts::default(),
            outstanding_bytes: 0,
            room_bytes: usize::MAX,
            events_sent: 0,
            auth_revision: 0,
            first_unchecked: None,
        }
    }

    /// Takes one input. Its responses come from the next calls of [`WatchHub::settle`].
    pub fn feed(&mut self, input: Input) {
        match input {
            Input::Open(stream_id) => {
                self.streams.insert(stream_id, Stream::default());
            }
            Input::Close(stream_id) => self.close(stream_id),
            Input::Request(stream_id, request) => self.requests.push_back((stream_id, Request::Client(request))),
            Input::Caller(stream_id, caller) => self.requests.push_back((stream_id, Request::SetCaller(caller))),
            Input::Refuse(stream_id, reason) => self.requests.push_back((stream_id, Request::Refuse(reason))),
            Input::Advance(revision) | Input::Restored(revision) => self.applied = self.applied.max(revision),
            Input::Credit(stream_id, cost) => self.credit(stream_id, cost),
            Input::Room(bytes) => self.room_bytes = bytes,
            Input::Read(key, revision) => self.prompts.note_read(&key, revision),
            Input::Tick(now) => self.timers.now = self.timers.now.max(now),
            Input::Header(header) => self.header = header,
            Input::Loaded(load) => self.loads.complete(load),
        }
    }

    /// Does one bounded piece of work: some requests, a slice of new changes, a slice of history, and the progress
    /// notifications. `mvcc` and `auth` must belong to the same state.
    ///
    /// Returns whether there is more work. The caller then releases its lock on the state, and calls again.
    ///
    /// # Errors
    ///
    /// [`Fatal`] if the database lacks a retained value, or `mvcc` lacks a revision that [`Input::Advance`] announced.
    pub fn settle(&mut self, mvcc: &Mvcc, auth: &Auth, out: &mut Out) -> Result<bool, Fatal> {
        if mvcc.revision() < self.applied {
            let message = format!("the watch hub was told of revision {} but sees {}", self.applied, mvcc.revision());
            return Err(Fatal::Bug(message));
        }

        // A user who has lost a permission must get no further event, so nothing is sent until all watchers are
        // checked.
        let all_are_checked = self.check_permissions(auth, mvcc, out);
        if !all_are_checked {
            return Ok(true);
        }

        for _ in 0..WATCH_REQUESTS_PER_SLICE_MAX {
            let Some((stream_id, request)) = self.requests.pop_front() else { break };
            self.handle_request(stream_id, request, mvcc, auth, out);
        }

        self.dispatch(self.applied, mvcc, out)?;
        self.catch_up(mvcc, out)?;
        if self.lagging_count == 0 {
            self.loads.for_history.clear();
        }
        assert!(self.cursor <= self.applied, "only applied changes are sent");

        // Notifications come last, since they report the cursor that the events above have reached.
        self.send_periodic_progress(out);
        self.send_requested_progress(out);
        self.send_prompted_progress(out);
        Ok(self.has_work())
    }

    /// Whether [`WatchHub::settle`] has work. A notification that a tick has made due does not count.
    pub fn has_work(&self) -> bool {
        let can_dispatch = self.cursor < self.applied && !self.loads.is_dispatch_waiting;
        let can_catch_up = !self.ring.is_empty() && !self.loads.is_history_stalled;
        can_dispatch || can_catch_up || !self.requests.is_empty() || self.first_unchecked.is_some()
    }

    /// Returns the revision up to which the synced watchers have been sent all changes.
    pub fn cursor(&self) -> i64 {
        self.cursor
    }

    /// Returns the numbers for the metrics.
    pub fn counters(&self) -> Counters {
        Counters {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            slow_watchers: self.lagging_count,
            events_sent: self.events_sent,
        }
    }

    /// Returns the `count` lagging watchers that are furthest behind. Each comes with its stream, its user, its first
    /// key, and the number of revisions by which it is behind.
    pub fn furthest_behind(&self, count: usize) -> Vec<(StreamId, &Caller, &Bytes, i64)> {
        let mut oldest = BTreeSet::new();
        for &slot in self.streams.values().flat_map(|stream| stream.lagging.values()) {
            oldest.insert((self.watchers.get(slot).next_revision, slot));
            if oldest.len() > count {
                oldest.pop_last();
            }
        }

        let mut rows = Vec::new();
        for (next_revision, slot) in oldest {
            if next_revision <= self.applied {
                let watcher = self.watchers.get(slot);
                let revisions_behind = self.applied + 1 - next_revision;
                rows.push((watcher.stream_id, &watcher.caller, &watcher.filter.range.from, revisions_behind));
            }
        }
        rows
    }

    /// After a change of permissions, checks the next slice of watchers, and cancels those whose user may no longer
    /// read their keys. Returns whether all watchers are checked.
    fn check_permissions(&mut self, auth: &Auth, mvcc: &Mvcc, out: &mut Out) -> bool {
        if self.auth_revision != auth.enforced_revision() {
            self.auth_revision = auth.enforced_revision();
            self.first_unchecked = Some(0);
        }
        let Some(first) = self.first_unchecked else { return true };

        let page = self.watchers.page(first, WATCH_CHECKS_PER_SLICE_MAX);
        for slot in page.slots {
            let watcher = self.watchers.get(slot);
            if let Err(error) = auth.check_watch(watcher.caller.as_ref(), &watcher.filter.range) {
                self.cancel(slot, refusal(&error), mvcc, out);
            }
        }

        self.first_unchecked = page.next;
        self.first_unchecked.is_none()
    }

    fn handle_request(&mut self, stream_id: StreamId, request: Request, mvcc: &Mvcc, auth: &Auth, out: &mut Out) {
        // The stream may have closed while its request was queued.
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };

        match request {
            Request::SetCaller(caller) => stream.caller = caller,
            Request::Refuse(reason) => self.refuse(stream_id, reason, mvcc, out),
            Request::Client(request) => match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => {
                    if let Err(reason) = self.create(stream_id, &create, mvcc, auth, out) {
                        self.refuse(stream_id, reason, mvcc, out);
                    }
                }
                Some(RequestUnion::CancelRequest(cancel)) => {
                    if let Some(&slot) = stream.watchers.get(&cancel.watch_id) {
                        self.cancel(slot, String::new(), mvcc, out);
                    }
                }
                Some(RequestUnion::ProgressRequest(_)) => self.request_progress(stream_id, mvcc.revision()),
                // etcd also ignores an empty request.
                None => {}
            },
        }
    }

    /// Creates a watch and responds, or returns the reason for refusing it.
    fn create(
        &mut self,
        stream_id: StreamId,
        request: &pb::WatchCreateRequest,
        mvcc: &Mvcc,
        auth: &Auth,
        out: &mut Out,
    ) -> Result<(), String> {
        let stream = self.streams.get_mut(&stream_id).expect("only requests of open streams are handled");
        let caller = stream.caller.clone();

        // The permission is checked on the final range, which must not change afterwards (etcd's CVE-2026-73499).
        let filter = Filter::new(request)?;
        permit(auth, &Leases::default(), caller.as_ref(), &filter.range).map_err(|error| refusal(&error))?;
        if filter.range.is_empty() {
            return Err(EMPTY_RANGE.to_owned());
        }

        let watch_id = match request.watch_id {
            0 => stream.take_unused_watch_id(),
            chosen if stream.watchers.contains_key(&chosen) => return Err(DUPLICATE_ID.to_owned()),
            chosen => chosen,
        };

        // As in etcd, a watch from a compacted revision is first created, and then canceled.
        let current = mvcc.revision();
        let start = request.start_revision;
        self.respond(stream_id, current, pb::WatchResponse { watch_id, created: true, ..Default::default() }, out);
        if start > 0 && start < mvcc.compact_revision() {
            self.respond_compacted(stream_id, watch_id, mvcc, out);
            return Ok(());
        }

        let next_revision = if start == 0 { current + 1 } else { start };
        self.add_watcher(Watcher {
            stream_id,
            watch_id,
            caller,
            filter,
            progress_notify: request.progress_notify,
            fragment: request.fragment,
            next_revision,
            gate: start.max(current),
            turn: None,
            awaited_round: None,
            is_quiet: true,
            last_sent_revision: next_revision - 1,
        });
        Ok(())
    }

    /// Removes a watcher, and tells its client so. The reason is empty if the client has requested the cancellation.
    fn cancel(&mut self, slot: Slot, cancel_reason: String, mvcc: &Mvcc, out: &mut Out) {
        let Watcher { stream_id, watch_id, .. } = self.remove_watcher(slot);
        let response = pb::WatchResponse { watch_id, canceled: true, cancel_reason, ..Default::default() };
        self.respond(stream_id, mvcc.revision(), response, out);
    }

    /// Tells a client that its create request was refused.
    fn refuse(&mut self, stream_id: StreamId, cancel_reason: String, mvcc: &Mvcc, out: &mut Out) {
        let response = pb::WatchResponse {
            watch_id: NO_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason,
            ..Default::default()
        };
        self.respond(stream_id, mvcc.revision(), response, out);
    }

    /// Tells a client that its watch is canceled because its next revision is compacted. The header has revision 0, as
    /// in etcd.
    pub(super) fn respond_compacted(&mut self, stream_id: StreamId, watch_id: i64, mvcc: &Mvcc, out: &mut Out) {
        let compact_revision = mvcc.compact_revision();
        let response = pb::WatchResponse { watch_id, canceled: true, compact_revision, ..Default::default() };
        self.respond(stream_id, 0, response, out);
    }

    /// Removes a stream with all its watchers.
    fn close(&mut self, stream_id: StreamId) {
        let Some(stream) = self.streams.get(&stream_id) else { return };
        for slot in stream.slots() {
            self.remove_watcher(slot);
        }

        let stream = self.streams.remove(&stream_id).expect("the stream is open");
        assert!(stream.turn.is_none() && stream.lagging.is_empty(), "a stream without watchers does not catch up");
        self.outstanding_bytes -= stream.outstanding_bytes;

        if let Some(due) = stream.progress_due {
            self.timers.cancel(stream_id, due);
        }
        self.awaiting_progress.remove(&stream_id);
        self.prompts.remove_stream(stream_id);
    }

    fn add_watcher(&mut self, watcher: Watcher) {
        let slot = self.watchers.insert(watcher);
        let watcher = self.watchers.get(slot);
        let stream = self.streams.get_mut(&watcher.stream_id).expect("a watcher is made on an open stream");
        stream.watchers.insert(watcher.watch_id, slot);

        if watcher.gate > self.cursor {
            stream.gates.insert((watcher.gate, slot));
        }
        if watcher.progress_notify && stream.progress_due.is_none() {
            stream.progress_due = Some(self.timers.schedule(watcher.stream_id, self.config.progress_interval_ms));
        }
        self.prompts.add_watcher(watcher, slot);

        // Changes above the cursor come with the next dispatch. Older ones must be read from the history.
        if watcher.next_revision > self.cursor {
            self.index.insert(&watcher.filter, slot);
        } else {
            self.mark_lagging(slot, watcher.next_revision);
        }
    }

    pub(super) fn remove_watcher(&mut self, slot: Slot) -> Watcher {
        self.stop_lagging(slot);
        let watcher = self.watchers.remove(slot);
        self.prompts.remove_watcher(&watcher, slot);
        self.index.remove(&watcher.filter, slot);

        let stream = self.streams.get_mut(&watcher.stream_id).expect("a watcher's stream is open");
        stream.watchers.remove(&watcher.watch_id);
        stream.gates.remove(&(watcher.gate, slot));
        self.update_ring(watcher.stream_id);
        watcher
    }
}
