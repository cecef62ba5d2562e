//! Logs are merged and replayed, and complete a history.

use super::*;
use bytes::Bytes;
use mechi_checker::history::value::{RegisterCall, Value};
use mechi_checker::history::{History, Kind, Op, Process};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{self, command::Request};
use prost::Message;
use serde_json::{Value as Json, json};

fn put(key: &str, value: &str) -> String {
    let put = pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
    let command = mechipb::Command { request: Some(Request::Put(put)), ..Default::default() };
    command.encode_to_vec().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn log(commit: u64) -> Json {
    json!({"kind": "log", "commit": commit, "closed_cleanly_at": "never"})
}

/// Entry `index` of `term`, with a put.
fn entry(index: u64, term: u64, value: &str) -> [Json; 2] {
    [
        json!({"kind": "entry", "index": index, "term": term, "member": "aa", "its_boot": 1, "number": index}),
        json!({"kind": "command", "index": index, "message": put("r/0", value)}),
    ]
}

fn member(name: &str, lines: impl IntoIterator<Item = Json>) -> MemberLog {
    let mut parser = dump::Parser::new(name);
    for line in lines {
        parser.add_line(&line).expect("is a line of a dump");
    }
    parser.log
}

fn changes(merged: &Merged) -> &[Logged] {
    let Replayed::Complete(log) = &merged.replayed else { panic!("{merged:?}") };
    log
}

fn values(merged: &Merged) -> Vec<String> {
    let log = changes(merged);
    let value = |(_, kv): &(Bytes, Option<mechi_proto::mvccpb::KeyValue>)| {
        String::from_utf8_lossy(&kv.as_ref().expect("a put").value).into_owned()
    };
    log.iter().flat_map(|logged| logged.changes.iter().map(value)).collect()
}

#[test]
fn replaced_entries_are_dropped_and_those_of_a_majority_count() {
    let first = [vec![log(1)], entry(1, 1, "1").into(), entry(2, 1, "lost").into(), entry(2, 2, "2").into()].concat();
    let given_up = json!({"kind": "batch", "note": "given up"});
    let second = [
        vec![log(2)],
        entry(1, 1, "1").into(),
        vec![given_up],
        entry(1, 9, "dead").into(),
        vec![json!({"kind": "batch"})],
        entry(2, 2, "2").into(),
        entry(3, 2, "3").into(),
    ]
    .concat();
    let third = [vec![log(0)], entry(1, 1, "1").into(), entry(2, 2, "2").into(), entry(3, 2, "3").into()].concat();
    let members = [member("n1", first), member("n2", second), member("n3", third)];
    let merged = combine(&members).expect("merges");
    assert_eq!((merged.commit_index, merged.conflicts.len()), (3, 0), "{merged:?}");
    assert_eq!(values(&merged), ["1", "2", "3"]);

    let home = tempfile::tempdir().expect("a folder");
    let path = home.path().join(MERGED_LOG);
    file::write(&merged, &path).expect("writes");
    assert_eq!(read(&path).expect("reads"), merged);
}

#[test]
fn differences_and_gaps_between_logs_are_reported() {
    let one = member("n1", [vec![log(1)], entry(1, 1, "1").into()].concat());
    let other = member("n2", [vec![log(1)], entry(1, 2, "2").into()].concat());
    let merged = combine(&[one, other]).expect("merges");
    assert!(merged.conflicts[0].contains("n2 has entry 1 of term 2"), "{merged:?}");
    let late = member("n1", [vec![log(8)], entry(8, 1, "8").into()].concat());
    let merged = combine(&[late]).expect("merges");
    assert!(matches!(&merged.replayed, Replayed::Gap(gap) if gap.contains("before 8")), "{merged:?}");
}

#[test]
fn a_batch_counts_once_and_not_after_a_later_boot() {
    let again = |index: u64, boot: u64, number: u64, value: &str| {
        vec![
            json!({"kind": "entry", "index": index, "term": 1, "member": "aa", "its_boot": boot, "number": number}),
            json!({"kind": "command", "index": index, "message": put("r/0", value)}),
        ]
    };
    let facts = [
        vec![log(5)],
        again(1, 1, 1, "1"),
        again(2, 1, 1, "1"),
        again(3, 2, 1, "2"),
        again(4, 1, 2, "old"),
        again(5, 2, 2, "3"),
    ];
    let merged = combine(&[member("n1", facts.concat())]).expect("merges");
    assert_eq!(values(&merged), ["1", "2", "3"]);
}

#[test]
fn an_unknown_write_without_a_trace_has_failed() {
    let merged = combine(&[member("n1", [vec![log(1)], entry(1, 1, "7").into()].concat())]).expect("merges");
    let write = |value| {
        Value::Register(mechi_checker::history::value::Register {
            key: 0,
            call: RegisterCall::Write(value),
            seen: None,
        })
    };
    let mut history = History::default();
    for (process, value) in [(0, 7), (1, 8)] {
        history.push(Op::new(process, Kind::Invoke, Process::Client(process), write(value)));
    }
    for (process, value) in [(0, 7), (1, 8)] {
        history.push(Op::new(9, Kind::Info, Process::Client(process), write(value)));
    }
    let count = settle_unknown_outcomes(&mut history, changes(&merged));
    assert_eq!((count, history.ops()[2].kind, history.ops()[3].kind), (1, Kind::Info, Kind::Fail));
    history.check().expect("is a history still");
}
