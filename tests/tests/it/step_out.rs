//! A member that cannot keep up turns its clients away, says why, and returns by itself.

use mechi_client::{Client, WatchOptions};
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::fixtures::client_of;
use mechi_harness::process::{Kind, http, http_get};
use mechi_harness::wait::until;
use mechi_harness::wire::metric;
use mechi_harness::writers::{Rate, Writers};
use mechi_harness::{command, oracle};
use std::time::Duration;

const RATE: Rate = Rate { every: Duration::from_millis(50), give_up: Duration::from_secs(4) };

/// Harms one follower of three members while clients use it, and heals it.
async fn check(setup: &Setup, harm: fn(&Cluster, usize), heal: fn(&Cluster, usize), reason: &str) {
    let cluster = Cluster::prepare(setup).and_then(Cluster::started).expect("they serve");
    let leader = cluster.leader().await.expect("there is one");
    let (harmed, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let endpoint = cluster.members[harmed].endpoint();
    let writers = Writers::start(&[cluster.members[leader].endpoint()], RATE).await.expect("connects");

    let watcher: Client = client_of(&cluster, &[harmed, other]).await;
    let mut watch = watcher.watch(WatchOptions::key("mark")).await.expect("watches");

    harm(&cluster, harmed);
    until("it steps out", async || metric(&endpoint, "mechi_stepped_out") == Some(1.0)).await;

    // Clients that know all members notice nothing.
    for _ in 0..6 {
        for ctl in [oracle::etcd_3_7("etcdctl"), oracle::mechictl()] {
            let endpoints = [harmed, leader, other].map(|n| cluster.members[n].endpoint()).join(",");
            command::ctl(&ctl, &endpoints, "put mark 1").ok();
        }
    }
    let event = tokio::time::timeout(Duration::from_secs(60), watch.next()).await.expect("the watch has moved");
    assert!(!event.expect("open").expect("no error").events().is_empty());

    // Operators learn why.
    let (code, body) = http_get(&endpoint, "/readyz").expect("responds");
    assert!(code == 503 && body.contains("stepped out") && body.contains(reason), "{body}");
    cluster.members[harmed].log_with("has stepped out");
    let range = "POST /v3/kv/range HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    assert!(http(&endpoint, range).is_err(), "a client of the gateway moves only if its connection fails");

    heal(&cluster, harmed);
    until("it returns", async || cluster.members[harmed].mechictl("get mark").result()).await;
    assert!(writers.stop().await.expect("they end").iter().any(|write| write.is_acked));
    cluster.members[other].never_logged("has stepped out");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_disk_hangs() {
    let setup = Setup { shim: true, ..Setup::new(Kind::Mechi, 3, &[]) };
    let harm = |cluster: &Cluster, n| {
        cluster.shim(n).and_then(|shim| shim.slow_fsyncs(Duration::from_secs(15))).expect("slows")
    };
    let heal = |cluster: &Cluster, n| cluster.shim(n).and_then(|shim| shim.heal()).expect("heals");
    check(&setup, harm, heal, "disk").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_disk_is_full() {
    let setup = Setup { small_disks: true, ..Setup::new(Kind::Mechi, 3, &[]) };
    let harm = |cluster: &Cluster, n| {
        let mut filler = std::fs::File::create(cluster.disk(n).expect("has one").join("filler")).expect("creates");
        std::io::copy(&mut std::io::repeat(1), &mut filler).expect_err("the disk is small");
    };
    let heal =
        |cluster: &Cluster, n| std::fs::remove_file(cluster.disk(n).expect("has one").join("filler")).expect("removes");
    check(&setup, harm, heal, "disk").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_link_is_slow() {
    let harm = |cluster: &Cluster, n| {
        (0..3)
            .filter(|from| *from != n)
            .for_each(|from| cluster.link(from, n, |link| link.delay = Duration::from_secs(4)))
    };
    check(&Setup::new(Kind::Mechi, 3, &[]), harm, |cluster, _| cluster.heal(), "behind its leader").await;
}
