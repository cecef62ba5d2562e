//! Damage under a running member.

use super::*;
use mechi_harness::cluster::Cluster;
use mechi_harness::fill::churn;
use mechi_harness::process::start_all;
use mechi_server::storage::recovery::folder::STORE_DIR;
use tokio::runtime::Runtime;

/// Runs all cases at the same time, since each mostly waits for the scrubber.
fn at_once<T: Send>(cases: impl IntoIterator<Item = T>, run: impl AsyncFn(T) + Sync) {
    let (runtime, run) = (&Runtime::new().expect("a runtime"), &run);
    std::thread::scope(|scope| {
        for case in cases {
            scope.spawn(move || runtime.block_on(run(case)));
        }
    });
}

/// A filled member that has ended its merges. Their checkpoint writes to the WAL, which would meet or hide the damage.
async fn at_rest() -> Single {
    let single = Single::filled().await;
    scrubbed(&single.server).await;
    single
}

/// Checks that a backup succeeds, that no damage is left, and that a start after a kill has all data.
async fn assert_intact(single: &Single, before: &[KeyValue]) {
    let server = &single.server;
    backup(server);
    until("all is repaired", async || metric(server, "mechi_unrepaired_files") == 0).await;
    server.must_kill();
    single.dump().ok();
    server.spawn().expect("starts again");
    assert!(all(server).await == before, "the data differs");
    assert_eq!(metric(server, "mechi_damaged_files_total"), 0);
}

#[test]
fn a_flipped_bit_in_any_kind_of_file_is_reported_and_repaired_and_a_restart_loses_nothing() {
    at_once(0..7, async |place: usize| {
        let single = at_rest().await;
        let ((kind, path), before) = (single.files().remove(place), all(&single.server).await);
        Harm::Flip.apply(&path);
        repaired(&single.server, kind, &path).await;
        assert_eq!(metric(&single.server, "mechi_damaged_files_total"), 1);
        assert_intact(&single, &before).await;
    });
}

#[test]
fn files_of_all_kinds_that_are_truncated_emptied_or_deleted_at_once_are_repaired() {
    at_once([Harm::Truncate, Harm::Empty, Harm::Delete], async |harm: Harm| {
        let single = at_rest().await;
        let (files, before) = (single.files(), all(&single.server).await);
        single.server.freeze().expect("runs");
        files.iter().for_each(|(_, path)| harm.apply(path));
        named(&single.wal_dir(), ".free").iter().for_each(|path| harm.apply(path));
        single.server.thaw().expect("runs");
        scrubbed(&single.server).await;
        for (kind, path) in &files {
            repaired(&single.server, kind, path).await;
        }
        assert_intact(&single, &before).await;
    });
}

