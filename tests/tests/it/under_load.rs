//! Safeguards that must not depend on an idle moment, a short round trip or a time-out.

use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_harness::wait::until;
use mechi_harness::{files, size};
use mechi_proto::etcdserverpb as pb;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::Duration;
use tokio::task::JoinSet;

const PAGE: usize = 4096;

/// Clients that put until their member is gone. Returns them, and the highest acknowledged revision.
async fn writers(server: &Server, count: usize, value_bytes: usize) -> (JoinSet<()>, Arc<AtomicI64>) {
    let (mut tasks, acknowledged) = (JoinSet::new(), Arc::<AtomicI64>::default());
    for n in 0..count {
        let (mut client, acknowledged) = (server.client().await, acknowledged.clone());
        tasks.spawn(async move {
            while let Ok(revision) = client.put(format!("key/{n}"), vec![b'v'; value_bytes]).await {
                acknowledged.fetch_max(revision, SeqCst);
            }
        });
    }
    (tasks, acknowledged)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_killed_under_load_notices_zeroed_last_pages_unless_they_had_no_acknowledged_write() {
    let mut noticed = 0;
    for seed in size::seeds(8, 40) {
        let (mut rng, server) = (Rng::new(seed), Server::mechi(&[]).started());
        let (tasks, acknowledged) = writers(&server, 1 + rng.below(8) as usize, *rng.pick(&[10, 300, 5_000])).await;
        until("the clients write", async || acknowledged.load(SeqCst) > 100).await;
        server.must_kill();
        tasks.join_all().await;
        let segment = files::named(&server.data_dir().join("member/wal"), ".wal").pop().expect("a segment");
        let end = std::fs::read(&segment).expect("reads").iter().rposition(|byte| *byte != 0).expect("it has data");
        let from = (end / PAGE).saturating_sub(rng.below(8) as usize) * PAGE;
        let file = std::fs::File::options().write(true).open(&segment).expect("opens");
        file.write_all_at(&vec![0; end + 1 - from], from as u64).expect("writes");
        if server.spawn().is_ok() {
            let revision = server.client().await.get("key").await.expect("reads").header.expect("a header").revision;
            assert!(revision >= acknowledged.load(SeqCst), "seed {seed}: it serves revision {revision}");
        } else {
            server.fails_with(&format!("{} is damaged", files::name(&segment)));
            noticed += 1;
        }
    }
    assert!(noticed > 0 || size::chosen_seed().is_some(), "no verdict: no acknowledged write was zeroed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_installs_a_snapshot_under_load_gets_entries_without_a_time_out() {
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &["--snapshot-log-bytes=1MiB"]).expect("they start");
    let leader = cluster.leader().await.expect("a leader");
    let follower = &cluster.members[(leader + 1) % 3];
    let leader = &cluster.members[leader];
    let _load = writers(leader, 1, 0).await;
    let mut client = leader.client().await;

    // The leader may still have the entries that the follower lacks, so not every round installs a snapshot.
    let wanted = size::scaled(3, 20);
    let mut installs = 0;
    for _ in 0..10 * wanted {
        follower.must_stop();
        make_two_snapshots(leader, &mut client).await;

        follower.spawn().expect("starts");
        // A linearizable read needs the entries up to now.
        follower.call(async |mut client| client.get("key").await).await;

        // A leader that waits for a lost response sends no entries until it gives the offer up, which it logs.
        for member in &cluster.members {
            member.never_logged("it has been silent");
        }

        installs += u64::from(follower.log().contains("received and saved database snapshot"));
        if installs == wanted {
            return;
        }
    }
    panic!("no verdict: only {installs} snapshots were installed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lags_catches_up_from_the_wal_of_any_other_member_which_holds_no_memory_for_it() {
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &[]).expect("they start");
    let leader = cluster.leader().await.expect("a leader");
    let [leader, follower, late] = [0, 1, 2].map(|step| &cluster.members[(leader + step) % 3]);
    late.must_stop();
    mechi_harness::fill::fill(&leader.endpoint(), 4, 2_500, 16 << 10, |n| format!("key/{n}")).await;
    for member in [leader, follower] {
        assert!(member.metric(r#"mechi_memory_bytes{part="raft_log"}"#) < f64::from(8 << 20));
    }

    follower.call(async |mut client| client.get("key/0").await).await;
    leader.must_kill();
    late.spawn().expect("starts");
    assert_eq!(late.call(async |mut client| client.get("key/2499").await).await.count, 1);
    late.never_logged("receiving database snapshot");
}

async fn make_two_snapshots(server: &Server, client: &mut Client) {
    // Without compaction, each snapshot would be larger than the last.
    let revision = until("a put", async || client.put("key", "").await).await;
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.expect("compacts");

    // Deletes of nothing lengthen the WAL, and leave the data small.
    let snapshots = || server.log().matches("saved snapshot").count();
    let before = snapshots();
    while snapshots() < before + 2 {
        let _ = client.delete(vec![b'x'; 512 << 10]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_requests_that_wait_for_a_frozen_leader_are_served_by_its_successor() {
    let cluster = Cluster::direct(Kind::Mechi, None, 3, &[]).expect("they start");
    let leader = cluster.leader().await.expect("a leader");
    let mut client = cluster.members[(leader + 1) % 3].client().await;
    let id = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await.expect("grants").into_inner().id;
    cluster.members[leader].freeze().expect("it runs");
    let (mut renewer, mut reader) = (client.clone(), client.clone());
    let served = async {
        let renewal = renewer.lease.lease_keep_alive(tokio_stream::once(pb::LeaseKeepAliveRequest { id }));
        let renewed = async { renewal.await?.into_inner().message().await };
        let read = reader.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false });
        tokio::try_join!(renewed, read).expect("both are served");
    };
    // The successor's commits are the clock: a busy machine delays both alike.
    let successor_serves = async {
        until("a successor", async || client.put("key", "").await).await;
        for _ in 0..20 {
            client.put("key", "").await.expect("puts");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = served => {}
        () = successor_serves => panic!("the requests still wait for the old leader"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn distant_members_that_start_together_do_not_split_the_vote_again_and_again() {
    let cluster = Cluster::prepare(&Setup::new(Kind::Mechi, 3, &[])).expect("is prepared");
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        cluster.link(from, to, |link| link.delay = Duration::from_millis(50));
    }
    (0..3).for_each(|n| cluster.spawn_only(n).expect("starts"));
    let term = until("a leader", async || cluster.status(0).await.map(|status| status.raft_term)).await;
    assert!(term < 10, "the first leader has term {term}");
}
