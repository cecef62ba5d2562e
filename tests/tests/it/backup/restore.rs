//! Restores of snapshot files.

use super::rig::*;
use super::*;
use mechi_harness::command::Ran;

/// Clients that know later revisions than a backup must not take old data for new.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_is_another_one_with_a_higher_revision() {
    let (first, mut client) = Server::mechi(&[]).connected().await;
    client.put("a", "1").await.expect("puts");
    let path = first.home.join("backup.db");
    let said = first.mechictl(&format!("snapshot save {}", text(&path))).ok();
    assert!(said.contains("Snapshot saved at") && said.contains("is whole"), "{said}");
    let later = client.put("a", "2").await.expect("puts");
    let old = client.get("a").await.expect("reads").header.expect("a header");

    let second = Server::mechi(&[]);
    let restore = format!("snapshot restore {} {}", text(&path), second.identity_flags().join(" "));
    command::run(oracle::mechictl(), restore.split(' ')).ok();
    let (second, mut client) = second.connected().await;
    let now = client.get("a").await.expect("reads");
    let header = now.header.expect("a header");
    assert_eq!(now.kvs[0].value, "1");
    assert!(header.revision > later && header.revision >= 1_000_000_000, "{header:?}");
    assert_ne!(header.cluster_id, old.cluster_id);
    let request = pb::RangeRequest { key: "a".into(), revision: later, ..Default::default() };
    let refused = client.kv.range(request).await.expect_err("it is compacted");
    assert!(refused.message().contains("has been compacted"), "{refused}");
    let config = mechi_harness::fixtures::config([second.endpoint()]);
    let informer = mechi_client::Client::connect(config).await.expect("it answers");
    let mut watch =
        informer.watch(mechi_client::WatchOptions::prefix("").from_revision(later + 1)).await.expect("a watch");
    let ended = watch.next().await.expect("it says why it ends").expect_err("it cannot go on");
    assert!(matches!(ended, mechi_client::Error::WatchCompacted { .. }), "{ended}");
    // The same again has no place.
    command::run(oracle::mechictl(), restore.split(' ')).fails_with("is not empty");
}

#[test]
fn a_member_that_was_restored_alone_refuses_to_start_if_a_listed_member_was_too() {
    let source = Server::mechi(&[]).started();
    let path = save(&source);
    let mut members = Server::group(2, |_| Server::mechi(&["--auto-join"]));
    for member in &members {
        let [name, data_dir, peer_url, _] = member.identity_flags();
        command::run(oracle::mechictl(), ["snapshot", "restore", text(&path), &name, &data_dir, &peer_url]).ok();
    }

    // The first start is legitimate: the other members of the list could still join.
    members[0].flags.push("--assume-lost=m2".into());
    members[0].spawn().expect("it serves");
    members[1].refuses("were both made from the same cluster");
}

#[test]
fn files_that_are_no_whole_snapshot_are_refused_with_the_reason() {
    let folder = tempfile::tempdir().expect("a folder");
    let refused = |name: &str, content: &[u8], reason: &str| {
        let path = folder.path().join(name);
        fs::write(&path, content).expect("written");
        Import::of(&path, &[]).assert_refused(reason).assert_refused(name);
    };
    refused("empty", b"", "no database of etcd");
    refused("text.db", b"hello", "no database of etcd");
    refused("zeros.db", &[0; 8 << 10], "no database of etcd");
    refused("sum.db", &[7; (8 << 10) + 32], "its checksum is not that of its content");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_restored_from_a_snapshot_of_mechi_remembers_that_cluster_and_not_one_before_it() {
    let first = Server::mechi(&[]).started();
    let old = first.client().await.get("a").await.expect("reads").header.expect("a header");
    let path = save(&first);
    let predecessor = Import::of(&path, &[]).predecessor();
    assert_eq!(predecessor.cluster_id, old.cluster_id);
    assert_eq!(predecessor.members.iter().map(|member| member.id).collect::<Vec<_>>(), [old.member_id]);
    for version in ["3.5", "3.7"] {
        let etcd = restored(Kind::Etcd, &path, &[version]);
        assert_eq!(Import::of(&save(&etcd), &[]).predecessor().cluster_id, 0, "after etcd {version}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_with_equal_keys_and_revisions_but_another_difference_give_different_clusters() {
    let etcd = start_etcd(&[]).await;
    let mut client = etcd.client().await;
    client.put("k", "1").await.expect("puts");
    client.put("k", "2").await.expect("puts");
    let mut clusters = Vec::new();
    let mut note = || clusters.push(Import::of(&save(&etcd), &[]).cluster());
    note();
    client.kv.compact(pb::CompactionRequest { revision: 3, physical: true }).await.expect("compacts");
    note();
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 1_000 }).await.expect("grants");
    note();
    client.auth.user_add(new_user("alice", "one")).await.expect("adds");
    note();
    set_alarm(&mut client, pb::AlarmType::Nospace, true).await;
    note();
    assert_eq!(clusters.iter().collect::<std::collections::BTreeSet<_>>().len(), 5, "{clusters:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_in_its_directory_is_refused_while_etcd_runs_or_the_wal_has_later_writes() {
    let etcd = start_etcd(&["--backend-batch-interval=1h"]).await;
    let old = database(&etcd);
    etcd.client().await.put("k", "v").await.expect("puts");
    let database = etcd.data_dir().join("member/snap/db");
    Import::of(&database, &["--skip-hash-check"]).assert_refused("an etcd runs on");
    kill_with(&etcd, &old);
    Import::of(&database, &["--skip-hash-check"]).assert_refused("--without-log");
    let data = format!("--data-dir={}", etcd.home.join("restored").display());
    let words =
        ["snapshot", "restore", text(&database), &data, "--skip-hash-check", "--without-log", "--fewer-members"];
    assert!(
        command::run(oracle::mechictl(), words).ok().contains("lost: all that the old cluster wrote after revision 1")
    );
}

#[test]
fn status_fails_for_a_wrong_length_and_warns_of_a_missing_checksum() {
    let server = Server::mechi(&[]).started();
    let path = save(&server);
    let saved = fs::read(&path).expect("a snapshot");
    for (change, passes, message) in
        [(0, true, ""), (-32, true, "no checksum"), (-5, false, "truncated"), (1, false, "trailing data")]
    {
        let mut content = saved.clone();
        content.resize(saved.len().saturating_add_signed(change), b'\n');
        fs::write(&path, content).expect("written");
        let Ran { is_done, err, .. } = command::run(oracle::mechictl(), ["snapshot", "status", text(&path)]);
        assert_eq!((is_done, err.is_empty()), (passes, change == 0), "{change}: {err}");
        assert!(err.contains(message), "{change}: {err}");
    }
}
