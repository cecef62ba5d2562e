//! Tests the hub with random writes, compactions, watches and slow clients. `mechi-checker` verifies what each watch
//! receives.

use super::testing::{World, create, small};
use super::{Config, Input, StreamId};
use crate::types::KeyRange;
use mechi_checker::model::Model;
use mechi_checker::watch::{self, Ending, Received, Request, Stream, Truth};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::watch_request::RequestUnion;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const KEYS: [&str; 5] = ["a", "b", "b/", "c", "d"];
const STREAMS: u64 = 3;

#[derive(Clone, Debug)]
enum Op {
    /// One transaction. Each change consists of the key's index in [`KEYS`], and the value's length or `None` for a
    /// deletion.
    Write(Vec<(usize, Option<usize>)>),
    /// Compacts at this distance below the newest revision.
    Compact(i64),
    Sweep,
    Evict,
    Watch(Watch),
    Cancel {
        stream: u64,
        watch_id: i64,
    },
    Progress(u64),
    /// Tells the hub that a client has read at the newest revision.
    Read,
    Tick,
    /// This stream's client takes all its messages.
    Take(u64),
    /// The hub does one slice of its work.
    Step,
    /// Stops (`true`) or resumes announcing new revisions to the hub.
    Quiet(bool),
}

/// A request for a new watch.
#[derive(Clone, Debug)]
struct Watch {
    stream: u64,
    /// An index into [`KEYS`].
    key: usize,
    /// The range's end, as an index into [`KEYS`]. `KEYS.len()` means an open range, and `None` a single key.
    end: Option<usize>,
    /// The start relative to the newest revision.
    start: Option<i64>,
    /// The request's options: `prev_kv`, `no_put`, `no_delete`, `fragment` and `progress_notify`.
    flags: [bool; 5],
}

fn op() -> impl Strategy<Value = Op> {
    let change = (0..KEYS.len(), prop::option::weighted(0.7, 0usize..150));
    let end = prop::option::of(0..=KEYS.len());
    let start = prop::option::of(-12i64..5);
    prop_oneof![
        8 => prop::collection::vec(change, 1..4).prop_map(Op::Write),
        1 => (0i64..10).prop_map(Op::Compact),
        1 => Just(Op::Sweep),
        2 => Just(Op::Evict),
        4 => (0..STREAMS, 0..KEYS.len(), end, start, any::<[bool; 5]>())
            .prop_map(|(stream, key, end, start, flags)| Op::Watch(Watch { stream, key, end, start, flags })),
        1 => (0..STREAMS, 0i64..6).prop_map(|(stream, watch_id)| Op::Cancel { stream, watch_id }),
        2 => (0..STREAMS).prop_map(Op::Progress),
        2 => Just(Op::Read),
        1 => Just(Op::Tick),
        3 => (0..STREAMS).prop_map(Op::Take),
        6 => Just(Op::Step),
        1 => any::<bool>().prop_map(Op::Quiet),
    ]
}

/// What happened, and what the watches received.
#[derive(Default)]
struct Transcript {
    model: Model,
    /// The time: the number of operations so far.
    now: u64,
    /// The revision and the time of each compaction.
    compactions: Vec<(i64, u64)>,
    /// Each stream's unanswered requests, with their `progress_notify`.
    asked: BTreeMap<u64, VecDeque<(Request, bool)>>,
    /// The watches with `progress_notify`.
    notified: BTreeSet<(u64, i64)>,
    /// The open watches by stream and watch id.
    open: BTreeMap<(u64, i64), Stream>,
    canceled: Vec<Stream>,
}

