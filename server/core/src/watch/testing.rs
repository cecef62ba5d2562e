//! A store, a hub and clients for the tests of watches.

use super::*;
use crate::auth::users::Auth;
use crate::limits::WATCH_STREAM_BYTES_MAX;
use crate::mvcc::Mvcc;
use crate::store::entry::{Entry, Head};
use crate::types::MonoMillis;
use crate::types::Revision;
use crate::types::record::Record;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::event::EventType;
use mechi_proto::mvccpb::{Event, KeyValue};
use pb::watch_request::RequestUnion;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// A hub with the state that it reads, and the clients of its streams.
pub(super) struct World {
    pub(super) mvcc: Mvcc,
    pub(super) auth: Auth,
    pub(super) hub: WatchHub,
    /// Cost of the messages that each stream has not taken.
    pub(super) unread_cost: BTreeMap<StreamId, usize>,
    /// Streams whose clients do not read.
    pub(super) stalled: BTreeSet<StreamId>,
    /// Changes are applied, but not announced to the hub.
    pub(super) quiet: bool,
    database: Evicted,
    /// The loads that the next step completes.
    loads: Vec<Load>,
    /// Loads of history stay incomplete, as on a slow disk.
    pub(super) holds_history: bool,
}

/// The evicted records.
type Evicted = BTreeMap<Revision, Record>;

impl World {
    pub(super) fn new(config: Config) -> Self {
        let header = Header { cluster_id: 1, member_id: 2, raft_term: 3 };
        Self {
            mvcc: Mvcc::new(),
            auth: Auth::default(),
            hub: WatchHub::new(config, header, 1),
            unread_cost: BTreeMap::new(),
            stalled: BTreeSet::new(),
            quiet: false,
            database: Evicted::default(),
            loads: Vec::new(),
            holds_history: false,
        }
    }

    /// Moves all values that are long enough to the database.
    pub(super) fn evict(&mut self) {
        let changes = self.mvcc.changes(self.mvcc.flushed() + 1).filter(|change| change.resident);
        let heads: Vec<Head> =
            changes.map(|change| Entry::new(change.revision, change.tombstone, change.head).into()).collect();
        self.database.extend(heads.iter().map(|head| (head.summary.revision, head.record.clone())));

        self.mvcc.set_flushed(self.mvcc.revision());
        self.mvcc.evict(&heads, 0);
    }

    /// Writes one transaction, and returns the newest revision. A key without a value is deleted.
    pub(super) fn write(&mut self, changes: &[(&str, Option<&str>)]) -> i64 {
        let mut write = self.mvcc.write();
        for (key, value) in changes {
            match value {
                Some(value) => write.put(key.as_bytes(), value.as_bytes(), 0),
                None => {
                    write.delete(key.as_bytes());
                }
            }
        }
        self.announce();
        self.mvcc.revision()
    }

    pub(super) fn announce(&mut self) {
        if !self.quiet {
            self.hub.feed(Input::Advance(self.mvcc.revision()));
        }
    }

    pub(super) fn ask(&mut self, stream: u64, request: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(request) };
        self.hub.feed(Input::Request(StreamId(stream), request));
    }

    pub(super) fn open(&mut self, stream: u64) {
        self.hub.feed(Input::Open(StreamId(stream)));
    }

    pub(super) fn tick(&mut self, now: u64) {
        self.hub.feed(Input::Tick(MonoMillis(now)));
    }

    /// The pieces of each response that `message` stands for.
    fn expand(&self, message: super::WatchMessage) -> Vec<Vec<bytes::Bytes>> {
        let Some(mut fragments) = message.fragments else { return vec![message.pieces] };
        let mut responses = Vec::new();
        while !fragments.is_done() {
            while !fragments.gather(&self.mvcc) {}
            responses.push(fragments.take(&self.database).unwrap());
        }
        responses
    }

    /// Lets the hub do one slice. Returns whether it has more to do, and its responses with their streams.
    pub(super) fn step(&mut self) -> (bool, Vec<(u64, pb::WatchResponse)>) {
        let is_due = |load: &Load| !(load.is_history && self.holds_history);
        for mut load in self.loads.extract_if(.., |load| is_due(load)) {
            load.aim(&self.database);
            while load.look_ahead(&self.mvcc) {}
            self.hub.feed(Input::Loaded(load.run(&self.database).unwrap()));
        }

        let mut out = Out::new();
        let more = self.hub.settle(&self.mvcc, &self.auth, &mut out).unwrap();
        self.loads.extend(self.hub.take_loads());
        let more = more || self.loads.iter().any(is_due);

        let mut responses = Vec::new();
        for (stream, message) in out {
            *self.unread_cost.entry(stream).or_default() += message.cost();
            for pieces in self.expand(message) {
                let response = pb::WatchResponse::decode(&pieces.concat()[..]).unwrap();
                let header = response.header.as_ref().expect("every response has a header, or clientv3 crashes");
                assert_eq!((header.cluster_id, header.member_id, header.raft_term), (1, 2, 3));
                responses.push((stream.0, response));
            }
        }
        (more, responses)
    }

    /// Lets a stream's client take all its messages.
    pub(super) fn take(&mut self, stream: StreamId) {
        let cost = self.unread_cost.insert(stream, 0).unwrap_or(0);
        self.hub.feed(Input::Credit(stream, cost));
    }

    /// Settles until there is no more work; clients that are not stalled take their messages at once.
    pub(super) fn settle(&mut self) -> Vec<(u64, pb::WatchResponse)> {
        let mut all = Vec::new();
        for _ in 0..100_000 {
            let (more, responses) = self.step();
            all.extend(responses);

            let can_read = |stream: &StreamId| self.unread_cost[stream] > 0 && !self.stalled.contains(stream);
            let readers: Vec<StreamId> = self.unread_cost.keys().copied().filter(can_read).collect();
            for stream in readers {
                self.take(stream);
            }

            if !more && !self.hub.has_work() {
                return all;
            }
        }
        panic!("the hub never comes to rest");
    }
}

