//! Imports of etcd's data directories, and etcd on one of Mechi.

use super::rig::*;
use super::*;
use mechi_harness::oracle::etcd_3_7;
use mechi_harness::process::{initial_cluster, start_all};

/// A member of Mechi that has stored a key and was stopped, with or without a `--wal-dir`.
async fn stopped_member(has_wal_dir: bool) -> Server {
    let mut server = Server::mechi(&[]);
    server.flags.extend(has_wal_dir.then(|| format!("--wal-dir={}", server.home.join("wal").display())));
    let (server, mut client) = server.connected().await;
    client.put("k", "mechi's").await.expect("puts");
    server.stop().expect("it runs");
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_starts_with_a_warning_after_a_failed_start_of_etcd_on_its_directory() {
    for program in [etcd_3_7("etcd"), oracle::etcd()] {
        let mut server = stopped_member(false).await;
        server.program = Some(program);
        server.refuses("");
        assert!(server.data_dir().join("member/snap/db").exists());
        Import::of(&server.data_dir(), &[]).assert_refused("start a member with --data-dir");
        server.program = None;
        server.spawn().expect("it starts");
        assert_eq!(server.client().await.value("k").await.as_deref(), Some("mechi's"));
        assert!(server.log_with("etcd was started on this member's data directory").contains("member/snap/db"));
    }
}

/// If the member's WAL is elsewhere, etcd takes the directory for a new one, and serves an empty store.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_starts_after_etcd_served_on_its_directory_unless_that_took_writes() {
    let server = stopped_member(true).await;
    let etcd = Server::newest(Kind::Etcd, &[&format!("--data-dir={}", server.data_dir().display())]);
    etcd.spawn().expect("etcd starts");
    server.refuses("an etcd runs on it");
    etcd.must_kill();
    server.spawn().expect("it starts");
    server.log_with("left files without data");
    server.stop().expect("it runs");

    let remove = || {
        fs::remove_dir_all(server.data_dir().join("member/wal")).expect("removed");
        fs::remove_file(server.data_dir().join("member/snap/db")).expect("the member has left it alone");
    };
    remove();
    etcd.spawn().expect("etcd starts");
    etcd.client().await.put("k", "etcd's").await.expect("puts");
    etcd.must_kill();
    server.refuses("it took writes that this member does not have");
    remove();
    server.spawn().expect("it starts");
    assert_eq!(server.client().await.value("k").await.as_deref(), Some("mechi's"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_imports_of_three_stopped_etcds_form_one_cluster() {
    let mut cluster = three_etcds().await;
    cluster.iter().for_each(Server::must_stop);
    for etcd in &mut cluster {
        let new = format!("--data-dir={}", etcd.home.join("new").display());
        let [name, _, url, members] = etcd.identity_flags();
        command::run(oracle::mechi(), ["import", text(&etcd.data_dir()), &new, &name, &url, &members]).ok();
        (etcd.program, etcd.flags) = (Some(oracle::mechi()), vec![new]);
    }
    start_all(&cluster).expect("they serve");
    for member in &cluster {
        assert_eq!(member.client().await.value("k").await.as_deref(), Some("v"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_added_to_an_imported_cluster_and_gets_its_data() {
    let etcd = start_etcd(&[]).await;
    etcd.client().await.put("k", "v").await.expect("puts");
    etcd.must_kill();
    let first = restored(Kind::Mechi, &etcd.data_dir(), &[]);
    let mut second = Server::mechi(&["--initial-cluster-state=existing"]);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![second.peer_url()], is_learner: false };
    first.client().await.cluster.member_add(add).await.expect("adds");
    second.name = "m2".into();
    second.initial_cluster = Some(initial_cluster([&first, &second]));
    second.spawn().expect("it joins");
    assert_eq!(second.client().await.value("k").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_member_that_still_has_etcds_wal_dir_is_told_to_drop_the_flag() {
    let wal = tempfile::tempdir().expect("a folder");
    let flag = format!("--wal-dir={}", wal.path().join("etcd").display());
    let etcd = start_etcd(&[&flag]).await;
    etcd.client().await.put("k", "v").await.expect("puts");
    etcd.must_kill();
    let named = flag.replace("--wal-dir", "--etcd-wal-dir");
    let mut member = restored(Kind::Mechi, &etcd.data_dir(), &[&named]);
    member.stop().expect("it runs");
    member.flags.push(flag);
    member.refuses("start without --wal-dir");
}

#[test]
fn the_import_of_a_directory_in_which_etcd_never_served_says_that_it_holds_no_data() {
    let members = Server::group(2, |_| Server::newest(Kind::Etcd, &["--initial-cluster-state=existing"]));
    members[0].refuses("");
    Import::of(&members[0].data_dir(), &[]).assert_refused("holds no data");
}
