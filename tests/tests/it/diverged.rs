//! A running member whose state differs from its log: its checksum shows it, the member
//! restores its state, and the second time it stops. Also members that all differ, and a data directory that was
//! replaced by an older copy of itself.

use mechi_core::limits::DIGEST_EVERY;
use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::files;
use mechi_harness::process::Kind;
use mechi_harness::wait::until;
use mechi_proto::etcdserverpb as pb;
use mechi_tests::tamper;

/// The key that has a wrong value on one member.
const KEY: &str = "config/limit";

/// Concurrent writers; almost every write is a log entry of its own.
const WRITERS: u64 = 8;

async fn value(cluster: &Cluster, n: usize) -> bytes::Bytes {
    let mut client = cluster.members[n].client().await;
    let request = pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
    client.kv.range(request).await.expect("reads").into_inner().kvs[0].value.clone()
}

/// Whether member `n` has found that its state differs.
fn has_diverged(cluster: &Cluster, n: usize) -> bool {
    cluster.members[n].log().contains("this member's state differs from the majority's; its database is replaced")
}

/// Stops member `n`, changes a value in its store, and starts it again.
async fn tamper(cluster: &Cluster, n: usize) {
    // A put is acknowledged before a follower has applied it.
    cluster.wait_until_equal().await.expect("all members have the key");
    cluster.members[n].must_stop();
    tamper::change_value(&cluster.members[n].data_dir(), KEY.as_bytes(), b"wrong").expect("tampers");
    cluster.spawn(n).expect("it serves: nothing at its open can notice");
    assert!(!cluster.members[n].log().contains("rebuilt"), "the tampered store is used: {}", cluster.members[n].log());
    assert_eq!(value(cluster, n).await, "wrong");
}

/// Writes through the members `through` until `seen` returns true.
async fn write_until(cluster: &Cluster, through: &[usize], what: &str, mut seen: impl AsyncFnMut() -> bool) {
    let mut round = 0;
    until(what, async || {
        round += 1;
        let writers = (0..WRITERS).map(|writer| {
            let endpoint = cluster.members[through[writer as usize % through.len()]].endpoint();
            tokio::spawn(async move {
                let Ok(mut client) = Client::connect(&endpoint).await else { return };
                for n in 0..DIGEST_EVERY / 16 {
                    // A member that transfers leadership or restarts may refuse a write; others continue.
                    let _ = client.put(format!("w/{writer}/{n}"), format!("{round}")).await;
                }
            })
        });
        for writer in writers.collect::<Vec<_>>() {
            writer.await.expect("no writer panics");
        }
        seen().await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_member_is_rebuilt_once_then_stops() {
    let cluster = Cluster::start(Kind::Mechi, 3, &[]).expect("the members start");
    let leader = cluster.leader().await.expect("a leader");
    cluster.members[leader].call(async |mut client: Client| client.put(KEY, "right").await).await;
    let wrong = (leader + 1) % 3;
    let others: Vec<usize> = (0..3).filter(|n| *n != wrong).collect();

    tamper(&cluster, wrong).await;
    // Its checksum is wrong from the start; it is the leader when that is found.
    cluster.make_leader(wrong).await.expect("it leads");
    write_until(&cluster, &others, "the member finds the difference", async || has_diverged(&cluster, wrong)).await;
    until("the member serves again", async || {
        cluster.members[wrong].log().matches("ready to serve client requests").count() == 2
    })
    .await;
    cluster.wait_until_equal().await.expect("all hold the same");
    for n in 0..3 {
        assert_eq!(value(&cluster, n).await, "right", "member {n}");
    }
    assert!(!others.iter().any(|n| has_diverged(&cluster, *n)), "the others were right");
    for member in &cluster.members {
        let mut client = member.client().await;
        let alarms = client.alarms().await.expect("answers");
        assert!(alarms.is_empty(), "no alarm: the majority was right: {alarms:?}");
    }

    // Tampering needs a stop, so the new process is told that it follows the restart.
    tamper(&cluster, wrong).await;
    cluster.members[wrong].must_stop();
    cluster.members[wrong].spawn_with(&[("MECHI_INHERITED_RESTART", "1")]).expect("it starts");
    write_until(&cluster, &others, "the member stops", async || cluster.ended(wrong).is_some()).await;
    let log = cluster.members[wrong].log();
    assert!(log.contains("differs from the majority's again"), "{log}");
    let leader = cluster.wait_for_leader(&others).await.expect("the others go on");
    let mut client = cluster.members[leader].client().await;
    until("the others serve without it", async || client.put("goes", "on").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_diverged_members_raise_corrupt_and_stay_unchanged() {
    let cluster = Cluster::start(Kind::Mechi, 2, &[]).expect("the members start");
    let leader = cluster.leader().await.expect("a leader");
    let mut client = cluster.members[leader].client().await;
    until("a put", async || client.put(KEY, "right").await).await;
    let wrong = 1 - leader;
    tamper(&cluster, wrong).await;
    cluster.leader().await.expect("a leader");

    let is_corrupt = |alarm: &pb::AlarmMember| alarm.alarm() == pb::AlarmType::Corrupt;
    let is_raised = async || client.alarms().await.is_ok_and(|alarms| alarms.iter().any(is_corrupt));
    write_until(&cluster, &[leader], "CORRUPT is raised", is_raised).await;
    for n in 0..2 {
        assert!(!has_diverged(&cluster, n) && cluster.ended(n).is_none(), "nobody can say who is wrong");
        let mut client = cluster.members[n].client().await;
        let refused = client.put("more", "harm").await.expect_err("writes are refused");
        assert_eq!((refused.code(), refused.message()), (tonic::Code::DataLoss, "etcdserver: corrupt cluster"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_old_backup_of_its_data_stops() {
    const OLDER: &str = "is older than what its cluster knows";
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &NO_ELECTIONS).expect("the members start");
    let leader = cluster.leader().await.expect("a leader");
    let follower = (leader + 1) % 3;
    let folder = cluster.members[follower].data_dir();
    let backup = cluster.home().join("backup");
    cluster.members[follower].must_stop();
    files::copy(&folder, &backup);
    cluster.spawn(follower).expect("it serves");
    let mut client = cluster.members[leader].client().await;
    for n in 0..300 {
        client.put(format!("key/{n}"), "written since").await.expect("puts");
    }
    cluster.wait_until_equal().await.expect("all hold the same");

    cluster.members[follower].must_stop();
    files::copy(&backup, &folder);
    // Only the leader knows how far the log reached. The other member knows the number of starts.
    cluster.stop(leader).expect("it ends");
    for start in 1..=4 {
        let log = cluster.members[follower].refuses(OLDER);
        let told = log.lines().filter(|line| line.contains(OLDER)).count();
        assert_eq!(told, 1, "start {start}:\n{log}");
        assert!(!log.contains("bug: ") && !log.contains("out of range"), "{log}");
    }
    cluster.spawn(leader).expect("it serves");
    let mut client = cluster.members[leader].client().await;
    until("the others serve without it", async || client.put("goes", "on").await).await;
}
