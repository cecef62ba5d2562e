//! The client library while members are killed, paused or without a leader: reads are retried at other members, and no
//! write is applied twice.

use mechi_client::{Client, Error, Get, Outcome};
use mechi_harness::cluster::Cluster;
use mechi_harness::fixtures::{CALL_MAX, config, three};
use mechi_harness::on_both;
use mechi_harness::port::Port;
use mechi_harness::process::Kind;
use mechi_harness::wait::until;
use std::cell::Cell;
use std::time::Duration;

on_both!(
    requests_continue_after_their_member_is_killed,
    an_interrupted_write_is_unknown_and_not_repeated,
    writes_take_effect_at_most_once_under_faults,
    the_client_leaves_a_member_without_a_leader,
    the_client_leaves_a_paused_member,
);

/// The key's version; 0 if it does not exist.
async fn version(client: &Client, key: &str) -> i64 {
    client.get(key.to_owned()).await.expect("reads").map_or(0, |found| found.version)
}

/// Three members, and a client of all that has written `key` through the first.
async fn three_with_a_client_at_the_first(kind: Kind, key: &'static str) -> (Cluster, Client) {
    let (cluster, any) = three(kind).await;
    let lone = any.at(&cluster.members[0].endpoint()).expect("is an endpoint");
    let first = lone.status().await.expect("tells").header.expect("has one").member_id;

    // A client takes the next endpoint if its dial is slow, and an election can interrupt a write.
    let client = until("a write through the first member", async || {
        let client = Client::lazy(config((0..3).map(|n| cluster.members[n].endpoint()))).expect("are endpoints");
        let header = client.put(key, "1").await.ok().and_then(|response| response.header);
        header.is_some_and(|header| header.member_id == first).then_some(client)
    })
    .await;

    (cluster, client)
}

async fn requests_continue_after_their_member_is_killed(kind: Kind) {
    let (cluster, client) = three_with_a_client_at_the_first(kind, "k").await;
    // A read is retried until it is answered.
    let reads = Cell::new(0);
    let reader = async {
        loop {
            client.get_with(Get::key("k")).await.expect("is read elsewhere");
            reads.set(reads.get() + 1);
        }
    };
    let killer = async {
        until("reads before the kill", async || reads.get() >= 40).await;
        cluster.members[0].must_kill();
        reads.set(0);
        until("reads after the kill", async || reads.get() >= 160).await;
    };
    tokio::select! {
        () = reader => {}
        () = killer => {}
    }

    // The connection is known to be broken and no write is pending, so the next write goes to another member at once.
    // It may time out there during the election, and is not repeated then.
    let mut tries = 0;
    while let Err(error) = client.put("k", "2").await {
        assert_eq!(error.outcome(), Outcome::Unknown, "{error:?}");
        tries += 1;
        assert!(tries < 10, "{error:?}");
    }
    // The first endpoint refuses connections, so the write was not sent to it.
    let nobody = Port::keep();
    let endpoints = [format!("127.0.0.1:{nobody}"), cluster.members[0].endpoint(), cluster.members[1].endpoint()];
    let late = Client::lazy(config(endpoints)).expect("are endpoints");
    late.put("late", "1").await.expect("finds the member that lives");
    assert_eq!(version(&client, "late").await, 1);
}

