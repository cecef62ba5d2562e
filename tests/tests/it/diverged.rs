//! A running member whose state differs from its log: its checksum shows it, the member keeps its store and
//! restores its state, and the second time it stops. Also members that all differ, and a data directory that was replaced
//! by an older copy of itself.

use mechi_core::limits::DIGEST_EVERY;
use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::process::Kind;
use mechi_proto::etcdserverpb as pb;
use mechi_tests::tamper;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The time limit of expected events on a busy machine.
const SOON: Duration = Duration::from_secs(90);

/// The key that has a wrong value on one member.
const KEY: &str = "config/limit";

/// Concurrent writers; almost every write is a log entry of its own.
const WRITERS: u64 = 8;

/// The stores that member `n` kept after a divergence.
fn kept_stores(cluster: &Cluster, n: usize) -> Vec<PathBuf> {
    let found = std::fs::read_dir(cluster.members[n].data_dir().join("member")).expect("readable").flatten();
    let found = found.map(|entry| entry.path());
    found.filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("evidence-"))).collect()
}

async fn value(cluster: &Cluster, n: usize) -> bytes::Bytes {
    let mut client = Client::connect(&cluster.members[n].endpoint()).await.expect("answers");
    let request = pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
    client.kv.range(request).await.expect("reads").into_inner().kvs[0].value.clone()
}

/// Stops member `n`, changes a value in its store, and starts it again.
async fn tamper(cluster: &mut Cluster, n: usize) {
    // A put is acknowledged before a follower has applied it.
    cluster.wait_until_equal().await.expect("all members have the key");
    assert!(cluster.stop(n).expect("it ends").success());
    tamper::change_value(&cluster.members[n].data_dir(), KEY.as_bytes(), b"wrong").expect("tampers");
    cluster.spawn(n).expect("it serves: nothing at its open can notice");
    assert!(!cluster.members[n].log().contains("rebuilt"), "the tampered store is used: {}", cluster.members[n].log());
    assert_eq!(value(cluster, n).await, "wrong");
}

