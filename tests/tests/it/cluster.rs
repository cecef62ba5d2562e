//! Clusters of three processes: any member serves any request, and acknowledged writes survive.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, NO_ELECTIONS, Setup};
use mechi_harness::fill::churn;
use mechi_harness::oracle;
use mechi_harness::process::{Kind, http_get};
use mechi_harness::wire;
use mechi_proto::etcdserverpb as pb;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

/// The time limit of expected events on a busy machine.
const SOON: Duration = Duration::from_secs(90);

fn three(flags: &[&str]) -> Cluster {
    Cluster::start(Kind::Mechi, 3, flags).expect("three members start")
}

async fn connect(cluster: &Cluster, n: usize) -> Client {
    Client::connect(&cluster.members[n].endpoint()).await.expect("the member answers")
}

fn no_panics(cluster: &Cluster) {
    assert!(!cluster.logs().contains("panicked"), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_member_serves_any_request() {
    let cluster = three(&NO_ELECTIONS);
    let leader = cluster.leader().await.expect("a leader");
    let mut ids = Vec::new();
    for n in 0..3 {
        let mut client = connect(&cluster, n).await;
        let listed = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await;
        let mut members = listed.expect("lists").into_inner().members;
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["m1", "m2", "m3"]);
        assert!(members.iter().all(|member| member.client_ur_ls.len() == 1 && member.peer_ur_ls.len() == 1));
        ids = members.iter().map(|member| member.id).collect();

        // A write through one member is read through every other one at once.
        let revision = client.put(format!("from/{n}"), format!("{n}")).await.expect("puts");
        for other in 0..3 {
            let got = connect(&cluster, other).await.get(format!("from/{n}")).await.expect("gets");
            assert_eq!((got.kvs[0].value.as_ref(), got.kvs[0].mod_revision), (format!("{n}").as_bytes(), revision));
        }

        // A lease of one member is renewed and queried through every member.
        let grant = pb::LeaseGrantRequest { ttl: 60, id: 100 + n as i64 };
        let lease = client.lease.lease_grant(grant).await.expect("grants").into_inner();
        for other in 0..3 {
            let mut client = connect(&cluster, other).await;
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
    let mut client = connect(&cluster, follower).await;
    let to_follower = pb::MoveLeaderRequest { target_id: ids[follower] };
    let refused = client.maintenance.move_leader(to_follower).await.expect_err("it does not lead");
    assert_eq!(refused.message(), "etcdserver: not leader");
    let mut client = connect(&cluster, leader).await;
    let refused = client.maintenance.move_leader(pb::MoveLeaderRequest { target_id: 1 }).await.expect_err("nobody");
    assert_eq!(refused.message(), "etcdserver: bad leader transferee");
    client.maintenance.move_leader(to_follower).await.expect("hands over");
    assert_eq!(cluster.leader().await.expect("a leader"), follower);
    connect(&cluster, leader).await.put("after", "move").await.expect("puts");
    cluster.wait_until_equal().await.expect("equal members");
    no_panics(&cluster);
}

#[test]
fn etcdctl_uses_each_member_and_all() {
    let cluster = three(&NO_ELECTIONS);
    for (etcdctl, name) in [(oracle::etcdctl_3_4(), "3.4"), (oracle::etcdctl_3_5(), "3.5")] {
        let run = |endpoints: &str, args: &[&str]| {
            let mut command = Command::new(&etcdctl);
            command.env_clear().env("ETCDCTL_API", "3").arg(format!("--endpoints={endpoints}")).args(args);
            let done = command.output().expect("etcdctl runs");
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            assert!(done.status.success(), "{name} {args:?}: {}{}", text(&done.stdout), text(&done.stderr));
            text(&done.stdout) + &text(&done.stderr)
        };
        for member in &cluster.members {
            let endpoint = member.endpoint();
            assert_eq!(run(&endpoint, &["put", "through", &endpoint]), "OK\n");
            for other in &cluster.members {
                assert_eq!(run(&other.endpoint(), &["get", "through", "--print-value-only"]), format!("{endpoint}\n"));
            }
            assert!(run(&endpoint, &["endpoint", "health"]).contains("is healthy"));
            assert_eq!(run(&endpoint, &["member", "list"]).matches(", started, m").count(), 3);
        }
        let all = cluster.endpoints();
        assert_eq!(run(&all, &["endpoint", "health"]).matches("is healthy").count(), 3);
        assert_eq!(run(&all, &["endpoint", "status"]).matches(", true, false, ").count(), 1, "one leader");
        let hashes = run(&all, &["endpoint", "hashkv"]);
        let mut sums: Vec<&str> = hashes.lines().filter_map(|line| line.split(", ").nth(1)).collect();
        sums.dedup();
        assert_eq!((hashes.lines().count(), sums.len()), (3, 1), "{hashes}");
        let granted = run(&all, &["lease", "grant", "300"]);
        let id = granted.split(' ').nth(1).expect("lease ID granted");
        for member in &cluster.members {
            let renewed = run(&member.endpoint(), &["lease", "keep-alive", "--once", id]);
            assert_eq!(renewed, format!("lease {id} keepalived with TTL(300)\n"));
        }
    }
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_hands_leadership_over() {
    // Without the transfer, the others would elect a leader too, but only after three seconds.
    let cluster = three(&NO_ELECTIONS);
    let leader = cluster.leader().await.expect("a leader");
    let term = cluster.status(leader).await.expect("tells").raft_term;
    assert!(cluster.stop(leader).expect("stops").success(), "{}", cluster.members[leader].log());
    assert!(cluster.members[leader].log().contains("handed leadership over"), "{}", cluster.members[leader].log());
    let rest: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    let next = cluster.wait_for_leader(&rest).await.expect("a leader");
    assert!(cluster.status(next).await.expect("tells").raft_term > term, "{}", cluster.logs());
    connect(&cluster, next).await.put("after", "the stop").await.expect("puts");
    cluster.spawn(leader).expect("it starts again");
    cluster.wait_until_equal().await.expect("equal members");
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
    let mut client = connect(&cluster, lone).await;
    cluster.kill(leader).expect("it runs");
    cluster.kill((leader + 2) % 3).expect("it runs");
    wire::until("the last member misses its leader", async || {
        client.maintenance.status(pb::StatusRequest {}).await.expect("tells").into_inner().leader.eq(&0).then_some(())
    })
    .await;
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
    let from = connect(&cluster, 0).await.put("before", "1").await.expect("puts") + 1;
    let endpoints: Vec<String> = cluster.members.iter().map(|member| member.endpoint()).collect();
    let (ready, mut created) = mpsc::channel(WATCHES);
    let following: Vec<_> =
        (0..WATCHES).map(|n| tokio::spawn(follow(endpoints.clone(), n % 3, from, ready.clone()))).collect();
    for _ in 0..WATCHES {
        created.recv().await.expect("the watches are there");
    }
    cluster.kill(leader).expect("it runs");
    let mut client = connect(&cluster, (leader + 1) % 3).await;
    wire::until("another member leads", async || client.put("led/k", "v").await.ok()).await;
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
    let deadline = Instant::now() + SOON;
    while !cluster.members[0].log().contains("a quorum to elect a leader") {
        assert!(Instant::now() < deadline, "{}", cluster.members[0].log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!cluster.members[0].log().contains("ready to serve"));
    assert!(cluster.stop(0).expect("stops").success());
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_data_is_refused() {
    let cluster = three(&[]);
    connect(&cluster, 2).await.put("key", "value").await.expect("puts");
    cluster.kill(2).expect("it runs");
    let aside = cluster.home().join("aside");
    std::fs::rename(cluster.members[2].data_dir(), &aside).expect("moves");
    cluster.spawn_only(2).expect("it starts");
    let status = cluster.members[2].wait_exit(SOON).expect("it ends");
    assert!(!status.success());
    let log = cluster.members[2].log();
    assert!(log.contains("has already been bootstrapped"), "{log}");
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
    connect(&cluster, new).await.put("while", "cut off").await.expect("puts");
    cluster.heal();
    cluster.wait_until_equal().await.expect("equal members");
    no_panics(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_behind_the_log_installs_a_snapshot() {
    let cluster = three(&[&["--store-flush-interval=200ms", "--snapshot-log-bytes=8MiB"], &NO_ELECTIONS[..]].concat());
    let leader = cluster.leader().await.expect("a leader");
    let lagging = (leader + 1) % 3;
    connect(&cluster, lagging).await.put("before", "the lag").await.expect("puts");
    cluster.kill(lagging).expect("it runs");
    let snapshots = |cluster: &Cluster| cluster.members[leader].log().matches("saved snapshot").count();
    // Until the lagging member needs a snapshot, since the older of two snapshots is newer than its log. The first is
    // due after 8 MiB of log, the next one after another 8 MiB and half the data. Nothing is compacted: a follower
    // that compacted during a snapshot once stopped with "engine lost".
    for (wanted, mib) in [(1, 12), (2, 24)] {
        churn(&cluster.members[leader].endpoint(), mib, wanted).await;
        let deadline = Instant::now() + SOON;
        while snapshots(&cluster) < wanted as usize {
            let log = cluster.members[leader].log();
            assert!(Instant::now() < deadline, "{} of {wanted} snapshots:\n{log}", snapshots(&cluster));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    let began = Instant::now();
    cluster.spawn(lagging).expect("it starts");
    let deadline = Instant::now() + SOON;
    while !cluster.members[lagging].log().contains("the member is stopped and opened again") {
        assert!(Instant::now() < deadline, "no snapshot came:\n{}", cluster.logs());
        connect(&cluster, leader).await.put("while", "it fetches").await.expect("writes go on");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let revision = cluster.wait_until_equal().await.expect("equal members");
    for line in
        cluster.members[lagging].log().lines().filter(|line| line.contains("snapshot") || line.contains("opened"))
    {
        println!("lag: {line}");
    }
    println!(
        "lag: {} snapshots at the leader, equal at revision {revision} after {:.1?}",
        snapshots(&cluster),
        began.elapsed()
    );
    let mut client = connect(&cluster, lagging).await;
    assert_eq!(client.get("before").await.expect("gets").kvs[0].value.as_ref(), b"the lag");
    client.put("after", "the lag").await.expect("puts through it");
    // The same process continues to serve, with all data.
    let (code, body) = http_get(&cluster.members[lagging].endpoint(), "/metrics").expect("answers");
    assert!(code == 200 && body.contains("etcd_server_has_leader 1"), "{body}");
    no_panics(&cluster);
}
