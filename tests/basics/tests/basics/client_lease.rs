//! The client library's lease keepers, on Mechi and on etcd.

use mechi_client::{Error, LeaseEnd, Put};
use mechi_harness::fixtures::{served, three};
use mechi_harness::on_both;
use mechi_harness::process::Kind;
use mechi_harness::wait::{SOON, until};
use std::time::Duration;

on_both!(
    a_kept_lease_survives_its_ttl_and_a_killed_member,
    a_lost_lease_is_reported,
    a_lease_without_a_reachable_server_is_unconfirmed
);

async fn a_kept_lease_survives_its_ttl_and_a_killed_member(kind: Kind) {
    let (cluster, client) = three(kind).await;
    // Longer than a few elections of etcd on a busy machine, shorter than the test.
    let lease = until("a grant", async || client.lease_grant(12, 0).await).await;
    until("a write", async || client.put_with(Put::new("mine", "1").lease(lease.id)).await).await;
    let mut kept = client.lease_keep_alive(lease.id).await.expect("is kept");
    assert_eq!((kept.id(), kept.latest().expect("is kept").ttl), (lease.id, 12));
    kept.next().await.expect("is kept again");
    cluster.members[0].must_kill();
    for _ in 0..4 {
        let answer = tokio::time::timeout(SOON, kept.next()).await.expect("comes").expect("is kept");
        assert_eq!(answer.ttl, 12);
    }
    client.get("mine").await.expect("reads").expect("is there: more than its time has passed");
    // It expires without keep-alives.
    drop(kept);
    until("the lease ends", async || client.get("mine").await.expect("reads").is_none()).await;
}

async fn a_lost_lease_is_reported(kind: Kind) {
    let (_server, client) = served(kind).await;
    let none = client.lease_keep_alive(4711).await.expect_err("nobody knows it");
    assert!(matches!(none, Error::LeaseLost(LeaseEnd::Gone { id: 4711 })), "{none:?}");
    assert_eq!(client.lease_keep_alive_once(4711).await.expect("an answer").ttl, 0);
    assert_eq!(client.lease_time_to_live(4711, true).await.expect("an answer").ttl, -1);

    let lease = client.lease_grant(15, 0).await.expect("grants");
    let mut kept = client.lease_keep_alive(lease.id).await.expect("is kept");
    client.lease_revoke(lease.id).await.expect("ends it");
    let end = tokio::time::timeout(SOON, kept.lost()).await.expect("is told");
    assert_eq!(end, LeaseEnd::Gone { id: lease.id });
    assert_eq!(kept.latest().expect_err("stays lost"), end);
    assert_eq!(kept.next().await.expect_err("stays lost"), end);
}

async fn a_lease_without_a_reachable_server_is_unconfirmed(kind: Kind) {
    let (server, client) = served(kind).await;
    let lease = client.lease_grant(9, 0).await.expect("grants");
    let mut kept = client.lease_keep_alive(lease.id).await.expect("is kept");
    let lives = tokio::time::timeout(Duration::from_secs(10), kept.lost()).await;
    assert!(lives.is_err(), "it is kept beyond its time: {lives:?}");
    server.must_kill();
    let end = tokio::time::timeout(SOON, kept.lost()).await.expect("is told");
    assert_eq!(end, LeaseEnd::Unconfirmed { id: lease.id });
}
