//! Clusters of three processes: any member serves any request, and acknowledged writes survive.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, NO_ELECTIONS, Setup};
use mechi_harness::fill::churn;
use mechi_harness::process::{Kind, Server, http_get};
use mechi_harness::wait::{SOON, until};
use mechi_harness::wire;
use mechi_proto::etcdserverpb as pb;
use std::time::Instant;
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

fn three(flags: &[&str]) -> Cluster {
    Cluster::start(Kind::Mechi, 3, flags).expect("three members start")
}

fn no_panics(cluster: &Cluster) {
    cluster.members.iter().for_each(|member| member.never_logged("panicked"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_member_serves_any_request() {
    let cluster = three(&NO_ELECTIONS);
    let leader = cluster.leader().await.expect("a leader");
    let mut ids = Vec::new();
    for n in 0..3 {
        let mut client = cluster.members[n].client().await;
        let listed = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
        let mut members = listed.expect("lists").into_inner().members;
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["m1", "m2", "m3"]);
        assert!(members.iter().all(|member| member.client_ur_ls.len() == 1 && member.peer_ur_ls.len() == 1));
        ids = members.iter().map(|member| member.id).collect();

        // A write through one member is read through every other one at once.
        let revision = client.put(format!("from/{n}"), format!("{n}")).await.expect("puts");
        for other in &cluster.members {
            let got = other.client().await.get(format!("from/{n}")).await.expect("gets");
            assert_eq!((got.kvs[0].value.as_ref(), got.kvs[0].mod_revision), (format!("{n}").as_bytes(), revision));
        }

        // A lease of one member is renewed and queried through every member.
        let grant = pb::LeaseGrantRequest { ttl: 60, id: 100 + n as i64 };
        let lease = client.lease.lease_grant(grant).await.expect("grants").into_inner();
        for (other, member) in cluster.members.iter().enumerate() {
            let mut client = member.client().await;
            let renewed = Instant::now();
            let renew = tokio_stream::once(pb::LeaseKeepAliveRequest { id: lease.id });
            let mut answers = client.lease.lease_keep_alive(renew).await.expect("a stream").into_inner();
            let answer = answers.message().await.expect("an answer").expect("one answer");
            assert_eq!((answer.id, answer.ttl), (lease.id, 60), "through member {other}");
            let left = pb::LeaseTimeToLiveRequest { id: lease.id, keys: false };
            let left = client.lease.lease_time_to_live(left).await.expect("tells").into_inner();
            // The remaining time comes in whole seconds.
            let passed = i64::try_from(renewed.elapsed().as_secs()).expect("a short time");
            assert!((59 - passed..=60).contains(&left.ttl), "{left:?} at most {passed} s after the renewal");
            let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await.expect("lists").into_inner().leases;
            assert!(leases.iter().any(|found| found.id == lease.id));
        }
        let unknown = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 4711 });
        let mut answers = client.lease.lease_keep_alive(unknown).await.expect("a stream").into_inner();
        assert_eq!(answers.message().await.expect("an answer").expect("one answer").ttl, 0);

        let (code, body) = http_get(&cluster.members[n].endpoint(), "/health").expect("answers");
        assert_eq!((code, body.as_str()), (200, r#"{"health":"true","reason":""}"#));
        let status = cluster.status(n).await.expect("tells");
        assert_eq!(status.leader, ids[leader]);
        assert!(status.errors.is_empty(), "{status:?}");
    }

    // Only the leader can transfer leadership, and only to a member.
    let follower = (leader + 1) % 3;
    let mut client = cluster.members[follower].client().await;
    let to_follower = pb::MoveLeaderRequest { target_id: ids[follower] };
    let refused = client.maintenance.move_leader(to_follower).await.expect_err("it does not lead");
    assert_eq!(refused.message(), "etcdserver: not leader");
    let mut client = cluster.members[leader].client().await;
    let refused = client.maintenance.move_leader(pb::MoveLeaderRequest { target_id: 1 }).await.expect_err("nobody");
    assert_eq!(refused.message(), "etcdserver: bad leader transferee");
    client.maintenance.move_leader(to_follower).await.expect("hands over");
    assert_eq!(cluster.leader().await.expect("a leader"), follower);
    cluster.members[leader].client().await.put("after", "move").await.expect("puts");
    cluster.wait_until_equal().await.expect("equal members");
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_hands_leadership_over() {
    // Without the transfer, the others would elect a leader too, but only after three seconds.
    let cluster = three(&NO_ELECTIONS);
    let leader = cluster.leader().await.expect("a leader");
    let term = cluster.status(leader).await.expect("tells").raft_term;
    cluster.members[leader].must_stop();
    assert!(cluster.members[leader].log().contains("handed leadership over"));
    let rest: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    let next = cluster.wait_for_leader(&rest).await.expect("a leader");
    assert!(cluster.status(next).await.expect("tells").raft_term > term, "{}", cluster.logs());
    cluster.members[next].client().await.put("after", "the stop").await.expect("puts");
    cluster.spawn(leader).expect("it starts again");
    cluster.wait_until_equal().await.expect("equal members");
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_avoids_leadership_hands_back_what_it_is_given() {
    let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &NO_ELECTIONS)).expect("three members");
    cluster.members[2].flags.push("--avoid-leadership".into());
    let cluster = cluster.started().expect("they start");
    let other_leads = async || cluster.leader_now().await.is_some_and(|leader| leader != 2);
    until("another member leads", other_leads).await;

    let term = cluster.status(0).await.expect("tells").raft_term;
    until("the transfer succeeds", async || cluster.move_leader(2).await).await;
    until("it has led and handed over", async || {
        cluster.status(2).await.expect("tells").raft_term >= term + 2 && other_leads().await
    })
    .await;

    cluster.members[2].client().await.put("after", "the handover").await.expect("puts");
    no_panics(&cluster);
}

/// Opens a watch that requires a leader; dropping the sender closes the stream.
async fn watch_with_leader(
    client: &mut Client,
    create: pb::WatchCreateRequest,
) -> Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>), Status> {
    let (requests, stream) = mpsc::channel(1);
    requests.try_send(wire::create(create)).expect("the channel has room");
    let mut request = tonic::Request::new(tokio_stream::wrappers::ReceiverStream::new(stream));
    request.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
    Ok((requests, client.watch.watch(request).await?.into_inner()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_watch_without_a_leader_ends_as_late_as_an_open_one() {
    let cluster = three(&NO_ELECTIONS);
    let leader = cluster.leader().await.expect("a leader");
    let lone = (leader + 1) % 3;
    let mut client = cluster.members[lone].client().await;
    cluster.members[leader].must_kill();
    cluster.members[(leader + 2) % 3].must_kill();
    until("the last member misses its leader", async || client.status().await.expect("tells").leader == 0).await;
    let (_open, mut responses) = watch_with_leader(&mut client, wire::prefix("w/")).await.expect("it is not refused");
    assert!(responses.message().await.expect("a response").expect("the stream goes on").created);
    // Without a leader for long enough, open streams are canceled, and new ones fail.
    let ended = tokio::time::timeout(SOON, responses.message()).await.expect("soon").expect_err("it ends");
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));
    let refused = watch_with_leader(&mut client, wire::prefix("w/")).await.expect_err("it is refused");
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
    no_panics(&cluster);
}

/// Behaves as clientv3: after an error it opens the stream at another member, and `no leader` ends the watch.
async fn follow(endpoints: Vec<String>, first: usize, from: i64, ready: mpsc::Sender<()>) -> Result<(), Status> {
    for endpoint in endpoints.iter().cycle().skip(first) {
        let Ok(mut client) = Client::connect(endpoint).await else { continue };
        let create = pb::WatchCreateRequest { start_revision: from, ..wire::prefix("led/") };
        let opened = watch_with_leader(&mut client, create).await;
        let ended = match opened {
            Ok((_open, mut responses)) => loop {
                match responses.message().await {
                    Ok(Some(response)) if response.created => drop(ready.try_send(())),
                    Ok(Some(response)) if !response.events.is_empty() => return Ok(()),
                    Ok(Some(_)) => {}
                    Ok(None) => break Status::unavailable("the stream ended"),
                    Err(status) => break status,
                }
            },
            Err(status) => status,
        };
        if ended.message() == "etcdserver: no leader" {
            return Err(ended);
        }
    }
    unreachable!("the endpoints go round")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_that_require_a_leader_survive_a_failover() {
    const WATCHES: usize = 30;
    let cluster = three(&[]);
    let leader = cluster.leader().await.expect("a leader");
    let from = cluster.members[0].call(async |mut client: Client| client.put("before", "1").await).await + 1;
    let endpoints: Vec<String> = cluster.members.iter().map(|member| member.endpoint()).collect();
    let (ready, mut created) = mpsc::channel(WATCHES);
    let following: Vec<_> =
        (0..WATCHES).map(|n| tokio::spawn(follow(endpoints.clone(), n % 3, from, ready.clone()))).collect();
    for _ in 0..WATCHES {
        created.recv().await.expect("the watches are there");
    }
    cluster.members[leader].must_kill();
    let mut client = cluster.members[(leader + 1) % 3].client().await;
    until("another member leads", async || client.put("led/k", "v").await.ok()).await;
    for watch in following {
        let followed = tokio::time::timeout(SOON, watch).await.expect("the event comes").expect("no panic");
        assert!(followed.is_ok(), "{followed:?}");
    }
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_quorum_waits_and_can_be_stopped() {
    let cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &[])).expect("described");
    cluster.spawn_only(0).expect("it starts");
    cluster.members[0].log_with("an answer of every member");
    cluster.members[0].must_stop();
    cluster.members[0].never_logged("ready to serve");
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_data_is_refused() {
    let cluster = three(&[]);
    cluster.members[2].call(async |mut client: Client| client.put("key", "value").await).await;
    cluster.members[2].must_kill();
    let aside = cluster.home().join("aside");
    std::fs::rename(cluster.members[2].data_dir(), &aside).expect("moves");
    cluster.members[2].refuses("has already been bootstrapped");
    assert!(!cluster.members[2].data_dir().join("member").exists(), "nothing is made in the empty directory");
    let _ = std::fs::remove_dir_all(cluster.members[2].data_dir());
    std::fs::rename(&aside, cluster.members[2].data_dir()).expect("moves back");
    cluster.spawn(2).expect("with its data it starts");
    cluster.wait_until_equal().await.expect("equal members");
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_is_replaced_and_catches_up() {
    let cluster = three(&[]);
    let old = cluster.leader().await.expect("a leader");
    cluster.isolate(old);
    let others: Vec<usize> = (0..3).filter(|n| *n != old).collect();
    let new = cluster.wait_for_leader(&others).await.expect("another leader");
    cluster.members[new].call(async |mut client: Client| client.put("while", "cut off").await).await;
    cluster.heal();
    cluster.wait_until_equal().await.expect("equal members");
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_behind_the_log_installs_a_snapshot() {
    let cluster = three(&[&["--store-flush-interval=200ms", "--snapshot-log-bytes=8MiB"], &NO_ELECTIONS[..]].concat());
    let leader = cluster.leader().await.expect("a leader");
    let lagging = (leader + 1) % 3;
    cluster.members[lagging].client().await.put("before", "the lag").await.expect("puts");
    cluster.members[lagging].must_kill();
    let snapshots = |cluster: &Cluster| cluster.members[leader].log().matches("saved snapshot").count();
    // Until the lagging member needs a snapshot, since the older of two snapshots is newer than its log. The first is
    // due after 8 MiB of log, the next one after another 8 MiB and half the data. Nothing is compacted: a follower
    // that compacted during a snapshot once stopped with "engine lost".
    for (wanted, mib) in [(1, 12), (2, 24)] {
        churn(&cluster.members[leader].endpoint(), mib, wanted).await;
        until("a snapshot", async || snapshots(&cluster) >= wanted as usize).await;
    }
    cluster.spawn(lagging).expect("it starts");
    until("a snapshot is installed", async || {
        cluster.members[leader].client().await.put("while", "it fetches").await.expect("writes go on");
        cluster.members[lagging].log().contains("the member is stopped and opened again")
    })
    .await;
    cluster.wait_until_equal().await.expect("equal members");
    let mut client = cluster.members[lagging].client().await;
    assert_eq!(client.get("before").await.expect("gets").kvs[0].value.as_ref(), b"the lag");
    client.put("after", "the lag").await.expect("puts through it");
    // The same process continues to serve, with all data.
    assert_eq!(cluster.members[lagging].metric("etcd_server_has_leader"), 1.0);
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_committed_entry_reaches_a_member_whose_flags_would_not_admit_it() {
    let mut cluster = Cluster::direct(Kind::Mechi, None, 3, &["--max-request-bytes=50000000"]).expect("they start");
    cluster.members[2].must_stop();
    cluster.wait_for_leader(&[0, 1]).await.expect("two are a quorum");
    // It is larger than the budget for unfinished input, too.
    let request = pb::DeleteRangeRequest { key: vec![b'x'; 36 << 20].into(), ..Default::default() };
    let mut client = cluster.members[0].client().await;
    until("it is committed", async || client.kv.delete_range(request.clone()).await).await;

    cluster.members[..2].iter().for_each(Server::must_stop);
    for member in &mut cluster.members {
        member.flags.retain(|flag| !flag.starts_with("--max-request-bytes"));
    }
    cluster.members[2].flags.push("--memory-limit=256MiB".into());
    mechi_harness::process::start_all(&cluster.members).expect("all serve");
    cluster.members[2].call(async |mut client: Client| client.put("key", "value").await).await;
}