async fn an_interrupted_write_is_unknown_and_not_repeated(kind: Kind) {
    /// More than an HTTP/2 ping and a window update, and less than a request.
    const CONTROL_FRAME_BYTES: u64 = 30;
    const VALUE_BYTES: usize = 4_096;

    let (cluster, client) = three_with_a_client_at_the_first(kind, "warm").await;
    // The socket accepts the request, but the paused member does not read it; the kill closes the connection.
    cluster.freeze(0).expect("freezes");
    let lease = tokio::spawn({
        let client = client.clone();
        async move { client.lease_grant(600, 4711).await }
    });
    let unread_bytes = || cluster.members[0].unread_client_bytes();
    until("the grant reaches the socket", async || unread_bytes() > CONTROL_FRAME_BYTES).await;

    let write = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", vec![b'v'; VALUE_BYTES]).await }
    });
    until("the put reaches the socket", async || unread_bytes() > VALUE_BYTES as u64).await;
    assert!(!write.is_finished(), "nobody can have answered");
    cluster.members[0].must_kill();
    let error = write.await.expect("no panic").expect_err("no answer can come");
    let Error::OutcomeUnknown { cause } = &error else { panic!("{error:?}") };
    assert!(
        matches!(&**cause, Error::Broken { endpoint, .. } if *endpoint == cluster.members[0].endpoint()),
        "{cause:?}"
    );
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert!(matches!(lease.await.expect("no panic"), Err(Error::OutcomeUnknown { .. })));
    // It did not reach the log, and the client did not retry it.
    assert_eq!(version(&client, "k").await, 0);
    assert!(client.leases().await.expect("lists").leases.is_empty());
    // The caller now knows that the write had no effect, and may retry.
    until("a write", async || client.put("k", "1").await).await;
    assert!(version(&client, "k").await >= 1);
}

async fn writes_take_effect_at_most_once_under_faults(kind: Kind) {
    let (cluster, client) = three(kind).await;
    let (mut writers, (kill, killed)) = (Vec::new(), tokio::sync::watch::channel(false));
    for writer in 0..8 {
        let (client, killed) = (client.clone(), killed.clone());
        writers.push(tokio::spawn(async move {
            let (mut told, mut after_the_kill) = (Vec::new(), 0);
            while after_the_kill < 200 {
                let key = format!("w/{writer}/{}", told.len());
                after_the_kill += usize::from(*killed.borrow());
                told.push((key.clone(), client.put(key, "v").await.err().map(|error| error.outcome())));
            }
            told
        }));
    }
    until("the writers run", async || {
        client.get_with(Get::prefix("w/").count_only()).await.expect("reads").count > 400
    })
    .await;
    cluster.members[0].must_kill();
    kill.send_replace(true);
    let (mut done, mut unknown, mut refused) = (0, 0, 0);
    for writer in writers {
        for (key, outcome) in writer.await.expect("no panic") {
            let version = version(&client, &key).await;
            match outcome {
                None => (done, ()) = (done + 1, assert_eq!(version, 1, "{key} was acknowledged")),
                Some(Outcome::Unknown) => (unknown, ()) = (unknown + 1, assert!(version <= 1, "{key}: {version}")),
                Some(Outcome::NotApplied) => (refused, ()) = (refused + 1, assert_eq!(version, 0, "{key} was refused")),
            }
        }
    }
    println!("{kind:?}: {done} done, {unknown} unknown, {refused} refused");
    assert!(done > 1000, "most were after or before the kill");
}

async fn the_client_leaves_a_member_without_a_leader(kind: Kind) {
    let (cluster, _) = three(kind).await;
    let endpoints = (0..3).map(|n| cluster.members[n].endpoint());
    let client = Client::connect(config(endpoints).require_leader()).await.expect("connects");
    until("a write", async || client.put("k", "1").await).await;
    cluster.isolate(0);
    // The member may answer until it notices; then it answers `no leader`, and a read is retried elsewhere.
    cluster.wait_for_leader(&[1, 2]).await.expect("a leader");
    let lone = client.at(&cluster.members[0].endpoint()).expect("is an endpoint");
    until("it notices", async || !lone.status().await.is_ok_and(|status| status.leader != 0)).await;
    client.get("k").await.expect("reads elsewhere").expect("is there");
    client.put("k", "2").await.expect("stays there");
    cluster.heal();
}

async fn the_client_leaves_a_paused_member(kind: Kind) {
    let (cluster, client) = three_with_a_client_at_the_first(kind, "k").await;
    cluster.freeze(0).expect("freezes");
    let hasty = client.with_timeout(Duration::from_secs(4));
    let error = hasty.put("k", "2").await.expect_err("nobody answers");
    assert!(
        matches!(&error, Error::OutcomeUnknown { cause } if matches!(**cause, Error::Deadline { .. })),
        "{error:?}"
    );
    // After that timeout the next call goes to another member, although the connection is intact.
    client.with_timeout(CALL_MAX).get("k").await.expect("reads elsewhere").expect("is there");
    cluster.thaw(0).expect("thaws");
}
