//! Members that end at named places in their code: a panic in each of their threads, and kills in the database and
//! during the transfer of a snapshot. `jepsen run --nemesis failpoint` runs all failpoints under load.

mod generations;
mod migration;
mod probes;
mod store;
mod takeover;

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, NO_ELECTIONS, Setup};
use mechi_harness::process::{Kind, Server, http};
use mechi_harness::usage::words_in;
use mechi_harness::wait::{SOON, until};
use mechi_harness::wire::{Watching, put_all};
use mechi_proto::etcdserverpb as pb;
use mechi_server::failpoint::SITES;
use mechi_server::limits::UNFLUSHED_BYTES_MAX;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

/// The exit code of a member that can no longer be trusted.
const ENDED: i32 = 70;

/// The program with failpoints, built with this test.
fn program() -> PathBuf {
    env!("CARGO_BIN_EXE_mechi-failpoints").into()
}

fn start(members: usize, flags: &[&str]) -> Cluster {
    let setup = Setup { program: Some(program()), ..Setup::new(Kind::Mechi, members, flags) };
    Cluster::prepare(&setup).and_then(Cluster::started).expect("the members start")
}

/// Sets a failpoint of a running member.
fn set(server: &Server, site: &str, actions: &str) {
    let (endpoint, length) = (server.endpoint(), actions.len());
    let head = format!("PUT /failpoints/{site} HTTP/1.1\r\nHost: {endpoint}\r\nContent-Length: {length}");
    match http(&endpoint, &format!("{head}\r\nConnection: close\r\n\r\n{actions}")) {
        Ok((code, body)) => assert_eq!(code, 200, "{site}: {body}"),
        // The process may end at the failpoint before it has answered.
        Err(error) => assert!(server.log().contains("a failpoint is set"), "{site}: {error:#}"),
    }
}

/// Waits until a member has ended with [`ENDED`], and with `text` in its log.
fn wait_for_end(server: &Server, text: &str) {
    assert_eq!(server.ends_with(text).code(), Some(ENDED), "{text}");
}

#[test]
fn the_program_contains_every_failpoint() {
    // An ordinary test checks that `mechi` contains none.
    assert_eq!(words_in(&program(), SITES), SITES.iter().copied().collect::<BTreeSet<_>>());
}

