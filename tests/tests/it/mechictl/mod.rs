//! mechictl behaves as etcdctl: one script with both tools, on etcd 3.5.1 and on Mechi. Output and exit codes are equal
//! in all four cases, except for the differences that the script lists.

mod bytes;
mod doctor;
mod dump;
mod flags;
mod mirror;
mod newest;
mod own;
mod script;
mod secrets;
mod signals;

use crate::mask::{digits, mask};
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::process::{Kind, Server};
use mechi_harness::wait::SOON;
use mechi_harness::{command, oracle};
use script::Call;
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;

const SCRIPT: &str = include_str!("script.txt");

/// Replaces the output of a call that does not end.
const LATE: &str = "did not end in time";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tool {
    Etcdctl,
    Etcdctl34,
    Mechictl,
}

impl Tool {
    fn path(self) -> PathBuf {
        match self {
            Self::Etcdctl => oracle::etcdctl_3_5(),
            Self::Etcdctl34 => oracle::etcdctl_3_4(),
            Self::Mechictl => oracle::mechictl(),
        }
    }
}

/// The combinations of tool and server.
const COLUMNS: [(Tool, Kind); 4] = [
    (Tool::Etcdctl, Kind::Etcd),
    (Tool::Mechictl, Kind::Etcd),
    (Tool::Etcdctl, Kind::Mechi),
    (Tool::Mechictl, Kind::Mechi),
];

/// The result of a call: its exit code (`None` if it was ended), standard output and standard error.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Ended {
    code: Option<i32>,
    out: Vec<u8>,
    err: Vec<u8>,
}

#[test]
fn mechictl_equals_etcdctl() {
    let calls = script::parse(SCRIPT);
    assert!(calls.len() >= 200, "only {} calls", calls.len());
    let columns: Vec<Vec<String>> = std::thread::scope(|scope| {
        let run = |(tool, kind)| {
            let calls = &calls;
            scope.spawn(move || {
                // With the default cost, a login can outlast the client's time-out on a busy machine.
                let flags = [&NO_ELECTIONS[..], &["--bcrypt-cost=4"]].concat();
                let server = Server::start(kind, &flags).expect("a server starts");
                column(tool, calls, |_| server.endpoint())
            })
        };
        let running: Vec<_> = COLUMNS.map(run).into();
        running.into_iter().map(|column| column.join().expect("a column runs to its end")).collect()
    });
    let mut failed = Vec::new();
    let mut listed = 0;
    for (n, call) in calls.iter().enumerate() {
        let [a, b, c, d] = [0, 1, 2, 3].map(|column| &columns[column][n]);
        let same = a == c && b == d && (a == b || call.differs.is_some());
        assert!(![b, d].iter().any(|ended| ended.contains("panicked")), "{}: {b}{d}", call.name);
        listed += usize::from(call.differs.is_some());
        // A listed difference that no longer exists must be removed.
        let is_stale = call.differs.is_some() && a == b && a == c && a == d;
        let is_late = [a, b, c, d].iter().any(|ended| ended.contains(LATE));
        if !same || is_stale || is_late {
            let what = match (is_late, is_stale) {
                (true, _) => LATE,
                (_, true) => "is listed as different and is not",
                _ => "differs",
            };
            let mut text = format!("{} {what}: {:?}\n", call.name, call.differs);
            for (column, ended) in COLUMNS.iter().zip([a, b, c, d]) {
                text += &format!("--- {column:?}\n{ended}");
            }
            failed.push(text);
        }
    }
    println!("{} calls, {} equal in all four columns, {listed} listed differences", calls.len(), calls.len() - listed);
    assert!(failed.is_empty(), "{} calls:\n{}", failed.len(), failed.join("\n"));
}