/// Writes through the members `through` until `seen` returns true, for at most many times the interval of checksum
/// comparisons.
async fn write_until(cluster: &mut Cluster, through: &[usize], what: &str, mut seen: impl FnMut(&mut Cluster) -> bool) {
    let deadline = Instant::now() + SOON;
    let mut round = 0;
    while !seen(cluster) {
        round += 1;
        assert!(Instant::now() < deadline, "not within {SOON:?}: {what}\n{}", cluster.logs());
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
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_member_is_rebuilt_once_then_stops() {
    let mut cluster = Cluster::start(Kind::Mechi, 3, &[]).expect("the members start");
    let leader = cluster.leader().await.expect("a leader");
    let mut client = Client::connect(&cluster.members[leader].endpoint()).await.expect("answers");
    client.put(KEY, "right").await.expect("puts");
    let wrong = (leader + 1) % 3;
    let others: Vec<usize> = (0..3).filter(|n| *n != wrong).collect();

    tamper(&mut cluster, wrong).await;
    // Its checksum is wrong from the start; it is the leader when that is found.
    let target_id = cluster.status(wrong).await.expect("answers").header.expect("always there").member_id;
    let deadline = Instant::now() + SOON;
    loop {
        let leader = cluster.leader().await.expect("a leader");
        if leader == wrong {
            break;
        }
        assert!(Instant::now() < deadline, "member {wrong} does not come to lead:\n{}", cluster.logs());
        let mut client = Client::connect(&cluster.members[leader].endpoint()).await.expect("answers");
        // A restarted member may not be up to date in time, and the leader may change, so this is repeated.
        let _ = client.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await;
    }
    write_until(&mut cluster, &others, "the member is rebuilt", |cluster| {
        !kept_stores(cluster, wrong).is_empty() && cluster.members[wrong].log().contains("rebuilt")
    })
    .await;
    let log = cluster.members[wrong].log();
    assert!(log.contains("this member's state differs from the majority's; it is rebuilt"), "{log}");
    cluster.wait_until_equal().await.expect("all hold the same");
    for n in 0..3 {
        assert_eq!(value(&cluster, n).await, "right", "member {n}");
    }
    assert_eq!(others.iter().map(|n| kept_stores(&cluster, *n).len()).sum::<usize>(), 0, "the others were right");
    for n in 0..3 {
        let mut client = Client::connect(&cluster.members[n].endpoint()).await.expect("answers");
        let alarms = client.maintenance.alarm(pb::AlarmRequest::default()).await.expect("answers").into_inner().alarms;
        assert!(alarms.is_empty(), "no alarm: the majority was right: {alarms:?}");
    }

    tamper(&mut cluster, wrong).await;
    write_until(&mut cluster, &others, "the member stops", |cluster| cluster.ended(wrong).is_some()).await;
    let log = cluster.members[wrong].log();
    assert!(log.contains("differs from the majority's again"), "{log}");
    assert_eq!(kept_stores(&cluster, wrong).len(), 1, "the first store is kept, nothing is changed");
    let leader = cluster.wait_for_leader(&others).await.expect("the others go on");
    let mut client = Client::connect(&cluster.members[leader].endpoint()).await.expect("answers");
    client.put("goes", "on").await.expect("the others serve without it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_diverged_members_raise_corrupt_and_stay_unchanged() {
    let mut cluster = Cluster::start(Kind::Mechi, 2, &[]).expect("the members start");
    let leader = cluster.leader().await.expect("a leader");
    let mut client = Client::connect(&cluster.members[leader].endpoint()).await.expect("answers");
    client.put(KEY, "right").await.expect("puts");
    let wrong = 1 - leader;
    tamper(&mut cluster, wrong).await;
    cluster.leader().await.expect("a leader");

    let (asked, mut told) = tokio::sync::watch::channel(false);
    let endpoint = cluster.members[leader].endpoint();
    let asking = tokio::spawn(async move {
        loop {
            if let Ok(mut client) = Client::connect(&endpoint).await
                && let Ok(answer) = client.maintenance.alarm(pb::AlarmRequest::default()).await
                && answer.get_ref().alarms.iter().any(|alarm| alarm.alarm == pb::AlarmType::Corrupt as i32)
            {
                let _ = asked.send(true);
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    write_until(&mut cluster, &[leader], "CORRUPT is raised", |_| *told.borrow_and_update()).await;
    asking.await.expect("it was told");
    for n in 0..2 {
        assert!(kept_stores(&cluster, n).is_empty() && cluster.ended(n).is_none(), "nobody can say who is wrong");
        let mut client = Client::connect(&cluster.members[n].endpoint()).await.expect("answers");
        let refused = client.put("more", "harm").await.expect_err("writes are refused");
        assert_eq!((refused.code(), refused.message()), (tonic::Code::DataLoss, "etcdserver: corrupt cluster"));
    }
}

/// Copies a directory with its content.
fn copy(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp runs");
    assert!(copied.success());
}

/// Waits until a member has ended by itself; returns its log.
fn ended(cluster: &mut Cluster, n: usize) -> String {
    let deadline = Instant::now() + SOON;
    while cluster.ended(n).is_none() {
        assert!(Instant::now() < deadline, "member {n} goes on:\n{}", cluster.logs());
        std::thread::sleep(Duration::from_millis(20));
    }
    cluster.members[n].log()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_old_backup_of_its_data_stops() {
    const OLDER: &str = "is older than what its cluster knows";
    let mut cluster = Cluster::direct(Kind::Mechi, None, 3, &NO_ELECTIONS).expect("the members start");
    let leader = cluster.leader().await.expect("a leader");
    let follower = (leader + 1) % 3;
    let folder = cluster.members[follower].data_dir();
    let backup = cluster.home().join("backup");
    assert!(cluster.stop(follower).expect("it ends").success());
    copy(&folder, &backup);
    cluster.spawn(follower).expect("it serves");
    let mut client = Client::connect(&cluster.members[leader].endpoint()).await.expect("answers");
    for n in 0..300 {
        client.put(format!("key/{n}"), "written since").await.expect("puts");
    }
    cluster.wait_until_equal().await.expect("all hold the same");

    assert!(cluster.stop(follower).expect("it ends").success());
    std::fs::remove_dir_all(&folder).expect("removable");
    copy(&backup, &folder);
    // Only the leader knows how far the log reached. The other member knows the number of starts.
    cluster.stop(leader).expect("it ends");
    for start in 1..=4 {
        cluster.spawn_only(follower).expect("the process starts");
        let log = ended(&mut cluster, follower);
        let told = log.lines().filter(|line| line.contains(OLDER)).count();
        assert_eq!(told, 1, "start {start}:\n{log}");
        assert!(!log.contains("bug: ") && !log.contains("panicked") && !log.contains("out of range"), "{log}");
    }
    cluster.spawn(leader).expect("it serves");
    let mut client = cluster.connect(leader).await.expect("answers");
    client.put("goes", "on").await.expect("the others serve without it");
}
