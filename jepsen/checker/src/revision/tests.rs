//! The oracle accepts valid histories, with and without the logs, and finds a change in each of them.

use super::{Logged, check, check_watched};
use crate::history::store::{Request, Response};
use crate::history::value::Value;
use crate::history::{History, Kind, Op, Process};
use crate::testing::{Shape, get, key, put, store};
use crate::verdict::Verdict;
use crate::watch::{Event, Received, Stream};
use bytes::Bytes;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;

const SMALL: Shape = Shape { operations: 120, clients: 5, keys: 5, unknown_percent: 10 };

#[test]
fn valid_histories_are_valid_with_and_without_logs() {
    let (mut unknown, mut guessed) = (0, 0);
    for seed in 0..300 {
        let (history, log) = store(seed, &SMALL);
        let replay = check(&history, Some(&log)).unwrap();
        assert_eq!(replay.verdict, Verdict::Valid, "seed {seed}");
        assert_eq!(replay.through, log.last().map_or(1, |last| last.revision));
        assert!(replay.writers.len() >= log.len(), "seed {seed}: {:?}", replay.writers);
        let replay = check(&history, None).unwrap();
        match replay.verdict {
            Verdict::Unknown(_) => unknown += 1,
            verdict => assert_eq!(verdict, Verdict::Valid, "seed {seed}"),
        }
        guessed += usize::from(replay.through > 1);
    }
    assert!(unknown <= 3 && guessed > 290, "{unknown} without an answer, {guessed} replayed");
}

/// Changes one response; returns what, or `None` if there is nothing to change.
fn tamper(rng: &mut Rng, op: &mut Op) -> Option<&'static str> {
    let Value::Response(answer) = &mut op.value else { return None };
    match (answer, rng.below(3)) {
        (Response::Range(it), 0) => {
            it.kvs.first_mut()?.value = Bytes::from_static(b"never written");
            Some("a value that nobody wrote")
        }
        (Response::Range(it), 1) => {
            it.kvs.pop()?;
            Some("a key is missing")
        }
        (Response::Range(it), _) => {
            it.count += 1;
            Some("a wrong count")
        }
        (Response::Put(it), 0) => {
            it.header.as_mut()?.revision += 1;
            Some("a wrong revision of a put")
        }
        (Response::Put(it), _) => {
            it.prev_kv.as_mut()?.version += 1;
            Some("a wrong version before a put")
        }
        (Response::DeleteRange(it), _) => {
            it.deleted = 1 - it.deleted;
            Some("a wrong count of deleted keys")
        }
        (Response::Txn(it), _) => {
            it.succeeded = !it.succeeded;
            Some("the wrong branch")
        }
        _ => None,
    }
}

/// A watcher of all keys.
fn watcher(log: &[Logged]) -> Stream {
    let event = |revision, (key, kv): &(Bytes, Option<KeyValue>)| {
        let gone = KeyValue { key: key.clone(), mod_revision: revision, ..Default::default() };
        Event { delete: kv.is_none(), kv: kv.clone().unwrap_or(gone), prev_kv: None }
    };
    let received = log.iter().map(|logged| {
        let events = logged.changes.iter().map(|change| event(logged.revision, change)).collect();
        (0, Received::Events { revision: logged.revision, fragment: false, events })
    });
    Stream { id: 0, node: "n1".into(), request: Default::default(), received: received.collect(), closed_ns: None }
}

#[test]
fn events_identify_unknown_writers() {
    let mut sure = 0;
    for seed in 0..300 {
        let (history, log) = store(seed, &SMALL);
        let replay = check_watched(&history, None, &[watcher(&log)]).unwrap();
        match replay.verdict {
            Verdict::Unknown(_) => continue,
            verdict => assert_eq!(verdict, Verdict::Valid, "seed {seed}"),
        }
        for logged in log.iter().filter(|logged| logged.revision <= replay.through) {
            let value = |kv: Option<KeyValue>| kv.map(|kv| (kv.value, kv.version));
            let made: Vec<_> = replay.model.changes(logged.revision).map(|it| (it.key, value(it.now))).collect();
            for (key, kv) in &logged.changes {
                let seen = (key.clone(), value(kv.clone()));
                assert!(made.contains(&seen), "seed {seed}, revision {}: {seen:?}, {made:?}", logged.revision);
            }
        }
        sure += 1;
    }
    assert!(sure > 290, "{sure}");
}