#[test]
fn a_damaged_checkpoint_is_repaired_without_a_restart() {
    at_once([Harm::Flip, Harm::Delete], async |harm: Harm| {
        let single = at_rest().await;
        let (path, before) = (single.server.data_dir().join(STORE_DIR).join("checkpoint"), all(&single.server).await);
        // An idle member writes a new checkpoint, which can replace the damaged one unnoticed.
        until("the scrubber sees the damage", async || {
            harm.apply(&path);
            scrubbed(&single.server).await;
            single.server.log().contains("a file is damaged")
        })
        .await;
        repaired(&single.server, "store", &path).await;
        single.server.never_logged("has failed");
        assert_intact(&single, &before).await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_member_with_more_damage_than_parity_ends_and_serves_again_once_the_file_is_back() {
    let server = Server::mechi(&["--scrub-period=0s"]).started();
    let (before, path, intact) = damage_beyond_parity(&server).await;
    assert_eq!(server.ends_with("store-v5 is damaged").code(), Some(1));

    fs::write(path, intact).expect("writes");
    server.spawn().expect("starts again");
    assert!(all(&server).await == before, "the data differs");
}

/// Fills a member, and then zeroes a part of a sealed generation. Returns the data, the file, and its former bytes.
async fn damage_beyond_parity(server: &Server) -> (Vec<KeyValue>, PathBuf, Vec<u8>) {
    use std::os::unix::fs::FileExt;
    mechi_harness::fill::fill(&server.endpoint(), 1, 1_000, 8 << 10, |n| format!("key/{n}")).await;
    let before = all(server).await;
    server.must_stop();
    server.spawn().expect("starts again");

    let path = named(&server.data_dir().join(STORE_DIR), "00000001")[0].join("db");
    let intact = fs::read(&path).expect("reads");
    let file = fs::File::options().write(true).open(&path).expect("opens");
    file.write_all_at(&vec![0; 1 << 18], intact.len() as u64 / 2).expect("writes");
    (before, path, intact)
}

#[test]
fn a_lone_member_heals_eight_bad_sectors_while_it_runs_or_starts_and_keeps_its_database() {
    use std::os::unix::fs::FileExt;
    at_once([(true, "db"), (false, "db"), (true, "seal")], async |(is_running, name): (bool, &str)| {
        let server = Server::mechi(&["--scrub-period=0s"]).started();
        mechi_harness::fill::fill(&server.endpoint(), 1, 1_000, 8 << 10, |n| format!("key/{n}")).await;
        let before = all(&server).await;
        server.must_stop();
        let path = named(&server.data_dir().join(STORE_DIR), "00000001")[0].join(name);
        let (intact, file) =
            (fs::read(&path).expect("reads"), fs::File::options().write(true).open(&path).expect("opens"));
        let sectors = (1..=8).map(|number| intact.len() as u64 / 4_096 * number / 9);
        let harm =
            || sectors.clone().for_each(|sector| file.write_all_at(&[7; 4_096], sector * 4_096).expect("writes"));

        if is_running {
            server.spawn().expect("starts again");
            harm();
        } else {
            harm();
            command::mechi(&format!("dump --data-dir {}", server.data_dir().display())).fails_with("00000001/db");
            server.spawn().expect("starts again");
            assert!(all(&server).await == before, "the data differs");
        }
        repaired(&server, "store", &server.data_dir().join(STORE_DIR)).await;
        until("the file is as it was", async || fs::read(&path).is_ok_and(|found| found == intact)).await;
        assert!(all(&server).await == before, "the data differs");
        assert!(!server.log().contains("is rebuilt") && !server.log().contains("has failed"));
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generation_without_a_seal_gets_one_and_does_not_count_as_damaged() {
    let server = Server::mechi(&[]).started();
    put_large(&server, 0..3).await;
    server.must_stop();
    let seal = named(&server.data_dir().join(STORE_DIR), "00000001")[0].join("seal");
    let wanted = fs::read(&seal).expect("reads");
    fs::remove_file(&seal).expect("removes");
    server.spawn().expect("starts again");
    until("the seal is back", async || fs::read(&seal).is_ok_and(|found| found == wanted)).await;
    assert_eq!(metric(&server, "mechi_damaged_files_total"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn more_damage_than_parity_is_repaired_from_peers_and_is_still_counted_afterwards() {
    let cluster = Cluster::start(Kind::Mechi, 3, &["--scrub-period=0s"]).expect("they start");
    let server = &cluster.members[0];
    let (before, ..) = damage_beyond_parity(server).await;
    server.log_with("the sled database has failed");
    let serves_again = |(_, since): (&str, &str)| since.contains("ready to serve client requests");
    until("it serves again", async || {
        server.log().rsplit_once("the sled database has failed").is_some_and(serves_again)
    })
    .await;
    assert!(metric(server, r#"mechi_damaged_files_total{kind="store"}"#) >= 1);
    assert!(all(server).await == before, "the data differs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_folder_of_the_log_is_made_again() {
    let single = at_rest().await;
    let before = all(&single.server).await;
    single.server.freeze().expect("runs");
    fs::remove_dir_all(single.wal_dir()).expect("removes");
    single.server.thaw().expect("runs");
    scrubbed(&single.server).await;
    assert_intact(&single, &before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_sealed_segment_of_a_member_without_a_snapshot_is_replaced() {
    let server = Server::mechi(&[]).started();
    put_large(&server, 0..3).await;
    let (segments, before) = (named(&server.data_dir().join("member/wal"), ".wal"), all(&server).await);
    assert!(segments.len() > 1);
    Harm::Flip.apply(&segments[0]);
    repaired(&server, "segment", &segments[0]).await;
    server.restart();
    assert!(all(&server).await == before, "the data differs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_catches_up_from_members_with_a_bad_sector() {
    let cluster = Cluster::start(Kind::Mechi, 3, &[SMALL_LOG]).expect("they start");
    put_large(&cluster.members[0], 0..7).await;
    cluster.members[2].must_kill();
    fs::remove_dir_all(cluster.data_dir(2)).expect("removes");
    cluster.replace(2).await.expect("the others accept it");
    for member in &cluster.members[..2] {
        snapshot(member).await;
        files::flip(&named(&member.data_dir().join(STORE_DIR), "")[0].join("db"), 500_000);
    }
    cluster.spawn(2).expect("it serves");
    let new = &cluster.members[2];
    assert!(all(new).await == all(&cluster.members[0]).await, "the data differs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_keeps_its_uncommitted_entry_when_its_segment_is_replaced() {
    let cluster = Cluster::start(Kind::Mechi, 2, &mechi_harness::cluster::NO_ELECTIONS).expect("they start");
    put(&cluster.members[0], "committed", b"1".to_vec()).await;
    let leads = |member: &Server| metric(member, "etcd_server_is_leader") == 1;
    let place = cluster.members.iter().position(leads).expect("a leader");
    let (leader, other) = (&cluster.members[place], 1 - place);
    let mut client = leader.client().await;
    cluster.members[other].must_kill();
    client.put("uncommitted", "2").await.expect_err("there is no quorum");
    let segment = named(&leader.data_dir().join("member/wal"), ".wal").pop().expect("a segment");
    Harm::Flip.apply(&segment);
    repaired(leader, "segment", &segment).await;
    cluster.members[place].must_kill();
    start_all(&cluster.members).expect("they serve");
    // Only the longer log can win the election.
    let keys: Vec<_> = all(leader).await.into_iter().map(|found| found.key).collect();
    assert_eq!(keys, ["committed", "uncommitted"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_are_replaced_and_trimmed_all_the_time_are_not_reported() {
    let (server, mut client) = Server::mechi(&[SMALL_LOG]).connected().await;
    until("two passes and three snapshots", async || {
        churn(&server.endpoint(), 2, 1).await;
        let revision = client.put("k", "v").await.expect("puts");
        let request = mechi_proto::etcdserverpb::CompactionRequest { revision, physical: true };
        client.kv.compact(request).await.expect("compacts");
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        metric(&server, "mechi_scrub_passes_total") >= 2 && server.log().matches("saved snapshot").count() > 2
    })
    .await;
    assert_eq!(metric(&server, "mechi_damaged_files_total"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_directory_was_moved_ends_and_leaves_another_in_its_place_alone() {
    let server = Server::mechi(&[]).started();
    let identity = server.data_dir().join("member/identity");
    server.freeze().expect("runs");
    fs::rename(server.data_dir(), server.home.join("moved")).expect("moves");
    fs::create_dir_all(server.data_dir().join("member")).expect("creates");
    fs::write(&identity, "of another member").expect("writes");
    server.thaw().expect("runs");
    assert_eq!(server.ends_with("the data directory was moved or removed").code(), Some(70));
    assert_eq!(fs::read_to_string(&identity).expect("reads"), "of another member");
}

#[tokio::test(flavor = "multi_thread")]
async fn at_rest_the_scrubber_reads_the_database_again_only_after_its_period() {
    for (period, reads_again) in [("24h", false), ("1s", true)] {
        let server = Server::mechi(&["--store-flush-interval=50ms", &format!("--scrub-period={period}")]).started();
        put(&server, "key", b"value".to_vec()).await;
        until("a frame is read", async || metric(&server, "mechi_store_reads_total") > 0).await;
        let reads_in_a_pass = async || {
            let before = metric(&server, "mechi_store_reads_total");
            scrubbed(&server).await;
            metric(&server, "mechi_store_reads_total") - before
        };
        until("the passes are as expected", async || (reads_in_a_pass().await > 0) == reads_again).await;
    }
}