/// The member's own threads, each with a failpoint in it.
const THREADS: [(&str, &str); 5] = [
    ("wal", "wal_before_append"),
    ("driver", "readindex_after_confirm"),
    ("apply", "apply_before"),
    ("watch", "watch_before_send"),
    ("keeper", "store_before_checkpoint"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_a_member_thread_ends_the_process_and_loses_nothing() {
    let cluster = start(1, &["--snapshot-log-bytes=1MiB"]);
    let server = &cluster.members[0];
    for (done, (thread, site)) in THREADS.iter().enumerate() {
        let mut client = server.client().await;
        client.put(*thread, "kept").await.expect("puts");
        let watch = Watching::on(&mut client, mechi_harness::wire::prefix("key")).await;
        set(server, site, "return(bug)");
        let endpoint = server.endpoint();
        // Writes and linearizable reads until one fails; the writes make a snapshot due, too.
        let load = tokio::spawn(async move {
            while let Ok(mut client) = Client::connect(&endpoint).await {
                if client.put("key", vec![b'v'; 256 << 10]).await.is_err() || client.get("key").await.is_err() {
                    return;
                }
            }
        });
        wait_for_end(server, &format!("the thread {thread} panicked: a bug at {site}"));
        drop(watch);
        load.abort();
        server.spawn().expect("it serves again");
        let mut client = server.client().await;
        for (key, _) in &THREADS[..=done] {
            assert_eq!(client.get(*key).await.expect("gets").kvs.len(), 1, "{key} after a panic in {thread}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_the_flush_lags_puts_of_many_clients_do_not_time_out() {
    let cluster = start(1, &[]);
    let server = &cluster.members[0];
    set(server, "engine_after_commit", "sleep(1000)");
    let mut client = server.client().await;
    for n in 0..2 * (UNFLUSHED_BYTES_MAX >> 20) {
        client.put(format!("large/{n}"), vec![b'v'; 1 << 20]).await.expect("puts");
    }
    let mut puts = Vec::new();
    for n in 0..40 {
        let mut client = server.client().await;
        puts.push(tokio::spawn(async move { client.put(format!("small/{n}"), "v").await }));
        // Raft commits each put as a batch of its own.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for put in puts {
        put.await.expect("no panic").expect("puts");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_a_request_fails_only_that_request() {
    let cluster = start(1, &[]);
    let server = &cluster.members[0];
    let mut client = server.client().await;
    client.put("key", "value").await.expect("puts");
    set(server, "readindex_before_respond", "1*return(bug)");
    let failed = tokio::time::timeout(SOON, client.get("key")).await.expect("an answer in time");
    assert!(failed.is_err(), "{failed:?}");
    let mut client = server.client().await;
    assert_eq!(client.get("key").await.expect("gets").kvs.len(), 1);
    server.log_with("a bug at readindex_before_respond");
}

/// The failpoints between the first piece of a snapshot from another member and its installation, with the action and a
/// text of the log.
const TRANSFER: [(&str, &str, &str); 6] = [
    ("snap_recv_mid", "panic", "failpoint snap_recv_mid panic"),
    ("snap_recv_before_sync", "panic", "failpoint snap_recv_before_sync panic"),
    ("snap_before_apply", "panic", "failpoint snap_before_apply panic"),
    ("snap_after_apply", "panic", "failpoint snap_after_apply panic"),
    ("store_before_rename", "panic", "failpoint store_before_rename panic"),
    ("store_after_rename", "panic", "failpoint store_after_rename panic"),
];

/// Keys and bytes of their values: several times the log that a member keeps here.
const KEYS: usize = 100;
const VALUE_BYTES: usize = 64 << 10;

/// Keys that one request may put.
const KEYS_PER_REQUEST: usize = 20;

/// It does not compress, so that a chunk has several parts.
fn value(round: usize, key: usize) -> Vec<u8> {
    mechi_harness::rng::Rng::new((round * KEYS + key) as u64).bytes(VALUE_BYTES)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_ends_in_a_snapshot_transfer_fetches_it_again() {
    let cluster = start(3, &[&["--snapshot-log-bytes=1MiB"], &NO_ELECTIONS[..]].concat());
    let leader = cluster.leader().await.expect("a leader");
    let member = &cluster.members[(leader + 1) % 3];
    let mut client = cluster.members[leader].client().await;
    member.must_kill();
    for (round, (site, action, text)) in TRANSFER.iter().enumerate() {
        // Without a snapshot of its own after each round, the member needs the leader's.
        for first in (0..KEYS).step_by(KEYS_PER_REQUEST) {
            let keys = first..first + KEYS_PER_REQUEST;
            let values = keys.map(|n| (format!("key/{n}"), value(round, n).into()));
            put_all(&mut client, values).await.expect("puts");
        }
        // The checkpoint that trims the log must follow these puts.
        let checkpoints = || cluster.members[leader].log().matches("saved snapshot").count();
        let before = checkpoints();
        until("the leader has two more checkpoints", async || {
            client.delete(vec![b'x'; 512 << 10]).await.expect("deletes nothing");
            checkpoints() >= before + 2
        })
        .await;
        member.spawn_with(&[("FAILPOINTS", &format!("{site}={action}"))]).expect("it starts");
        wait_for_end(member, text);
    }
    member.spawn().expect("it serves again");
    cluster.wait_until_equal().await.expect("equal members");
    let request = pb::RangeRequest { key: "key/7".into(), serializable: true, ..Default::default() };
    let mut client = member.client().await;
    let found = client.kv.range(request).await.expect("gets").into_inner();
    assert_eq!(found.kvs[0].value, value(TRANSFER.len() - 1, 7));
}