#[test]
fn one_wrong_answer_is_found() {
    let mut found = std::collections::BTreeMap::new();
    for seed in 0..800 {
        let mut rng = Rng::new(seed);
        let (history, log) = store(seed, &Shape { unknown_percent: seed % 2 * 10, ..SMALL });
        let mut ops = history.ops().to_vec();
        let place = rng.below(ops.len() as u64) as usize;
        let Some(what) = tamper(&mut rng, &mut ops[place]) else { continue };
        let history = History::from_ops(ops);
        let with_log = check(&history, Some(&log)).unwrap().verdict;
        assert!(!with_log.findings().is_empty(), "seed {seed}: {what} at {place}");
        if seed % 2 == 0 {
            let without = check(&history, None).unwrap().verdict;
            assert!(!without.findings().is_empty(), "seed {seed}: {what} at {place}, without the log");
        }
        *found.entry(what).or_insert(0) += 1;
    }
    assert!(found.len() == 7 && found.values().sum::<i32>() > 150, "{found:?}");
}

/// Sequential operations with the model's responses.
fn script(requests: &[(Request, Option<Kind>)]) -> History {
    let mut model = crate::model::Model::default();
    let mut history = History::default();
    for ((ask, kind), number) in requests.iter().zip(0..) {
        let process = Process::Client(number);
        history.push(Op::new(number * 10, Kind::Invoke, process, Value::Request(ask.clone())));
        let answer = model.respond(ask);
        let op = match (kind, answer) {
            (None, Some(Ok(answer))) => Op::new(number * 10 + 5, Kind::Ok, process, Value::Response(answer)),
            (kind, _) => Op::new(number * 10 + 5, kind.expect("an answer"), process, Value::Request(ask.clone())),
        };
        history.push(op);
    }
    history
}

fn rules(history: &History) -> Vec<(String, Vec<u64>)> {
    let verdict = check(history, None).unwrap().verdict;
    verdict.findings().iter().map(|finding| (finding.rule.clone(), finding.ops.clone())).collect()
}

#[test]
fn reading_a_refused_write_is_a_dirty_read() {
    let requests = [(put(key(1), "a"), Some(Kind::Fail)), (get(key(1)), None)];
    assert_eq!(rules(&script(&requests)), [("G1a".to_owned(), vec![2, 0])]);
    let unknown = [(put(key(1), "a"), Some(Kind::Info)), (get(key(1)), None)];
    assert_eq!(rules(&script(&unknown)), []);
}

#[test]
fn an_unknown_write_cannot_explain_an_earlier_read() {
    let mut ops = script(&[(put(key(1), "a"), Some(Kind::Info)), (get(key(1)), None)]).ops().to_vec();
    // The read, in front.
    ops.rotate_left(2);
    for (op, at) in ops.iter_mut().zip(0..) {
        (op.index, op.time_ns) = (at, at * 10);
    }
    assert_eq!(rules(&History::from_ops(ops)), [("K1".to_owned(), vec![0])]);
}

#[test]
fn a_wrong_guess_is_corrected_across_many_revokes() {
    let mut requests = vec![(put(key(1), "unread"), Some(Kind::Info))];
    for id in 1..40 {
        let leased = pb::PutRequest { key: key(3), lease: id, ..Default::default() };
        requests.push((Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 9 }), None));
        requests.push((Request::Put(leased), None));
        requests.push((Request::LeaseRevoke(pb::LeaseRevokeRequest { id }), None));
    }
    // Only this read's version shows that the unread put took effect.
    requests.extend([(put(key(1), "b"), None), (get(key(1)), None)]);
    let mut ops = script(&[(put(key(2), "lost"), Some(Kind::Info))]).ops().to_vec();
    ops.iter_mut().for_each(|op| op.process = Process::Client(999));
    ops.extend_from_slice(script(&requests).ops());
    for (op, at) in ops.iter_mut().zip(0..) {
        (op.index, op.time_ns) = (at, at * 10);
    }
    assert_eq!(check(&History::from_ops(ops), None).unwrap().verdict, Verdict::Valid);
}

#[test]
fn a_stale_read_violates_real_time() {
    let mut ops = script(&[(put(key(1), "a"), None), (put(key(1), "b"), None), (get(key(1)), None)]).ops().to_vec();
    let old = script(&[(put(key(1), "a"), None), (get(key(1)), None)]);
    ops[5].value = old.ops()[3].value.clone();
    assert_eq!(rules(&History::from_ops(ops)), [("K3".to_owned(), vec![2, 4])]);
}

