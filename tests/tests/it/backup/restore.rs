//! Restores of snapshot files.

use super::rig::*;
use super::*;

/// Clients that know later revisions than a backup must not take old data for new.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_is_another_one_with_a_higher_revision() {
    let first = Server::start(Kind::Mechi, &[]).expect("mechi starts");
    let mut client = connect(&first).await;
    client.put("a", "1").await.expect("puts");
    let files = tempfile::tempdir().expect("a folder");
    let path = files.path().join("backup.db");
    let text = path.to_str().expect("text");
    let said = ran(&oracle::mechictl(), &["--endpoints", &first.endpoint(), "snapshot", "save", text]);
    assert!(said.contains("Snapshot saved at") && said.contains("is whole"), "{said}");
    let later = client.put("a", "2").await.expect("puts");
    let old = client.get("a").await.expect("reads").header.expect("a header");

    let home = tempfile::tempdir().expect("a folder");
    let second = Server::at(Kind::Mechi, home.path(), &[]);
    let peer = format!("http://127.0.0.1:{}", second.peer_port);
    let data = format!("--data-dir={}", second.data_dir().display());
    let flags = [&format!("--initial-cluster=m1={peer}"), &format!("--initial-advertise-peer-urls={peer}"), &data];
    let words: Vec<&str> =
        ["snapshot", "restore", text, "--name=m1"].into_iter().chain(flags.map(String::as_str)).collect();
    ran(&oracle::mechictl(), &words);
    second.spawn().expect("it starts");
    let mut client = connect(&second).await;
    let now = client.get("a").await.expect("reads");
    let header = now.header.expect("a header");
    assert_eq!(now.kvs[0].value, "1");
    assert!(header.revision > later && header.revision >= 1_000_000_000, "{header:?}");
    assert_ne!(header.cluster_id, old.cluster_id);
    let request = pb::RangeRequest { key: "a".into(), revision: later, ..Default::default() };
    let refused = client.kv.range(request).await.expect_err("it is compacted");
    assert!(refused.message().contains("has been compacted"), "{refused}");
    let config = mechi_client::Config::new([second.endpoint()]);
    let informer = mechi_client::Client::connect(config).await.expect("it answers");
    let mut watch =
        informer.watch(mechi_client::WatchOptions::prefix("").from_revision(later + 1)).await.expect("a watch");
    let ended = watch.next().await.expect("it says why it ends").expect_err("it cannot go on");
    assert!(matches!(ended, mechi_client::Error::WatchCompacted { .. }), "{ended}");
    // The same again has no place.
    let again = Command::new(oracle::mechictl()).args(&words).output().expect("it starts");
    assert!(String::from_utf8_lossy(&again.stderr).contains("is not empty"), "{again:?}");
}

#[test]
fn files_that_are_no_whole_snapshot_are_refused_with_the_reason() {
    let files = tempfile::tempdir().expect("a folder");
    let refused = |name: &str, content: &[u8], reason: &str| {
        let path = files.path().join(name);
        fs::write(&path, content).expect("written");
        let data = files.path().join("data");
        let done = Command::new(oracle::mechi()).arg("import").arg(&path).arg("--data-dir").arg(&data).output();
        let done = done.expect("it starts");
        let said = String::from_utf8_lossy(&done.stderr).into_owned();
        assert!(!done.status.success() && said.contains(reason) && said.contains(name), "{name}: {said}");
        assert!(!data.exists(), "{name} left a data directory");
    };
    refused("empty", b"", "no database of etcd");
    refused("text.db", b"hello", "no database of etcd");
    refused("zeros.db", &[0; 8 << 10], "no database of etcd");
    refused("sum.db", &[7; (8 << 10) + 32], "its checksum is not that of its content");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_restored_from_a_snapshot_of_mechi_remembers_that_cluster_and_not_one_before_it() {
    let first = Server::start(Kind::Mechi, &[]).expect("mechi starts");
    let old = connect(&first).await.get("a").await.expect("reads").header.expect("a header");
    let path = save(&first);
    let predecessor = Import::of(&path, &[]).predecessor();
    assert_eq!(predecessor.cluster_id, old.cluster_id);
    assert_eq!(predecessor.members.iter().map(|member| member.id).collect::<Vec<_>>(), [old.member_id]);
    for version in ["3.5", "3.7"] {
        let (_home, etcd) = restored(Kind::Etcd, &path, &[version]);
        assert_eq!(Import::of(&save(&etcd), &[]).predecessor().cluster_id, 0, "after etcd {version}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_with_equal_keys_and_revisions_but_another_difference_give_different_clusters() {
    let etcd = Etcd::start(&[]).await;
    let mut client = etcd.client().await;
    client.put("k", "1").await.expect("puts");
    client.put("k", "2").await.expect("puts");
    let mut clusters = Vec::new();
    let mut note = || clusters.push(Import::of(&save(&etcd.server), &[]).cluster());
    note();
    client.kv.compact(pb::CompactionRequest { revision: 3, physical: true }).await.expect("compacts");
    note();
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 1_000 }).await.expect("grants");
    note();
    etcd.ctl(&["user", "add", "alice:one"]);
    note();
    set_alarm(&mut client, pb::AlarmType::Nospace, true).await;
    note();
    assert_eq!(clusters.iter().collect::<std::collections::BTreeSet<_>>().len(), 5, "{clusters:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_in_its_directory_is_refused_while_etcd_runs_or_the_wal_has_later_writes() {
    let etcd = Etcd::start(&["--backend-batch-interval=1h"]).await;
    let old = etcd.database();
    etcd.client().await.put("k", "v").await.expect("puts");
    let database = etcd.dir().join("member/snap/db");
    Import::of(&database, &["--skip-hash-check"]).assert_refused("an etcd runs on");
    etcd.kill_with(&old);
    Import::of(&database, &["--skip-hash-check"]).assert_refused("--without-log");
    let data = format!("--data-dir={}", etcd.server.home.join("restored").display());
    let words =
        ["snapshot", "restore", text(&database), &data, "--skip-hash-check", "--without-log", "--fewer-members"];
    assert!(ran(&oracle::mechictl(), &words).contains("lost: all that the old cluster wrote after revision 1"));
}

#[test]
fn status_fails_for_a_wrong_length_and_warns_of_a_missing_checksum() {
    let server = Server::start(Kind::Mechi, &[]).expect("mechi starts");
    let path = save(&server);
    let saved = fs::read(&path).expect("a snapshot");
    for (change, passes, message) in
        [(0, true, ""), (-32, true, "no checksum"), (-5, false, "truncated"), (1, false, "trailing data")]
    {
        let mut content = saved.clone();
        content.resize(saved.len().saturating_add_signed(change), b'\n');
        fs::write(&path, content).expect("written");
        let done = Command::new(oracle::mechictl()).args(["snapshot", "status"]).arg(&path).output().expect("it runs");
        let stderr = String::from_utf8_lossy(&done.stderr);
        assert_eq!((done.status.success(), stderr.is_empty()), (passes, change == 0), "{change}: {stderr}");
        assert!(stderr.contains(message), "{change}: {stderr}");
    }
}