/// A create request for one key, or a range up to `end`.
pub(super) fn create(key: &str, end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.to_owned().into(), range_end: end.to_owned().into(), ..Default::default() }
}

/// A response as one line: `1/0 at 5: put a=x (2 5 3)`; the numbers are create and mod revision and version.
pub(super) fn show(stream: u64, response: &pb::WatchResponse) -> String {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    let mut line = format!("{stream}/{} at {revision}:", response.watch_id);

    let flags = [(response.created, " created"), (response.canceled, " canceled"), (response.fragment, " fragment")];
    for (is_set, name) in flags {
        if is_set {
            line.push_str(name);
        }
    }
    if response.compact_revision != 0 {
        write!(line, " compacted at {}", response.compact_revision).unwrap();
    }
    if !response.cancel_reason.is_empty() {
        write!(line, " because '{}'", response.cancel_reason).unwrap();
    }

    let events: Vec<String> = response.events.iter().map(show_event).collect();
    line.push_str(if events.is_empty() { "" } else { " " });
    line + &events.join("; ")
}

fn show_event(event: &Event) -> String {
    let kv = event.kv.as_ref().expect("every event has a kv");
    let mut line = match event.r#type() {
        EventType::Put => format!("put {}", show_kv(kv)),
        EventType::Delete => {
            let bare = KeyValue { key: kv.key.clone(), mod_revision: kv.mod_revision, ..Default::default() };
            assert_eq!(kv, &bare, "a deletion's kv is its key and revision");
            format!("delete {} ({})", String::from_utf8_lossy(&kv.key), kv.mod_revision)
        }
    };
    if let Some(previous) = &event.prev_kv {
        write!(line, " was {}", show_kv(previous)).unwrap();
    }
    line
}

fn show_kv(kv: &KeyValue) -> String {
    let value = match kv.value.len() {
        0..=20 => String::from_utf8_lossy(&kv.value).into_owned(),
        len => format!("[{len} bytes]"),
    };
    let key = String::from_utf8_lossy(&kv.key);
    format!("{key}={value} ({} {} {})", kv.create_revision, kv.mod_revision, kv.version)
}

/// Small bounds, so that a few writes reach them.
pub(super) fn small() -> Config {
    Config {
        fragment_bytes: 200,
        progress_interval_ms: 1_000,
        stream_bytes_max: 600,
        total_bytes_max: usize::MAX,
        response_bytes_target: 300,
        revision_bytes_max: 30,
        slice_changes_max: 4,
        ahead_bytes_max: 2_000,
    }
}

/// The server sizes its channels for the default bound.
#[test]
fn default_bounds_are_the_documented_ones() {
    assert_eq!(Config::default().stream_bytes_max, WATCH_STREAM_BYTES_MAX);
    assert_eq!(Config::default().fragment_bytes, 2 << 20);
}

#[test]
fn unread_streams_share_a_budget_and_miss_no_event_when_they_read_again() {
    const STREAMS: u64 = 50;
    let config = Config { stream_bytes_max: 32_000, total_bytes_max: 100_000, ..Config::default() };
    let mut world = World::new(Config { response_bytes_target: 8_000, ..config });
    for stream in 0..=STREAMS {
        world.open(stream);
        world.ask(stream, RequestUnion::CreateRequest(create("k", "")));
    }
    world.settle();

    world.stalled.extend((1..=STREAMS).map(StreamId));
    let mut responses = Vec::new();
    for _ in 0..20 {
        for _ in 0..30 {
            world.write(&[("k", Some(&"v".repeat(100)))]);
        }
        responses.extend(world.settle());
    }

    let revisions = |responses: &[(u64, pb::WatchResponse)], stream: u64| -> Vec<i64> {
        let events = responses.iter().filter(|(to, _)| *to == stream).flat_map(|(_, response)| &response.events);
        events.map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
    };
    let all: Vec<i64> = (2..=601).collect();
    assert_eq!(revisions(&responses, 0), all, "a client that reads is not held up");
    let held: usize = world.unread_cost.values().sum();
    assert!(world.hub.is_tight() && held < 100_000 + 8_000 + 50 * 1_500, "{held}");

    world.hub.feed(Input::Close(StreamId(STREAMS)));
    world.stalled.clear();
    responses.extend(world.settle());
    assert!((1..STREAMS).all(|stream| revisions(&responses, stream) == all));
    assert!(!world.hub.is_tight());
}
