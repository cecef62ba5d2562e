//! The hub: streams and their watchers, their requests, and the order of the responses.

use super::encode::{Header, Prefixes, WatchMessage};
use super::filter::{DUPLICATE_ID, EMPTY_RANGE, Filter, refusal};
use super::interval::{Index, Slot};
use super::load::{Load, Loads};
use super::progress::{Dues, Wanted};
use super::prompt::Prompts;
use crate::auth::users::Auth;
use crate::auth::{Caller, permit};
use crate::lease::Leases;
use crate::limits::{
    GRPC_OVERHEAD_BYTES, REQUEST_BYTES_MAX, WATCH_CHECKS_PER_SLICE_MAX, WATCH_REQUESTS_PER_SLICE_MAX,
    WATCH_RESPONSE_BYTES_TARGET, WATCH_SLICE_CHANGES_MAX, WATCH_STREAM_BYTES_MAX, WATCH_TIGHT_SHARE,
    WATCH_TOTAL_BYTES_MAX,
};
use crate::mvcc::Mvcc;
use crate::outcome::Fatal;
use crate::types::MonoMillis;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Identifies one client's stream; the server never reuses a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Settings from the server's flags, and bounds that tests make small.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Bytes above which a response of several events is split into fragments, for watchers that accept them.
    pub fragment_bytes: usize,
    /// Milliseconds between progress notifications to a watcher that asked for them and got no events.
    pub progress_interval_ms: u64,
    /// Bytes sent to one stream that its client has not taken; beyond, its watchers catch up from history.
    pub stream_bytes_max: usize,
    /// The same for all streams together; beyond, streams and responses get a small share of their bounds.
    pub total_bytes_max: usize,
    /// Bytes of events that one response gathers from several revisions.
    pub response_bytes_target: usize,
    /// Changes that one slice reads.
    pub slice_changes_max: usize,
}

impl Default for Config {
    /// etcd's defaults (the largest request and gRPC's share, ten minutes) and the bounds of `limits`.
    fn default() -> Self {
        Self {
            fragment_bytes: REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES,
            progress_interval_ms: 600_000,
            stream_bytes_max: WATCH_STREAM_BYTES_MAX,
            total_bytes_max: WATCH_TOTAL_BYTES_MAX,
            response_bytes_target: WATCH_RESPONSE_BYTES_TARGET,
            slice_changes_max: WATCH_SLICE_CHANGES_MAX,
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
    /// A create request that the server refused. The answer with the reason keeps its place among the others.
    Refuse(StreamId, String),
    /// All changes up to this revision are applied and visible to the next `settle`. A lower revision than the hub's is
    /// ignored.
    Advance(i64),
    /// A snapshot at this revision replaced the state. A watcher whose next revision is missing there is canceled with
    /// the compact revision.
    Restored(i64),
    /// The client took messages of this cost ([`WatchMessage::cost`]).
    Credit(StreamId, usize),
    /// So many bytes are left for all unsent responses. Beyond them, each stream gets one revision at a time.
    Room(usize),
    /// A linearizable read of this one key has returned this revision.
    Read(Bytes, i64),
    /// The current time, for progress notifications.
    Tick(MonoMillis),
    /// The headers of later responses.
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

/// One watch.
///
/// Invariants: it has been sent every matching event below `next`. Either it is in the hub's index and has been sent
/// every matching event up to the hub's cursor, or it is among its stream's `lagging`.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) stream: StreamId,
    /// The user whose permissions it needs.
    caller: Caller,
    pub(super) id: i64,
    pub(super) filter: Filter,
    /// The next revision whose events it may get.
    pub(super) next: i64,
    /// No progress notification below this revision: that of `created`, or the start if it lies in the future.
    pub(super) gate: i64,
    pub(super) progress_notify: bool,
    pub(super) fragment: bool,
    /// No event was sent since the last progress interval.
    pub(super) quiet: bool,
    /// The revision of the last notification that it got early.
    pub(super) prompted: i64,
    /// Its turn among its stream's lagging watchers, if it lags.
    pub(super) lag: Option<u64>,
    /// The round of loads whose end it waits for, since its next event needs a value that is not in memory.
    pub(super) awaits: Option<u64>,
}

impl Watcher {
    /// Whether it has asked for progress notifications, and one at the hub's `cursor` would overtake nothing.
    pub(super) fn takes_progress(&self, cursor: i64) -> bool {
        self.progress_notify && self.lag.is_none() && self.gate <= cursor
    }
}

/// One client.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The user that asks for new watches.
    caller: Caller,
    pub(super) watchers: BTreeMap<i64, Slot>,
    next_id: i64,
    /// Cost of the messages that were sent and not taken.
    outstanding: usize,
    /// `outstanding` reached its bound and has not yet fallen to half of it.
    blocked: bool,
    /// The lagging watchers, in order of their turns.
    pub(super) lagging: BTreeMap<u64, Slot>,
    /// The stream's turn in the hub's ring, if it has room and lagging watchers.
    pub(super) turn: Option<u64>,
    /// The gates of its watchers that were above the hub's cursor when they were set.
    pub(super) gates: BTreeSet<(i64, Slot)>,
    /// The open progress requests.
    pub(super) wanted: Option<Wanted>,
    /// When the next progress notifications are due; `None` if no watcher asked for them.
    pub(super) due: Option<MonoMillis>,
}

impl Stream {
    /// Whether messages may be sent now.
    pub(super) fn has_room(&self) -> bool {
        !self.blocked
    }
}

/// The open streams.
pub(super) type Streams = BTreeMap<StreamId, Stream>;

/// All watchers; the slot of a removed one is reused.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    table: Vec<Option<Watcher>>,
    free: Vec<Slot>,
}