#[test]
fn a_revision_must_be_refused_exactly_if_it_is_compacted_or_in_the_future() {
    let at = |revision| Request::Range(pb::RangeRequest { key: key(1), revision, ..Default::default() });
    let compact = |revision| Request::Compaction(pb::CompactionRequest { revision, physical: false });
    let history = |last: Request, answered: bool, error: &str| {
        let (a, b, c) = (put(key(1), "a"), put(key(1), "b"), put(key(1), "c"));
        let mut history = script(&[(a, None), (b, None), (c, None), (compact(3), None)]);
        let before =
            script(&[(put(key(1), "a"), None), (put(key(1), "b"), None), (put(key(1), "c"), None), (at(2), None)]);
        let process = Process::Client(9);
        history.push(Op::new(100, Kind::Invoke, process, Value::Request(last.clone())));
        let (kind, value) =
            if answered { (Kind::Ok, before.ops()[7].value.clone()) } else { (Kind::Fail, Value::Request(last)) };
        history.push(Op { error: Some(error.into()), ..Op::new(110, kind, process, value) });
        rules(&history)
    };
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    let future = "etcdserver: mvcc: required revision is a future revision";
    let bad = |ops: &[u64]| vec![("K6".to_owned(), ops.to_vec())];
    assert_eq!(history(at(2), true, ""), bad(&[6, 8]));
    assert_eq!(history(at(2), false, compacted), []);
    assert_eq!(history(at(3), false, compacted), bad(&[8]));
    assert_eq!(history(at(5), false, future), []);
    assert_eq!(history(at(4), false, future), bad(&[6, 8]));
    assert_eq!(history(compact(3), false, compacted), []);
    assert_eq!(history(compact(4), false, compacted), bad(&[8]));
}

#[test]
fn the_first_compact_revision_is_below_zero() {
    let refused = |revision| {
        let ask = Request::Compaction(pb::CompactionRequest { revision, physical: false });
        let mut history = script(&[(put(key(1), "a"), None)]);
        let process = Process::Client(9);
        history.push(Op::new(100, Kind::Invoke, process, Value::Request(ask.clone())));
        let error = Some("etcdserver: mvcc: required revision has been compacted".into());
        history.push(Op { error, ..Op::new(110, Kind::Fail, process, Value::Request(ask)) });
        rules(&history)
    };
    assert_eq!(refused(-1), []);
    assert_eq!(refused(0), [("K6".to_owned(), vec![2])]);
}

#[test]
fn two_writers_of_one_revision_are_a_finding() {
    let mut ops = script(&[(put(key(1), "a"), None), (put(key(2), "b"), None)]).ops().to_vec();
    ops[3].value = ops[1].value.clone();
    let found = rules(&History::from_ops(ops));
    assert!(found.contains(&("K2".to_owned(), vec![0, 2])), "{found:?}");
}

#[test]
fn a_logged_change_without_a_request_is_a_finding() {
    let (history, mut log) = store(7, &Shape { unknown_percent: 0, ..SMALL });
    log.last_mut().unwrap().changes.clear();
    let verdict = check(&history, Some(&log)).unwrap().verdict;
    assert!(verdict.findings().iter().any(|finding| finding.rule == "A1"), "{verdict:?}");
}

#[test]
fn a_guessed_writer_is_exchanged_when_a_later_revision_needs_it() {
    // Both deletions of unknown outcome can have written revision 3, and only the first of them revision 6.
    let history = r#"
{:index 0, :time 0, :type :invoke, :process 0, :f :put, :value {:key "a", :value "1"}}
{:index 1, :time 5, :type :ok, :process 0, :f :put, :value {:revision 2}}
{:index 2, :time 10, :type :invoke, :process 1, :f :delete, :value {:key "a", :end "c"}}
{:index 3, :time 11, :type :invoke, :process 2, :f :delete, :value {:key "a"}}
{:index 4, :time 15, :type :info, :process 1, :f :delete, :value {:key "a", :end "c"}, :error "no answer"}
{:index 5, :time 16, :type :info, :process 2, :f :delete, :value {:key "a"}, :error "no answer"}
{:index 6, :time 20, :type :invoke, :process 0, :f :put, :value {:key "a", :value "2"}}
{:index 7, :time 25, :type :ok, :process 0, :f :put, :value {:revision 4}}
{:index 8, :time 30, :type :invoke, :process 0, :f :put, :value {:key "b", :value "3"}}
{:index 9, :time 35, :type :ok, :process 0, :f :put, :value {:revision 5}}
"#;
    let history = crate::history::file::read(history.trim_start().as_bytes()).unwrap();
    let kv = |key: &'static str, value: &'static str, revision| KeyValue {
        key: key.into(),
        value: value.into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 0,
    };
    let changes = [
        vec![("a", Some(kv("a", "1", 2)))],
        vec![("a", None)],
        vec![("a", Some(kv("a", "2", 4)))],
        vec![("b", Some(kv("b", "3", 5)))],
        vec![("a", None), ("b", None)],
    ];
    let logged = changes.into_iter().zip(2..).map(|(changes, revision)| Logged {
        revision,
        changes: changes.into_iter().map(|(key, kv)| (Bytes::from_static(key.as_bytes()), kv)).collect(),
    });
    let replay = check(&history, Some(&logged.collect::<Vec<_>>())).unwrap();
    assert_eq!(replay.verdict, Verdict::Valid);
    assert_eq!((replay.writers[&3], replay.writers[&6]), (3, 2));
}
