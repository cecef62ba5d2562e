//! The Lock and Election services with several clients. `tests/clients` compares single calls with etcd.

use mechi_harness::client::{Client, revision};
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::process::{Kind, Server};
use mechi_harness::wait::until;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::v3electionpb as election;
use mechi_proto::v3electionpb::election_client::ElectionClient;
use mechi_proto::v3lockpb::lock_client::LockClient;
use mechi_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tokio::task::JoinSet;

async fn lock(client: Client, lease: i64) -> Result<LockResponse, tonic::Status> {
    Ok(LockClient::new(client.channel).lock(LockRequest { name: "lock".into(), lease }).await?.into_inner())
}

async fn wait_for_keys(client: &mut Client, count: i64) {
    until("the number of keys is reached", async || client.all().await.expect("reads").count == count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_on_different_members_never_overlap_and_get_rising_revisions() {
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &NO_ELECTIONS).expect("it starts");
    let mut holders = JoinSet::new();
    for n in 0..9 {
        let mut client = cluster.members[n % 3].client().await;
        holders.spawn(async move {
            let mut spans = Vec::new();
            for _ in 0..20 {
                let LockResponse { header, key } = lock(client.clone(), 0).await.expect("locks");
                spans.push((revision(header), client.put("guarded", "").await.expect("puts")));
                LockClient::new(client.channel.clone()).unlock(UnlockRequest { key }).await.expect("unlocks");
            }
            spans
        });
    }
    let mut spans = holders.join_all().await.concat();
    spans.sort_unstable();
    assert!(spans.windows(2).all(|pair| pair[0].1 < pair[1].0), "{spans:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_leaves_the_queue_when_it_gives_up_or_loses_its_lease() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
    let mut calls = Vec::new();
    for id in 1..=4 {
        client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.expect("grants");
        calls.push(tokio::spawn(lock(client.clone(), id)));
        wait_for_keys(&mut client, id).await;
    }
    calls[1].abort();
    wait_for_keys(&mut client, 3).await;
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 3 }).await.expect("revokes");
    assert_eq!((&mut calls[2]).await.expect("no panic").expect_err("no lease").message(), "mutex: session is expired");
    assert!(!calls[3].is_finished(), "the first still holds the lock");
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.expect("revokes");
    assert_eq!((&mut calls[3]).await.expect("no panic").expect("locks").key, "lock/4");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_sees_each_proclamation_and_then_the_next_leader() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
    let mut service = ElectionClient::new(client.channel.clone());
    let mut observed = service.observe(election::LeaderRequest { name: "e".into() }).await.expect("opens").into_inner();
    let mut next =
        async || observed.message().await.expect("open").and_then(|answer| answer.kv).expect("a leader").value;
    let candidate = |value: &'static str| election::CampaignRequest { name: "e".into(), lease: 0, value: value.into() };
    let leader = service.campaign(candidate("a")).await.expect("wins").into_inner().leader;
    assert_eq!(next().await, "a");
    let mut rival = service.clone();
    let _waits = tokio::spawn(async move { rival.campaign(candidate("d")).await });
    wait_for_keys(&mut client, 2).await;
    for value in ["b", "c"] {
        service
            .proclaim(election::ProclaimRequest { leader: leader.clone(), value: value.into() })
            .await
            .expect("leads");
    }
    service.resign(election::ResignRequest { leader }).await.expect("resigns");
    assert_eq!([next().await, next().await, next().await], ["b", "c", "d"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_end_at_any_moment_keep_the_holders_key_and_leave_no_other() {
    let (_server, mut client) = Server::mechi(&[]).connected().await;
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await.expect("grants");
    let held = lock(client.clone(), 1).await.expect("locks");
    for n in 0..400 {
        let call = tokio::spawn(lock(client.clone(), n % 2));
        std::thread::sleep(std::time::Duration::from_micros(n as u64 * 5));
        call.abort();
    }
    wait_for_keys(&mut client, 1).await;
    assert_eq!(client.get(held.key).await.expect("reads").kvs[0].create_revision, revision(held.header));
}
