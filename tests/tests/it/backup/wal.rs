//! A WAL that is missing, short or of another database refuses the import.

use super::rig::*;
use super::*;

/// A killed etcd with the key `early` in its database, and `late` only in its WAL.
async fn killed(early: &'static str) -> Server {
    let etcd = start_etcd(&["--backend-batch-limit=1"]).await;
    let mut client = etcd.client().await;
    for _ in 0..3 {
        client.put("early", early).await.expect("puts");
    }
    let old = database(&etcd);
    for _ in 0..5 {
        client.put("late", vec![b'L'; 2_000]).await.expect("puts");
    }
    kill_with(&etcd, &old);
    etcd
}

#[track_caller]
fn assert_needs_the_flag(etcd: &Server, reason: &str) {
    Import::of(&etcd.data_dir(), &[]).assert_refused(reason).assert_refused("--without-log");
    Import::of(&etcd.data_dir(), &["--without-log"]).assert_done("lost: all requests behind index");
}

fn position(segment: &[u8], bytes: &[u8]) -> usize {
    segment.windows(bytes.len()).position(|found| found == bytes).expect("it is in the WAL")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_wal_is_refused_and_found_by_its_flag() {
    let etcd = killed("value").await;
    let (segment, elsewhere) = (segments(&etcd).remove(0), tempfile::tempdir().expect("a folder"));
    fs::rename(&segment, elsewhere.path().join(segment.file_name().expect("a name"))).expect("moved");
    assert_needs_the_flag(&etcd, "it has no file *.wal");
    fs::remove_dir_all(etcd.data_dir().join("member/wal")).expect("removed");
    assert_needs_the_flag(&etcd, "--etcd-wal-dir");
    Import::of(&etcd.data_dir(), &["--etcd-wal-dir", text(elsewhere.path())]).assert_done("imported 2 keys");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_that_is_empty_truncated_or_has_a_hole_is_refused() {
    let etcd = killed("value").await;
    let path = segments(&etcd).remove(0);
    let whole = fs::read(&path).expect("a segment")[..1 << 20].to_vec();
    let late = position(&whole, b"late");
    let zeroed = |range: std::ops::Range<usize>| {
        let mut bytes = whole.clone();
        bytes[range].fill(0);
        bytes
    };
    let cases = [
        (Vec::new(), "is truncated"),
        (zeroed(0..whole.len()), "first records are missing"),
        (whole[..late + 3_000].to_vec(), "is truncated"),
        (zeroed(late + 100..late + 1_500), "later writes follow it"),
    ];
    for (bytes, reason) in cases {
        fs::write(&path, bytes).expect("written");
        assert_needs_the_flag(&etcd, reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_that_ends_before_the_database_is_refused() {
    let etcd = start_etcd(&[]).await;
    let path = segments(&etcd).remove(0);
    let old = fs::read(&path).expect("a segment");
    etcd.client().await.put("k", "v").await.expect("puts");
    etcd.stop().expect("it runs");
    fs::write(&path, old).expect("written");
    assert_needs_the_flag(&etcd, "before the database's entry");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_without_its_newest_segment_is_refused() {
    let etcd = start_etcd(&["--unsafe-no-fsync"]).await;
    let mut client = etcd.client().await;
    client.put("k", "v").await.expect("puts");
    // Its guard fails, so only the WAL grows.
    let large = guarded("k", 1, &"x".repeat(1 << 20));
    let mut old = Vec::new();
    while segments(&etcd).len() < 2 {
        old = database(&etcd);
        client.kv.txn(large.clone()).await.expect("runs");
    }
    client.put("late", "v").await.expect("puts");
    etcd.stop().expect("it runs");
    fs::write(etcd.data_dir().join("member/snap/db"), old).expect("written");
    Import::of(&etcd.data_dir(), &[]).assert_done("imported 2 keys");
    fs::remove_file(segments(&etcd).remove(1)).expect("removed");
    Import::of(&etcd.data_dir(), &[]).assert_refused("the segment after it is missing");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_of_another_cluster_is_refused() {
    let (etcd, other) = (killed("value").await, killed("value").await);
    let wal = other.data_dir().join("member/wal");
    Import::of(&etcd.data_dir(), &["--etcd-wal-dir", text(&wal)]).assert_refused("does not belong to the database");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_of_an_earlier_cluster_with_the_same_ids_is_refused() {
    let etcd = killed("first").await;
    let earlier = etcd.home.join("earlier");
    fs::rename(etcd.data_dir(), &earlier).expect("moved");
    restart(&etcd).await;
    etcd.client().await.put("early", "second").await.expect("puts");
    etcd.stop().expect("it runs");
    fs::rename(earlier.join("member/wal/0000000000000000-0000000000000000.wal"), &segments(&etcd)[0]).expect("moved");
    assert_needs_the_flag(&etcd, "does not belong to the database");
}