impl Transcript {
    fn perform(&mut self, world: &mut World, op: Op) {
        self.now += 1;
        match op {
            Op::Write(changes) => self.write(world, &changes),
            Op::Compact(distance) => {
                let revision = world.mvcc.revision() - distance;
                if world.mvcc.compact(revision).is_ok() {
                    self.compactions.push((revision, self.now));
                }
            }
            Op::Evict => world.evict(),
            Op::Sweep => {
                world.mvcc.sweep(i64::MAX, 1_000);
            }
            Op::Watch(watch) => self.watch(world, &watch),
            Op::Cancel { stream, watch_id } => {
                world.ask(stream, RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
            }
            Op::Progress(stream) => world.ask(stream, RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
            Op::Read => world.hub.feed(Input::Read("b".into(), world.mvcc.revision())),
            Op::Tick => world.tick(5 * self.now),
            Op::Take(stream) => world.take(StreamId(stream)),
            Op::Step => {
                let (_, responses) = world.step();
                for (stream, response) in responses {
                    self.receive(world, stream, &response);
                }
            }
            Op::Quiet(quiet) => {
                world.quiet = quiet;
                world.announce();
            }
        }
    }

    fn watch(&mut self, world: &mut World, watch: &Watch) {
        let [prev_kv, no_put, no_delete, fragment, progress_notify] = watch.flags;
        let key = KEYS[watch.key].into();
        let range_end = watch.end.map_or("", |end| KEYS.get(end).copied().unwrap_or("\0")).into();
        let start_revision = watch.start.map_or(0, |start| (world.mvcc.revision() + start).max(-1));
        let request = Request { asked_ns: 0, key, range_end, start_revision, prev_kv, no_put, no_delete, fragment };

        let message = pb::WatchCreateRequest { progress_notify, ..request.to_message() };
        world.ask(watch.stream, RequestUnion::CreateRequest(message));
        self.asked.entry(watch.stream).or_default().push_back((request, progress_notify));
    }

    /// Writes a transaction to the store and to the model.
    fn write(&mut self, world: &mut World, changes: &[(usize, Option<usize>)]) {
        // As in etcd, a transaction changes a key once.
        let values: BTreeMap<_, _> =
            changes.iter().map(|(key, len)| (KEYS[*key], len.map(|len| "x".repeat(len)))).collect();
        let revision = world.write(&values.iter().map(|(key, value)| (*key, value.as_deref())).collect::<Vec<_>>());

        let mut changes = Vec::new();
        for (key, value) in values {
            let previous = self.model.get(key.as_bytes());
            let current = value.map(|value| KeyValue {
                key: key.into(),
                value: value.into(),
                mod_revision: revision,
                create_revision: previous.map_or(revision, |kv| kv.create_revision),
                version: previous.map_or(1, |kv| kv.version + 1),
                lease: 0,
            });
            if current.is_some() || previous.is_some() {
                changes.push((key.into(), current));
            }
        }

        if !changes.is_empty() {
            self.model.change(changes);
        }
        assert_eq!(world.mvcc.revision(), self.model.revision());
    }

    /// Adds a response to its watches, and checks what depends on the hub's state at this moment.
    fn receive(&mut self, world: &World, stream: u64, response: &pb::WatchResponse) {
        let id = (stream, response.watch_id);
        let received = Received::from(response);
        assert!(received.revision() <= world.mvcc.revision());

        if response.created {
            assert_eq!(received.revision(), world.mvcc.revision());
            self.created(stream, response);
        } else if response.canceled {
            let mut watch = self.open.remove(&id).expect("canceled once, after created");
            if response.compact_revision != 0 {
                assert_eq!((received.revision(), response.compact_revision), (0, world.mvcc.compact_revision()));
            }
            watch.received.push((self.now, received));
            self.canceled.push(watch);
        } else if response.watch_id == -1 {
            // The response to a progress request is for all watches of the stream.
            for (_, watch) in self.open.range_mut((stream, i64::MIN)..=(stream, i64::MAX)) {
                watch.received.push((self.now, received.clone()));
            }
        } else {
            assert!(!response.events.is_empty() || self.notified.contains(&id), "it has not asked for notifications");
            self.open.get_mut(&id).expect("events come after created").received.push((self.now, received));
        }
    }

    /// Takes the response to the stream's oldest request for a watch.
    fn created(&mut self, stream: u64, response: &pb::WatchResponse) {
        let asked = self.asked.get_mut(&stream).and_then(VecDeque::pop_front);
        let (request, notifies) = asked.expect("created was asked for");
        let is_invalid = KeyRange::new(&request.key, &request.range_end).is_empty() || request.start_revision < 0;
        assert_eq!((response.canceled, response.watch_id == -1), (is_invalid, is_invalid));
        if is_invalid {
            return;
        }

        let id = (stream, response.watch_id);
        if notifies {
            self.notified.insert(id);
        }

        let number = (self.open.len() + self.canceled.len()) as u64;
        let received = vec![(self.now, Received::from(response))];
        let watch = Stream { id: number, node: String::new(), request, received, closed_ns: None };
        assert!(self.open.insert(id, watch).is_none(), "an id is given once");
    }

    fn judge(self) {
        let changes = (2..=self.model.revision()).flat_map(|revision| self.model.changes(revision));
        let truth = Truth::new(changes, BTreeMap::new(), self.compactions);
        let streams: Vec<Stream> = self.open.into_values().chain(self.canceled).collect();
        let verdict = watch::check(&streams, &truth, &Ending { healed_ns: Some(self.now), catch_up_ns: 0 });
        assert!(verdict.is_valid(), "{verdict:?}");
    }
}

fn run(config: Config, ops: Vec<Op>) {
    let mut world = World::new(config);
    let mut transcript = Transcript::default();
    for stream in 0..STREAMS {
        world.open(stream);
    }

    for op in ops {
        transcript.perform(&mut world, op);
    }

    // All clients read now: every watch that was not canceled by a compaction gets all its events.
    world.quiet = false;
    world.announce();
    for stream in 0..STREAMS {
        world.take(StreamId(stream));
    }
    for (stream, response) in world.settle() {
        transcript.receive(&world, stream, &response);
    }
    let counters = world.hub.counters();
    assert_eq!((counters.watchers, counters.slow_watchers), (transcript.open.len(), 0));

    for stream in 0..STREAMS {
        world.hub.feed(Input::Close(StreamId(stream)));
    }
    assert_eq!((world.hub.counters().streams, world.hub.counters().watchers), (0, 0));
    transcript.judge();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn watches_keep_their_guarantees(ops in prop::collection::vec(op(), 1..120)) {
        run(small(), ops.clone());
        run(Config { total_bytes_max: 400, ..small() }, ops);
    }

    #[test]
    fn watches_keep_their_guarantees_with_the_bounds_of_production(ops in prop::collection::vec(op(), 1..80)) {
        run(Config::default(), ops);
    }
}

#[test]
fn ten_thousand_watchers_on_one_key_each_get_each_event_once() {
    let mut world = World::new(Config::default());
    for stream in 0..100 {
        world.open(stream);
        for _ in 0..100 {
            world.ask(stream, RequestUnion::CreateRequest(create("k", "")));
        }
    }
    assert_eq!(world.settle().len(), 10_000);

    for revision in 2..12 {
        world.write(&[("k", Some("v")), ("other", Some("v"))]);
        let sent = world.settle();
        assert_eq!(sent.len(), 10_000);
        assert!(sent.iter().all(|(_, response)| {
            response.events.len() == 1 && response.events[0].kv.as_ref().unwrap().mod_revision == revision
        }));
    }
}

#[test]
fn many_lagging_watchers_do_not_starve_another_one() {
    let mut world = World::new(small());
    world.open(1);
    world.open(2);
    for _ in 0..400 {
        world.write(&[("k", Some("value"))]);
    }

    let crowd = pb::WatchCreateRequest { start_revision: 2, ..create("k", "") };
    for _ in 0..2_000 {
        world.ask(1, RequestUnion::CreateRequest(crowd.clone()));
    }
    let one = pb::WatchCreateRequest { start_revision: 300, ..create("k", "") };
    world.ask(2, RequestUnion::CreateRequest(one));

    let mut got = 0;
    let mut steps = 0;
    // The single watcher must get revisions 300 to 401.
    while got < 102 {
        let (_, responses) = world.step();
        got += responses.iter().filter(|(stream, _)| *stream == 2).map(|(_, r)| r.events.len()).sum::<usize>();
        world.take(StreamId(1));
        world.take(StreamId(2));
        steps += 1;
        assert!(steps < 1_000, "the one watcher got {got} events in {steps} slices");
    }
}

#[test]
fn while_history_is_being_loaded_the_hub_rests_and_other_watchers_get_their_events() {
    let mut world = World::new(Config::default());
    let value = "v".repeat(500);
    let cold = world.write(&[("a", Some(&value))]);
    world.evict();
    let warm = world.write(&[("a", Some(&value))]);
    world.settle();

    world.holds_history = true;
    for (stream, start_revision) in [(0, cold), (1, warm), (2, 0)] {
        world.open(stream);
        world.ask(stream, RequestUnion::CreateRequest(pb::WatchCreateRequest { start_revision, ..create("a", "") }));
    }

    let events = |world: &mut World| {
        let mut counts = [0; 3];
        for (stream, response) in world.settle() {
            counts[stream as usize] += response.events.len();
        }
        counts
    };
    let mut got = events(&mut world);
    world.write(&[("a", Some(&value))]);
    for (count, more) in got.iter_mut().zip(events(&mut world)) {
        *count += more;
    }
    assert_eq!(got, [0, 2, 1]);

    world.holds_history = false;
    assert_eq!(events(&mut world), [3, 0, 0]);
}