#[test]
fn etcdctl_3_4_sees_no_difference_between_clusters_at_any_member() {
    let mut calls = script::parse(SCRIPT);
    let groups = ["get", "put", "del", "txn", "lease", "rev", "watch", "compact", "alarm", "defrag"];
    calls.retain(|call| groups.contains(&call.name.split('.').next().expect("a group")));
    // A member may lag, and this etcdctl prints fewer lines in some formats.
    let has_same_lines = |call: &Call| ["watch.rev", "watch.prev", "watch.prefix"].contains(&call.name.as_str());
    calls.retain(|call| call.name != "get.serializable" && (call.lines.is_none() || has_same_lines(call)));
    let [etcd, mechi] = [Kind::Etcd, Kind::Mechi].map(|kind| {
        let cluster = Cluster::start(kind, 3, &NO_ELECTIONS).expect("three members start");
        let mut members = cluster.members.iter().cycle();
        // Leases and watches answer from a member's own state, which may lag, so their calls stay at one member.
        let rotates = |call: &Call| groups[..4].iter().any(|group| call.name.starts_with(group));
        let mut next = |call: &Call| if rotates(call) { members.next() } else { cluster.members.first() };
        column(Tool::Etcdctl34, &calls, |call| next(call).expect("a member").endpoint())
    });
    for ((call, etcd), mechi) in calls.iter().zip(&etcd).zip(&mechi) {
        assert_eq!(mechi, etcd, "{} (left: Mechi)", call.name);
    }
    let succeeded = mechi.iter().filter(|ended| ended.starts_with("code Some(0)")).count();
    assert!(succeeded > 100 && !mechi.concat().contains(LATE), "{succeeded} calls succeeded");
}

/// Runs all calls with one tool; returns their masked results.
fn column(tool: Tool, calls: &[Call], mut endpoint_of: impl FnMut(&Call) -> String) -> Vec<String> {
    let (mut lease, mut revision) = (String::new(), String::new());
    let mut results = Vec::new();
    for call in calls {
        let (endpoint, mut call) = (endpoint_of(call), call.clone());
        for word in &mut call.words {
            for (name, value) in [("$lease", &lease), ("$rev", &revision)] {
                if word.ends_with(name.as_bytes()) {
                    *word = String::from_utf8_lossy(word).replace(name, value).into_bytes();
                }
            }
        }
        let ended = run(tool, &endpoint, &call);
        let text = String::from_utf8_lossy(&ended.out);
        if let Some(granted) = text.strip_prefix("lease ").filter(|text| text.contains(" granted with TTL")) {
            lease = granted.split(' ').next().expect("an id").to_owned();
        }
        if call.name.starts_with("rev.") {
            let (_, after) = text.split_once("\"revision\":").expect("a revision in JSON");
            revision = after.chars().take_while(char::is_ascii_digit).collect();
        }
        results.push(normal(&call, &ended, &endpoint));
    }
    results
}

/// The result of a call as text, masked.
fn normal(call: &Call, ended: &Ended, endpoint: &str) -> String {
    let is_protobuf = call.words.iter().any(|word| word == b"protobuf");
    let out = match dump::dump(&ended.out).filter(|_| is_protobuf && ended.code == Some(0)) {
        Some(message) => message,
        None => String::from_utf8_lossy(&ended.out).into_owned(),
    };
    let mut out = mask(&newest::without_newer_help(&out), endpoint);
    if call.name.starts_with("lease.timetolive") {
        for left in ["\"ttl\":", "\"TTL\" : ", "remaining("] {
            if let Some(at) = out.find(left) {
                digits(&mut out, at + left.len(), "LEFT");
            }
        }
    }
    if call.name == "defrag.cluster" {
        // The order of the members is that of their ids.
        out = out.replace("ENDPOINT", "127.0.0.1:NUMBER");
    }
    if call.name.starts_with("status") {
        // Sizes and indexes.
        out = out.chars().map(|c| if c.is_ascii_digit() { '9' } else { c }).collect();
        while out.contains("99") {
            out = out.replace("99", "9");
        }
    }
    let err = String::from_utf8_lossy(&ended.err);
    // Panics of Go programs contain addresses.
    let err = mask(err.split("\ngoroutine ").next().unwrap_or_default(), endpoint);
    format!("code {:?}\n{out}stderr:\n{err}", ended.code)
}

/// Runs one call; both tools have the name `etcdctl`.
fn run(tool: Tool, endpoint: &str, call: &Call) -> Ended {
    run_as("etcdctl", tool, endpoint, call)
}