impl Watchers {
    pub(super) fn get(&self, slot: Slot) -> &Watcher {
        self.table[slot as usize].as_ref().expect("slots in use are those of living watchers")
    }

    pub(super) fn get_mut(&mut self, slot: Slot) -> &mut Watcher {
        self.table[slot as usize].as_mut().expect("slots in use are those of living watchers")
    }

    /// Whether a lagging watcher has this slot.
    pub(super) fn lags(&self, slot: Slot) -> bool {
        self.table[slot as usize].as_ref().is_some_and(|watcher| watcher.lag.is_some())
    }

    fn insert(&mut self, watcher: Watcher) -> Slot {
        if let Some(slot) = self.free.pop() {
            self.table[slot as usize] = Some(watcher);
            return slot;
        }
        self.table.push(Some(watcher));
        Slot::try_from(self.table.len() - 1).expect("four billion watchers do not fit in memory")
    }

    fn remove(&mut self, slot: Slot) -> Watcher {
        self.free.push(slot);
        self.table[slot as usize].take().expect("slots in use are those of living watchers")
    }

    /// The slots in use among the next `count` from `first` on, and the slot behind them unless it is beyond the last.
    fn slots_from(&self, first: Slot, count: usize) -> (Vec<Slot>, Option<Slot>) {
        let begin = (first as usize).min(self.table.len());
        let end = begin.saturating_add(count).min(self.table.len());
        let used = (first..).zip(&self.table[begin..end]).filter(|(_, watcher)| watcher.is_some());
        (used.map(|(slot, _)| slot).collect(), (end < self.table.len()).then_some(end as Slot))
    }

    fn slots(&self) -> impl Iterator<Item = Slot> + '_ {
        (0..).zip(&self.table).filter(|(_, watcher)| watcher.is_some()).map(|(slot, _)| slot)
    }

    fn len(&self) -> usize {
        self.table.len() - self.free.len()
    }
}

/// Messages in order, each for one stream.
pub type Out = Vec<(StreamId, WatchMessage)>;

/// All watches of one member.
#[derive(Debug)]
pub struct WatchHub {
    pub(super) config: Config,
    header: Header,
    prefixes: Prefixes,
    /// Unanswered requests. The server bounds them: it takes the next requests of a stream once earlier ones are
    /// handled.
    requests: VecDeque<(StreamId, Asked)>,
    /// Changes up to this revision may be sent.
    advanced: i64,
    /// Synced watchers have been sent all changes up to this revision.
    pub(super) cursor: i64,
    pub(super) streams: Streams,
    pub(super) watchers: Watchers,
    /// The synced watchers.
    pub(super) index: Index,
    /// Streams with room and lagging watchers, in order of turns.
    pub(super) ring: BTreeMap<u64, StreamId>,
    turns: u64,
    lagging: usize,
    pub(super) wanting: BTreeSet<StreamId>,
    pub(super) dues: Dues,
    pub(super) prompts: Prompts,
    pub(super) loads: Loads,
    events_sent: u64,
    /// The sum of all streams' `outstanding`.
    outstanding: usize,
    /// The enforced auth revision ([`Auth::enforced`]) at which the watchers are permitted.
    permitted_at: u64,
    /// What is left of the last [`Input::Room`].
    room: usize,
    /// The first watcher that is not checked at `permitted_at` yet; `None` if all are.
    unchecked: Option<Slot>,
}

