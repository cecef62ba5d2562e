//! Imports of etcd's data directories, and etcd on one of Mechi.

use super::rig::*;
use super::*;
use mechi_harness::oracle::etcd_3_7;

/// Starts a server that must end by itself; returns its log.
fn refused(server: &Server) -> String {
    server.spawn_only().expect("the program starts");
    let status = server.wait_exit(WAIT_MAX).unwrap_or_else(|error| panic!("{error}; log:\n{}", server.log()));
    assert!(!status.success(), "{}", server.log());
    server.log()
}

/// A member of Mechi that has stored a key and was stopped, with or without a `--wal-dir`.
async fn stopped_member(home: &Path, has_wal_dir: bool) -> Server {
    let flag = format!("--wal-dir={}", home.join("wal").display());
    let server = Server::at(Kind::Mechi, home, has_wal_dir.then_some(flag.as_str()).as_slice());
    server.spawn().expect("it starts");
    connect(&server).await.put("k", "mechi's").await.expect("puts");
    server.stop().expect("it runs");
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_starts_with_a_warning_after_a_failed_start_of_etcd_on_its_directory() {
    for program in [etcd_3_7("etcd"), oracle::etcd()] {
        let home = tempfile::tempdir().expect("a folder");
        let mut server = stopped_member(home.path(), false).await;
        server.program = Some(program);
        refused(&server);
        assert!(server.data_dir().join("member/snap/db").exists());
        Import::of(&server.data_dir(), &[]).assert_refused("start a member with --data-dir");
        server.program = None;
        server.spawn().expect("it starts");
        assert_eq!(value(&mut connect(&server).await, "k").await.as_deref(), Some("mechi's"));
        assert!(server.log_with("etcd was started on this member's data directory").contains("member/snap/db"));
    }
}

/// If the member's WAL is elsewhere, etcd takes the directory for a new one, and serves an empty store.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_starts_after_etcd_served_on_its_directory_unless_that_took_writes() {
    let home = tempfile::tempdir().expect("a folder");
    let server = stopped_member(home.path(), true).await;
    let mut etcd = Server::at(Kind::Etcd, home.path(), &[]);
    etcd.program = Some(etcd_3_7("etcd"));
    etcd.spawn().expect("etcd starts");
    assert!(refused(&server).contains("an etcd runs on it"), "{}", server.log());
    etcd.kill().expect("it runs");
    server.spawn().expect("it starts");
    server.log_with("left files without data");
    server.stop().expect("it runs");

    let remove = || {
        fs::remove_dir_all(server.data_dir().join("member/wal")).expect("removed");
        // The member may have deleted it with its old snapshots.
        fs::remove_file(server.data_dir().join("member/snap/db")).ok();
    };
    remove();
    etcd.spawn().expect("etcd starts");
    connect(&etcd).await.put("k", "etcd's").await.expect("puts");
    etcd.kill().expect("it runs");
    assert!(refused(&server).contains("it took writes that this member does not have"), "{}", server.log());
    remove();
    server.spawn().expect("it starts");
    assert_eq!(value(&mut connect(&server).await, "k").await.as_deref(), Some("mechi's"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_imports_of_three_stopped_etcds_form_one_cluster() {
    let mut cluster = Etcd::three().await;
    for etcd in &cluster {
        etcd.server.stop().expect("it runs");
    }
    let members = format!("--initial-cluster={}", initial_cluster(&cluster));
    for etcd in &mut cluster {
        let new = format!("--data-dir={}", etcd.server.home.join("new").display());
        let (name, url) =
            (format!("--name={}", etcd.server.name), format!("--initial-advertise-peer-urls={}", etcd.peer_url()));
        ran(&oracle::mechi(), &["import", text(&etcd.dir()), &new, &name, &url, &members]);
        (etcd.server.program, etcd.server.flags) = (Some(oracle::mechi()), vec![new]);
        etcd.server.spawn_only().expect("it starts");
    }
    for member in &cluster {
        member.server.wait_ready().expect("it serves");
        assert_eq!(value(&mut member.client().await, "k").await.as_deref(), Some("v"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_added_to_an_imported_cluster_and_gets_its_data() {
    let etcd = Etcd::start(&[]).await;
    etcd.client().await.put("k", "v").await.expect("puts");
    etcd.kill();
    let (_home, first) = restored(Kind::Mechi, &etcd.dir(), &[]);
    let home = tempfile::tempdir().expect("a folder");
    let mut second = Server::at(Kind::Mechi, home.path(), &["--initial-cluster-state=existing"]);
    let url = |server: &Server| format!("http://127.0.0.1:{}", server.peer_port);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![url(&second)], is_learner: false };
    connect(&first).await.cluster.member_add(add).await.expect("adds");
    (second.name, second.initial_cluster) = ("m2".into(), Some(format!("m1={},m2={}", url(&first), url(&second))));
    second.spawn().expect("it joins");
    assert_eq!(value(&mut connect(&second).await, "k").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_member_that_still_has_etcds_wal_dir_is_told_to_drop_the_flag() {
    let wal = tempfile::tempdir().expect("a folder");
    let flag = format!("--wal-dir={}", wal.path().join("etcd").display());
    let etcd = Etcd::start(&[&flag]).await;
    etcd.client().await.put("k", "v").await.expect("puts");
    etcd.kill();
    let named = flag.replace("--wal-dir", "--etcd-wal-dir");
    let (_home, mut member) = restored(Kind::Mechi, &etcd.dir(), &[&named]);
    member.stop().expect("it runs");
    member.flags.push(flag);
    assert!(refused(&member).contains("start without --wal-dir"), "{}", member.log());
}

#[test]
fn the_import_of_a_directory_in_which_etcd_never_served_says_that_it_holds_no_data() {
    let mut etcd = Etcd::new(&["--initial-cluster-state=existing"]);
    let absent = Etcd::new(&[]);
    etcd.server.initial_cluster = Some(format!("m1={},m2={}", etcd.peer_url(), absent.peer_url()));
    refused(&etcd.server);
    Import::of(&etcd.dir(), &[]).assert_refused("holds no data");
}