/// Runs one call with the given program name.
fn run_as(name: &str, tool: Tool, endpoint: &str, call: &Call) -> Ended {
    let mut command = Command::new(tool.path());
    command.arg0(name).env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.envs(call.variables.iter().cloned());
    let names_endpoints = call.words.iter().any(|word| word.starts_with(b"--endpoints"));
    let is_completion = call.words.first().is_some_and(|word| word == b"__complete");
    if !names_endpoints && !is_completion {
        command.arg(format!("--endpoints={endpoint}"));
    }
    command.args(call.words.iter().map(|word| OsStr::from_bytes(word)));
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{}: {error}", tool.path().display()));
    let mut stdin = child.stdin.take().expect("piped");
    // A call that fails early does not read its input.
    let _ = stdin.write_all(&call.input);
    // A call that is ended after some output may still be reading.
    let _open = call.lines.map(|_| stdin);
    let (tell, told) = mpsc::channel();
    let mut out = child.stdout.take().expect("piped");
    let mut err = child.stderr.take().expect("piped");
    let lines = call.lines;
    let (out, err) = std::thread::scope(|scope| {
        let out = scope.spawn(move || {
            let read = read(&mut out, lines);
            let _ = tell.send(());
            read
        });
        let err = scope.spawn(move || read(&mut err, None));
        let in_time = told.recv_timeout(SOON);
        if in_time.is_err() {
            let _ = child.kill();
        } else if lines.is_some() {
            // After SIGTERM a lock is then released at once, and not later when its lease expires.
            mechi_harness::process::send_signal(child.id(), 15).expect("the process is there");
        }
        let mut err = err.join().expect("the reader ends");
        if in_time.is_err() {
            err.extend_from_slice(LATE.as_bytes());
        }
        (out.join().expect("the reader ends"), err)
    });
    let code = child.wait().expect("the call ends").code();
    Ended { code, out, err }
}

/// Reads to the end, or a number of lines.
fn read(from: &mut impl Read, lines: Option<usize>) -> Vec<u8> {
    let mut all = Vec::new();
    let mut part = [0; 4096];
    loop {
        let count = from.read(&mut part).expect("a pipe is readable");
        all.extend_from_slice(&part[..count]);
        let mut ends = all.iter().enumerate().filter(|(_, byte)| **byte == b'\n').map(|(at, _)| at + 1);
        if let Some(end) = lines.and_then(|lines| ends.nth(lines - 1)) {
            // Output after the last expected line depends on timing.
            all.truncate(end);
            return all;
        }
        if count == 0 {
            return all;
        }
    }
}

/// Read-only calls whose whole output must be equal on one server, including ids and table widths.
#[rustfmt::skip]
const SAME_SERVER: [&str; 25] = [
    "get k", "get k -w json", "get k -w fields", "get k -w protobuf", "get --prefix k -w protobuf",
    "get --prefix k -w json", "get k --hex",
    "member list", "member list -w json", "member list -w table", "member list -w fields", "member list -w protobuf",
    "endpoint status", "endpoint status -w json", "endpoint status -w table", "endpoint status -w fields",
    "endpoint status --cluster -w table",
    "endpoint hashkv", "endpoint hashkv -w json", "endpoint hashkv -w table", "endpoint hashkv -w fields",
    "lease list", "lease list -w json", "lease list -w protobuf", "alarm list -w json",
];