#[derive(Debug)]
enum Asked {
    Request(pb::WatchRequest),
    Caller(Caller),
    Refuse(String),
}

impl WatchHub {
    /// Makes a hub without streams; `revision` is that of the state.
    pub fn new(config: Config, header: Header, revision: i64) -> Self {
        Self {
            config,
            header,
            prefixes: Prefixes::default(),
            requests: VecDeque::new(),
            advanced: revision,
            cursor: revision,
            streams: Streams::new(),
            watchers: Watchers::default(),
            index: Index::default(),
            ring: BTreeMap::new(),
            turns: 0,
            lagging: 0,
            wanting: BTreeSet::new(),
            dues: Dues::default(),
            prompts: Prompts::default(),
            loads: Loads::default(),
            events_sent: 0,
            outstanding: 0,
            room: usize::MAX,
            permitted_at: 0,
            unchecked: None,
        }
    }

    /// Takes one input; its responses come from the next calls of [`WatchHub::settle`].
    pub fn feed(&mut self, input: Input) {
        match input {
            Input::Open(stream) => {
                self.streams.insert(stream, Stream::default());
            }
            Input::Close(stream) => self.close(stream),
            Input::Request(stream, request) => self.requests.push_back((stream, Asked::Request(request))),
            Input::Caller(stream, caller) => self.requests.push_back((stream, Asked::Caller(caller))),
            Input::Refuse(stream, reason) => self.requests.push_back((stream, Asked::Refuse(reason))),
            Input::Advance(revision) | Input::Restored(revision) => self.advanced = self.advanced.max(revision),
            Input::Credit(stream, cost) => self.credit(stream, cost),
            Input::Room(bytes) => self.room = bytes,
            Input::Read(key, revision) => self.prompts.read(&key, revision),
            Input::Tick(now) => self.dues.now = self.dues.now.max(now),
            Input::Header(header) => self.header = header,
            Input::Loaded(load) => self.loads.arrived(load),
        }
    }

    /// Does one bounded piece of work: some requests, one slice of new changes, one slice of history, and progress.
    ///
    /// Returns whether there is more work; then call it again, and release the lock on `mvcc` and `auth`, which belong to
    /// one state, in between.
    /// - Errors: [`Fatal`] if the database lacks a retained value, or `mvcc` lacks an announced revision.
    pub fn settle(&mut self, mvcc: &Mvcc, auth: &Auth, out: &mut Out) -> Result<bool, Fatal> {
        if mvcc.revision() < self.advanced {
            let (have, announced) = (mvcc.revision(), self.advanced);
            return Err(Fatal::Bug(format!("the watch hub was told of revision {announced} but sees {have}")));
        }
        // No event is sent to a watcher whose user has lost the permission.
        if !self.check_permissions(auth, mvcc, out) {
            return Ok(true);
        }
        for _ in 0..WATCH_REQUESTS_PER_SLICE_MAX {
            let Some((stream, asked)) = self.requests.pop_front() else { break };
            self.answer(stream, asked, mvcc, auth, out);
        }
        self.dispatch(self.advanced, mvcc, out)?;
        self.catch_up(mvcc, out)?;
        self.notify_progress(out);
        self.answer_progress(out);
        self.prompt_progress(out);
        Ok(self.has_work())
    }

    /// Whether [`WatchHub::settle`] has work; a tick alone does not count.
    pub fn has_work(&self) -> bool {
        !self.requests.is_empty()
            || self.cursor < self.advanced && !self.loads.is_dispatch_waiting
            || !self.ring.is_empty() && !self.loads.is_history_stalled
            || self.unchecked.is_some()
    }

