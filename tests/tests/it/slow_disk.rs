//! A leader whose disk is slow or hangs hands over, and names the disk.

use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::process::{Kind, http_get};
use mechi_harness::wait::until;
use mechi_harness::writers::{Rate, Writers};
use std::time::{Duration, Instant};

const RATE: Rate = Rate { every: Duration::from_millis(10), give_up: Duration::from_secs(4) };

/// Three members, their leader, and another member.
async fn three() -> (Cluster, usize, usize) {
    let cluster = Cluster::prepare(&Setup { shim: true, ..Setup::new(Kind::Mechi, 3, &[]) });
    let cluster = cluster.and_then(Cluster::started).expect("they serve");
    let leader = cluster.leader().await.expect("there is one");
    (cluster, leader, (leader + 1) % 3)
}

/// Waits until member `asked` knows another leader than `slow`.
async fn handed_over(cluster: &Cluster, slow: usize, asked: usize) {
    let id = cluster.status(slow).await.expect("responds").header.expect("has one").member_id;
    let has_other = async || cluster.status(asked).await.ok().filter(|status| ![0, id].contains(&status.leader));
    until("another member leads", has_other).await;
    cluster.members[slow].log_with("this leader's disk is slow");
}

/// The lines of the metrics that begin so.
fn series(cluster: &Cluster, n: usize, name: &str) -> String {
    let (_, text) = http_get(&cluster.members[n].endpoint(), "/metrics").expect("responds");
    text.lines().filter(|line| line.starts_with(name)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_slow_fsyncs_hands_over_and_names_its_disk() {
    let (cluster, slow, other) = three().await;
    let writers = Writers::start(&[cluster.members[other].endpoint()], RATE).await.expect("connects");
    let began = Instant::now();
    cluster.shim(slow).expect("has one").slow_fsyncs(Duration::from_millis(500)).expect("writes");
    handed_over(&cluster, slow, other).await;
    println!("slow disk: another member leads after {:.1?}", began.elapsed());
    let wal = cluster.data_dir(slow).join("member/wal").display().to_string();
    let log = cluster.members[slow].log_with("slow fdatasync");
    assert!(log.lines().any(|line| line.contains("slow fdatasync") && line.contains(&wal)), "{log}");
    for name in ["mechi_wal_disk_slow", "mechi_slow_disk_handovers_total"] {
        let line = series(&cluster, slow, name);
        assert!(line.contains("device=") && line.contains(&wal) && !line.ends_with(" 0"), "{line}");
    }
    assert_eq!(http_get(&cluster.members[slow].endpoint(), "/livez").expect("responds").0, 200);
    let written = writers.stop().await.expect("they end");
    assert!(written.iter().any(|write| write.is_acked));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_fsync_hangs_hands_over_and_fails_livez() {
    let (cluster, hung, other) = three().await;
    let _writers = Writers::start(&[cluster.members[other].endpoint()], RATE).await.expect("connects");
    cluster.shim(hung).expect("has one").slow_fsyncs(Duration::from_secs(600)).expect("writes");
    handed_over(&cluster, hung, other).await;
    let livez = |n: usize| http_get(&cluster.members[n].endpoint(), "/livez").expect("responds");
    let (_, body) = until("/livez fails", async || Some(livez(hung)).filter(|(code, _)| *code == 503)).await;
    assert!(body.contains("hangs") && body.contains("member/wal"), "{body}");
    assert_eq!(livez(other).0, 200);
    cluster.members[hung].must_kill();
}
