//! No acknowledged write is lost to kill -9: of a single member, of a leader, or of a whole cluster.

use mechi_client::{Compare, Get, Put, Txn, WatchOptions};
use mechi_harness::counter::Counter;
use mechi_harness::fixtures::{client, client_of, revision, served, three};
use mechi_harness::process::Kind;
use mechi_harness::wait::{SOON, until};

/// Writes that must be acknowledged between two faults.
const WRITES: u64 = 50;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_member_restarts_with_its_keys_history_and_leases() {
    let (server, before) = served(Kind::Mechi).await;
    let first = revision(&before.put("config", "1").await.expect("writes").header);
    let update = Txn::new().when(Compare::value("config").equal("1")).and_then(Put::new("config", "2"));
    assert!(before.txn(update).await.expect("commits").succeeded);

    before.put("deleted", "1").await.expect("writes");
    before.delete("deleted").await.expect("deletes");

    let lease = before.lease_grant(3_600, 0).await.expect("grants").id;
    before.put_with(Put::new("leased", "1").lease(lease)).await.expect("writes");

    let keys = before.get_with(Get::prefix("")).await.expect("reads").kvs;
    let hash = before.hash_kv(0).await.expect("hashes").hash;
    assert_eq!(keys.len(), 2, "{keys:?}");

    server.restart();

    let after = client(&server).await;
    assert_eq!(after.get_with(Get::prefix("")).await.expect("reads").kvs, keys);
    assert_eq!(after.hash_kv(0).await.expect("hashes").hash, hash);
    assert_eq!(after.lease_time_to_live(lease, true).await.expect("knows the lease").keys, ["leased"]);

    let mut watch = after.watch(WatchOptions::key("config").from_revision(first)).await.expect("watches");
    let mut values = Vec::new();
    while values.len() < 2 {
        let batch = tokio::time::timeout(SOON, watch.next()).await.expect("events come");
        for event in batch.expect("the watch is open").expect("its revision is not compacted").events() {
            values.push(event.kv.clone().expect("an event has a key").value);
        }
    }
    assert_eq!(values, ["1", "2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_killed_under_load_keeps_every_acknowledged_write() {
    let members = [served(Kind::Mechi).await.0];
    let counter = Counter::start("load", &members);

    for _ in 0..3 {
        counter.goes_on(WRITES).await;
        members[0].restart();
    }

    counter.finish(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_that_lose_their_leader_elect_another_and_lose_no_write() {
    let (cluster, _) = three(Kind::Mechi).await;
    let counter = Counter::start("load", &cluster.members);
    counter.goes_on(WRITES).await;

    let leader = cluster.leader().await.expect("a member leads");
    let followers: Vec<usize> = (0..3).filter(|member| *member != leader).collect();
    cluster.members[leader].must_kill();

    cluster.wait_for_leader(&followers).await.expect("the followers elect a leader");
    counter.goes_on(WRITES).await;
    let survivors = client_of(&cluster, &followers).await;
    until("a write without the old leader", async || survivors.put("missed", "1").await).await;

    cluster.spawn(leader).expect("the old leader starts again");
    counter.finish(&cluster.members).await;
    cluster.wait_until_equal().await.expect("all members hold the same");
    assert_eq!(cluster.members[leader].client().await.value("missed").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_that_are_all_killed_keep_every_acknowledged_write() {
    let (cluster, _) = three(Kind::Mechi).await;
    let counter = Counter::start("load", &cluster.members);
    counter.goes_on(WRITES).await;

    for member in &cluster.members {
        member.must_kill();
    }
    for member in 0..3 {
        cluster.spawn_only(member).expect("the member starts again");
    }

    counter.goes_on(WRITES).await;
    counter.finish(&cluster.members).await;
    cluster.wait_until_equal().await.expect("all members hold the same");
}