    /// Whether `stream` has room; while it has none, the server takes no requests from it.
    pub fn has_room(&self, stream: StreamId) -> bool {
        self.streams.get(&stream).is_some_and(Stream::has_room)
    }

    /// Whether the messages that clients have not taken exceed [`Config::total_bytes_max`].
    pub fn is_tight(&self) -> bool {
        self.outstanding > self.config.total_bytes_max
    }

    /// The part of a configured bound that applies now.
    pub(super) fn allowed(&self, bytes: usize) -> usize {
        match self.room {
            0 => 1,
            _ if self.is_tight() => bytes / WATCH_TIGHT_SHARE,
            _ => bytes,
        }
    }

    /// Returns the numbers for the metrics.
    pub fn counters(&self) -> Counters {
        Counters {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            slow_watchers: self.lagging,
            events_sent: self.events_sent,
        }
    }

    /// Returns the `count` lagging watchers that are furthest behind: stream, user, first key, and revisions behind.
    pub fn furthest_behind(&self, count: usize) -> Vec<(StreamId, &Caller, &Bytes, i64)> {
        let mut oldest = BTreeSet::new();
        for slot in self.streams.values().flat_map(|stream| stream.lagging.values()) {
            oldest.insert((self.watchers.get(*slot).next, *slot));
            if oldest.len() > count {
                oldest.pop_last();
            }
        }
        let behind = oldest.into_iter().filter(|(next, _)| *next <= self.advanced).map(|(next, slot)| {
            let watcher = self.watchers.get(slot);
            (watcher.stream, &watcher.caller, &watcher.filter.range.from, self.advanced + 1 - next)
        });
        behind.collect()
    }

    /// Returns the revision up to which synced watchers have been sent all changes.
    pub fn cursor(&self) -> i64 {
        self.cursor
    }

    /// After a change of permissions, cancels the watches of users that may no longer read the keys; a slice at a time.
    /// Returns whether all watchers are checked.
    fn check_permissions(&mut self, auth: &Auth, mvcc: &Mvcc, out: &mut Out) -> bool {
        if self.permitted_at != auth.enforced() {
            (self.permitted_at, self.unchecked) = (auth.enforced(), Some(0));
        }
        let Some(first) = self.unchecked else { return true };
        let (slots, next) = self.watchers.slots_from(first, WATCH_CHECKS_PER_SLICE_MAX);
        for slot in slots {
            let watcher = self.watchers.get(slot);
            if let Err(error) = auth.check_watch(watcher.caller.as_ref(), &watcher.filter.range) {
                let (stream, watch_id, cancel_reason) = (watcher.stream, watcher.id, refusal(&error));
                self.forget(slot);
                let response = pb::WatchResponse { watch_id, canceled: true, cancel_reason, ..Default::default() };
                self.respond(stream, mvcc.revision(), response, out);
            }
        }
        self.unchecked = next;
        next.is_none()
    }