/// A call whose arguments have no quotes.
fn call(words: &str) -> Call {
    Call { words: words.split(' ').map(|word| word.as_bytes().to_vec()).collect(), ..Call::default() }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn mechictl_prints_the_same_bytes_as_etcdctl() {
    for kind in [Kind::Etcd, Kind::Mechi] {
        let server = Server::start(kind, &NO_ELECTIONS).expect("a server starts");
        for words in ["put k v", "put k2 <&>", "lease grant 1000"] {
            assert_eq!(run(Tool::Etcdctl, &server.endpoint(), &call(words)).code, Some(0), "{words}");
        }
        // After a linearizable read of the last write, no index changes.
        for words in SAME_SERVER {
            let [etcdctl, mechictl] =
                [Tool::Etcdctl, Tool::Mechictl].map(|tool| run(tool, &server.endpoint(), &call(words)));
            assert_eq!(etcdctl.code, Some(0), "{words} on {kind:?}");
            assert_eq!(text(&mechictl.out), text(&etcdctl.out), "{words} on {kind:?} (left: mechictl)");
            assert_eq!(mechictl, etcdctl, "{words} on {kind:?} (left: mechictl)");
        }
    }
}

#[test]
fn mechictl_adds_its_own_help() {
    let server = Server::mechi(&NO_ELECTIONS).started();
    let own = |words: &str| {
        let ended = run_as("/usr/bin/mechictl", Tool::Mechictl, &server.endpoint(), &call(words));
        (ended.code, text(&ended.out), text(&ended.err))
    };
    assert_eq!(own("put k v"), (Some(0), "OK\n".into(), String::new()));
    // Output to a pipe has no colour.
    assert_eq!(own("get k"), (Some(0), "k\nv\n".into(), String::new()));
    assert!(own("version").1.starts_with("mechictl version: "));
    let mistaken = "Error: unknown flag: --nope\nRun 'mechictl get --help' for usage.\n";
    assert_eq!(own("get --nope"), (Some(1), String::new(), mistaken.into()));
    // Only etcdctl prints the log line of its client library.
    let future = "Error: etcdserver: mvcc: required revision is a future revision\n";
    assert_eq!(own("get k --rev=1000"), (Some(1), String::new(), future.into()));
    let (code, _, unreached) = own("--endpoints=127.0.0.1:1 --command-timeout=100ms put k v");
    assert_eq!(code, Some(1));
    assert!(unreached.starts_with("Error: no endpoint was reached, nothing was sent"), "{unreached}");
    assert!(own("options").1.contains("--endpoints=[127.0.0.1:2379]"));
    for shell in ["bash", "zsh", "fish", "powershell"] {
        let (code, script, _) = own(&format!("completion {shell}"));
        assert!(code == Some(0) && script.contains("__complete"), "{script}");
    }
    assert_eq!(own("completion tcsh").0, Some(128));
}

#[test]
fn etcdctl_and_mechictl_agree_on_a_cluster() {
    let cluster = Cluster::start(Kind::Mechi, 3, &NO_ELECTIONS).expect("three members start");
    let endpoints = cluster.endpoints();
    for words in ["member list", "member list -w json", "endpoint hashkv --cluster", "endpoint health --cluster"] {
        let lines = |tool| {
            let ended = run(tool, &endpoints, &call(words));
            // Health is printed in the order of the answers.
            let mut lines: Vec<String> = mask(&text(&ended.out), &endpoints).lines().map(str::to_owned).collect();
            lines.sort();
            assert_eq!(ended.code, Some(0), "{tool:?} {words}");
            (lines, text(&ended.err))
        };
        assert_eq!(lines(Tool::Mechictl), lines(Tool::Etcdctl), "{words}");
    }
    let status = text(&run(Tool::Mechictl, &endpoints, &call("endpoint status --cluster -w json")).out);
    let status: Vec<serde_json::Value> = serde_json::from_str(&status).expect("JSON");
    let id = |member: &serde_json::Value, field: &str| {
        member["Status"].pointer(field).and_then(|id| id.as_u64()).expect("an id")
    };
    let leader = id(&status[0], "/leader");
    let follower = status.iter().map(|member| id(member, "/header/member_id")).find(|&member| member != leader);
    let follower = follower.expect("two others");
    // Only the variable names the endpoints: etcdctl 3.5.1 would report a conflict here.
    let mut moving = Command::new(oracle::mechictl());
    moving.env_clear().env("ETCDCTL_ENDPOINTS", &endpoints).args(["move-leader", &format!("{follower:x}")]);
    let moved = command::output(&mut moving);
    let want = format!("Leadership transferred from {leader:x} to {follower:x}\n");
    assert_eq!((moved.out, moved.err), (want, String::new()));
    let named = |line: &str| command::ctl(oracle::mechictl(), &endpoints, &format!("--command-timeout=60s {line}"));
    let members = named("member list").ok();
    let line = members.lines().find(|line| line.starts_with(&format!("{leader:x},"))).expect("it is listed");
    let name = line.split(", ").nth(2).expect("a name");
    let want = format!("Leadership transferred from {follower:x} to {leader:x}\n");
    assert_eq!(named(&format!("move-leader {name}")).ok(), want);
    named("member remove nobody").fails_with("no member is called nobody; the cluster has ");
    named(&format!("member promote {name}")).fails_with("can only promote a learner");
}