    fn answer(&mut self, stream: StreamId, asked: Asked, mvcc: &Mvcc, auth: &Auth, out: &mut Out) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        match asked {
            Asked::Caller(caller) => state.caller = caller,
            Asked::Refuse(reason) => self.refuse(stream, &reason, mvcc, out),
            Asked::Request(request) => match request.request_union {
                Some(RequestUnion::CreateRequest(request)) => self.create(stream, &request, mvcc, auth, out),
                Some(RequestUnion::CancelRequest(request)) => self.cancel(stream, request.watch_id, mvcc, out),
                Some(RequestUnion::ProgressRequest(_)) => self.want_progress(stream, mvcc.revision()),
                // etcd also ignores an empty request.
                None => {}
            },
        }
    }

    fn create(&mut self, stream: StreamId, request: &pb::WatchCreateRequest, mvcc: &Mvcc, auth: &Auth, out: &mut Out) {
        let Some(state) = self.streams.get(&stream) else { return };
        let caller = state.caller.clone();
        // CVE-2026-73499: check permissions on the final range of the watch; it must not change afterwards.
        let filter = Filter::new(request).and_then(|filter| {
            permit(auth, &Leases::default(), caller.as_ref(), &filter.range).map_err(|error| refusal(&error))?;
            if filter.range.is_empty() { Err(EMPTY_RANGE.to_owned()) } else { Ok(filter) }
        });
        let filter = match filter {
            Ok(filter) => filter,
            Err(reason) => return self.refuse(stream, &reason, mvcc, out),
        };
        let Some(state) = self.streams.get_mut(&stream) else { return };
        let id = match request.watch_id {
            0 => {
                while state.watchers.contains_key(&state.next_id) {
                    state.next_id += 1;
                }
                state.next_id += 1;
                state.next_id - 1
            }
            id if state.watchers.contains_key(&id) => return self.refuse(stream, DUPLICATE_ID, mvcc, out),
            id => id,
        };
        let (current, start) = (mvcc.revision(), request.start_revision);
        self.respond(stream, current, pb::WatchResponse { watch_id: id, created: true, ..Default::default() }, out);
        if start > 0 && start < mvcc.compact_revision() {
            return self.tell_compacted(stream, id, mvcc, out);
        }
        let next = if start == 0 { current + 1 } else { start };
        let watcher = Watcher {
            stream,
            caller,
            id,
            filter,
            next,
            gate: start.max(current),
            progress_notify: request.progress_notify,
            fragment: request.fragment,
            quiet: true,
            prompted: 0,
            lag: None,
            awaits: None,
        };
        self.insert(watcher);
    }

    fn insert(&mut self, watcher: Watcher) {
        let (stream, id, next, gate, notify) =
            (watcher.stream, watcher.id, watcher.next, watcher.gate, watcher.progress_notify);
        let slot = self.watchers.insert(watcher);
        self.prompts.insert(self.watchers.get(slot), slot);
        let state = self.streams.get_mut(&stream).expect("a watcher is made on an open stream");
        state.watchers.insert(id, slot);
        if gate > self.cursor {
            state.gates.insert((gate, slot));
        }
        if notify && state.due.is_none() {
            state.due = Some(self.dues.schedule(stream, self.config.progress_interval_ms));
        }
        // Changes above the cursor come with the next dispatch; older ones must be read from history.
        if next > self.cursor {
            self.index.insert(&self.watchers.get(slot).filter, slot);
        } else {
            self.lag(slot, next);
        }
    }

    fn cancel(&mut self, stream: StreamId, id: i64, mvcc: &Mvcc, out: &mut Out) {
        let Some(&slot) = self.streams.get(&stream).and_then(|state| state.watchers.get(&id)) else { return };
        self.forget(slot);
        let response = pb::WatchResponse { watch_id: id, canceled: true, ..Default::default() };
        self.respond(stream, mvcc.revision(), response, out);
    }

    fn refuse(&mut self, stream: StreamId, reason: &str, mvcc: &Mvcc, out: &mut Out) {
        let response = pb::WatchResponse {
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        };
        self.respond(stream, mvcc.revision(), response, out);
    }

    /// Cancels a watch whose next revision is compacted. The header has revision 0, as in etcd.
    pub(super) fn tell_compacted(&mut self, stream: StreamId, id: i64, mvcc: &Mvcc, out: &mut Out) {
        let compact_revision = mvcc.compact_revision();
        let response = pb::WatchResponse { watch_id: id, canceled: true, compact_revision, ..Default::default() };
        self.respond(stream, 0, response, out);
    }

    fn close(&mut self, stream: StreamId) {
        let Some(state) = self.streams.get(&stream) else { return };
        let slots: Vec<Slot> = state.watchers.values().copied().collect();
        slots.into_iter().for_each(|slot| self.forget(slot));
        if let Some(state) = self.streams.remove(&stream) {
            assert!(state.turn.is_none() && state.lagging.is_empty(), "a stream without watchers does not catch up");
            self.dues.drop(stream, state.due);
            self.outstanding -= state.outstanding;
        }
        self.wanting.remove(&stream);
        self.prompts.close(stream);
    }

    fn credit(&mut self, stream: StreamId, cost: usize) {
        let bytes_max = self.allowed(self.config.stream_bytes_max);
        let Some(state) = self.streams.get_mut(&stream) else { return };
        assert!(cost <= state.outstanding, "a client cannot take more than it was sent");
        state.outstanding -= cost;
        self.outstanding -= cost;
        if state.outstanding <= bytes_max / 2 {
            state.blocked = false;
            self.place_in_ring(stream);
        }
    }

    /// Removes a watcher.
    pub(super) fn forget(&mut self, slot: Slot) {
        self.unlag(slot);
        let watcher = self.watchers.remove(slot);
        self.prompts.remove(&watcher, slot);
        self.index.remove(&watcher.filter, slot);
        if let Some(state) = self.streams.get_mut(&watcher.stream) {
            state.watchers.remove(&watcher.id);
            state.gates.remove(&(watcher.gate, slot));
        }
        self.place_in_ring(watcher.stream);
    }

    /// Makes a watcher catch up from `next` on, at the end of the line.
    pub(super) fn lag(&mut self, slot: Slot, next: i64) {
        self.unlag(slot);
        self.turns += 1;
        let watcher = self.watchers.get_mut(slot);
        assert!(next >= watcher.next, "a watcher's cursor never goes back");
        watcher.next = next;
        watcher.lag = Some(self.turns);
        self.index.remove(&watcher.filter, slot);
        let stream = watcher.stream;
        let state = self.streams.get_mut(&stream).expect("a watcher's stream is open");
        state.lagging.insert(self.turns, slot);
        self.lagging += 1;
        self.place_in_ring(stream);
    }

    /// Takes a watcher out of its stream's lagging ones.
    pub(super) fn unlag(&mut self, slot: Slot) {
        let watcher = self.watchers.get_mut(slot);
        let Some(turn) = watcher.lag.take() else { return };
        let state = self.streams.get_mut(&watcher.stream).expect("a watcher's stream is open");
        state.lagging.remove(&turn);
        self.lagging -= 1;
    }

    /// Puts a stream into the ring if it has room and lagging watchers, at the end of the line; else takes it out.
    pub(super) fn place_in_ring(&mut self, stream: StreamId) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        self.loads.is_history_stalled = false;
        match (state.has_room() && !state.lagging.is_empty(), state.turn) {
            (true, None) => {
                self.turns += 1;
                state.turn = Some(self.turns);
                self.ring.insert(self.turns, stream);
            }
            (false, Some(turn)) => {
                state.turn = None;
                self.ring.remove(&turn);
            }
            _ => {}
        }
    }

    /// Sends a stream to the end of the ring.
    pub(super) fn rotate(&mut self, stream: StreamId) {
        if let Some(turn) = self.streams.get_mut(&stream).and_then(|state| state.turn.take()) {
            self.ring.remove(&turn);
        }
        self.place_in_ring(stream);
    }

    /// Makes every synced watcher lag: changes above the cursor are missing, so each watcher must be canceled.
    pub(super) fn lag_all(&mut self) {
        let synced: Vec<Slot> = self.watchers.slots().filter(|&slot| self.watchers.get(slot).lag.is_none()).collect();
        for slot in synced {
            let next = self.watchers.get(slot).next.max(self.cursor + 1);
            self.lag(slot, next);
        }
    }

    /// Returns the bytes of a response before its events.
    pub(super) fn prefix_len(&self, revision: i64, response: &pb::WatchResponse) -> usize {
        let header = self.header.at(revision).encoded_len();
        1 + prost::length_delimiter_len(header) + header + response.encoded_len()
    }

    /// Sends a response without events.
    pub(super) fn respond(&mut self, stream: StreamId, revision: i64, response: pb::WatchResponse, out: &mut Out) {
        self.send(stream, revision, response, &[], out);
    }

    /// Sends a response, whose cost counts until the client takes it.
    pub(super) fn send(
        &mut self,
        stream: StreamId,
        revision: i64,
        mut response: pb::WatchResponse,
        events: &[Bytes],
        out: &mut Out,
    ) {
        let bytes_max = self.allowed(self.config.stream_bytes_max);
        let Some(state) = self.streams.get_mut(&stream) else { return };
        response.header = Some(self.header.at(revision));
        let mut pieces = Vec::with_capacity(1 + events.len());
        pieces.push(self.prefixes.encode(&response));
        pieces.extend_from_slice(events);
        let message = WatchMessage { pieces };
        let cost = message.cost();
        state.outstanding += cost;
        self.outstanding += cost;
        self.room = self.room.saturating_sub(cost);
        self.events_sent += events.len() as u64;
        if state.outstanding >= bytes_max {
            state.blocked = true;
            self.place_in_ring(stream);
        }
        out.push((stream, message));
    }
}
