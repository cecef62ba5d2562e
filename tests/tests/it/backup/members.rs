//! Imports from a cluster of several members: no part of it becomes a cluster of its own, and no write is guessed.

use super::rig::*;
use super::*;
use mechi_harness::process::{initial_cluster, start_all};

/// Imports the directory of `etcd` for its place in the whole cluster.
fn import(etcd: &Server, flags: &[&str]) -> Import {
    let [name, _, url, members] = etcd.identity_flags();
    Import::of(&etcd.data_dir(), &[&[name.as_str(), &url, &members], flags].concat())
}

async fn status(etcd: &Server) -> pb::StatusResponse {
    etcd.client().await.status().await.expect("a status")
}

fn fingerprint(import: &Import) -> String {
    import.assert_done("fingerprint of the data");
    import.ran.said.lines().find(|line| line.starts_with("fingerprint")).expect("a line").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_members_is_not_imported_alone_without_the_flag() {
    let cluster = three_etcds().await;
    let (old, snapshot) = (status(&cluster[0]).await.header.expect("a header"), save(&cluster[0]));
    cluster[0].stop().expect("it runs");
    let refused = Import::of(&cluster[0].data_dir(), &[]);
    refused.assert_refused("has 3 members, --initial-cluster has 1").assert_refused("--fewer-members");
    refused.assert_refused(&format!("m2={}", cluster[1].peer_url()));
    Import::of(&cluster[0].data_dir(), &["--without-log"]).assert_refused("--fewer-members");
    let copy = cluster[0].home.join("copy.db");
    fs::copy(cluster[0].data_dir().join("member/snap/db"), &copy).expect("copied");
    Import::of(&copy, &["--skip-hash-check"]).assert_refused("--fewer-members");

    let predecessor =
        Import::of(&cluster[0].data_dir(), &["--fewer-members"]).assert_done("must stay stopped").predecessor();
    let mut members: Vec<_> =
        predecessor.members.iter().map(|it| format!("{}={}", it.name, it.peer_ur_ls[0])).collect();
    members.sort();
    assert_eq!((predecessor.cluster_id, members.join(",")), (old.cluster_id, initial_cluster(&cluster)));
    Import::of(&snapshot, &[]).assert_done("must stay stopped").assert_done("lost: all that the old cluster wrote");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_added_and_removed_only_in_the_wal_count() {
    let etcd = start_etcd(&[]).await;
    let (old, mut client, absent) = (database(&etcd), etcd.client().await, Server::mechi(&[]));
    let add = pb::MemberAddRequest { peer_ur_ls: vec![absent.peer_url()], is_learner: true };
    let learner = client.cluster.member_add(add).await.expect("adds").into_inner().member.expect("a member");
    kill_with(&etcd, &old);
    Import::of(&etcd.data_dir(), &[]).assert_refused("has 2 members");
    Import::of(&etcd.data_dir(), &["--without-log"]).assert_refused("has 2 members");
    restart(&etcd).await;
    let old = database(&etcd);
    etcd.client().await.cluster.member_remove(pb::MemberRemoveRequest { id: learner.id }).await.expect("removes");
    kill_with(&etcd, &old);
    assert_eq!(Import::of(&etcd.data_dir(), &[]).predecessor().members.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_a_removed_member_is_refused_without_the_flag() {
    let cluster = three_etcds().await;
    let removed = &cluster[leader_of(&cluster).await];
    let id = status(removed).await.leader;
    // A leader applies its own removal. etcd refuses that while its connections are young.
    let mut client = removed.client().await;
    until("the cluster is healthy", async || {
        let removal = client.cluster.member_remove(pb::MemberRemoveRequest { id }).await;
        !removal.is_err_and(|why| why.message().contains("unhealthy"))
    })
    .await;
    removed.wait_exit(SOON).expect("it stops by itself");
    Import::of(&removed.data_dir(), &["--fewer-members"]).assert_refused("--removed-member");
    Import::of(&removed.data_dir(), &["--fewer-members", "--removed-member"]).assert_done("imported 1 keys");
}

async fn leader_of(cluster: &[Server]) -> usize {
    let leads = |etcd: &Server| etcd.metric("etcd_server_is_leader") == 1.0;
    until("a member leads", async || cluster.iter().position(leads)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_equal_data_and_different_wals_import_one_cluster_and_one_that_lags_another() {
    let cluster = three_etcds().await;
    cluster[0].stop().expect("it runs");
    cluster[1].wait_ready().expect("two members serve");
    let mut client = cluster[1].client().await;
    client.kv.txn(guarded("k", 1, "its guard fails")).await.expect("runs");
    cluster[1].stop().expect("it runs");
    cluster[2].stop().expect("it runs");
    let imports = [0, 1, 2].map(|n| import(&cluster[n], &[]));
    for other in &imports[1..] {
        assert_eq!(other.state(), imports[0].state());
        assert_eq!(fingerprint(other), fingerprint(&imports[0]));
    }

    start_all(&cluster[1..]).expect("two members serve");
    cluster[1].client().await.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 1_000 }).await.expect("grants");
    cluster[1].stop().expect("it runs");
    let later = import(&cluster[1], &[]);
    assert_ne!(later.assert_done("that with the highest term and then index").cluster(), imports[0].cluster());
    assert_ne!(fingerprint(&later), fingerprint(&imports[0]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_above_the_commit_index_of_one_of_three_members_needs_a_decision() {
    let cluster = three_etcds().await;
    let place = leader_of(&cluster).await;
    let (leader, others) = (&cluster[place], [1, 2].map(|step| &cluster[(place + step) % 3]));
    let mut client = leader.client().await;
    others.into_iter().for_each(Server::must_kill);
    let put = tokio::spawn(async move { client.put("open", "never acknowledged").await });
    let is_logged =
        || fs::read(&segments(leader)[0]).expect("a segment")[..1 << 16].windows(5).any(|it| it == b"never");
    until("the leader logs the put", async || is_logged()).await;
    leader.must_kill();
    put.await.expect("no panic").expect_err("no quorum");
    import(leader, &[]).assert_refused("--uncommitted=apply");
    import(leader, &["--uncommitted=apply", "--without-log"]).assert_refused("cannot be used with");
    import(leader, &["--uncommitted=apply"]).assert_done("imported 2 keys");
    import(leader, &["--uncommitted=drop"]).assert_done("imported 1 keys").assert_done("lost: the last 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_caught_up_by_a_snapshot_is_imported_before_and_after_it_installed_that() {
    let mut cluster = three_etcds().await;
    for etcd in &mut cluster {
        etcd.stop().expect("it runs");
        etcd.flags.extend(["--snapshot-count=5".into(), "--snapshot-catchup-entries=1".into()]);
    }
    let path = cluster[0].data_dir().join("member/snap/db");
    let old = fs::read(&path).expect("a database");
    start_all(&cluster[1..]).expect("two members serve");
    let mut client = cluster[1].client().await;
    for count in 0..150 {
        client.put("count", count.to_string()).await.expect("puts");
    }
    cluster[0].spawn().expect("it catches up");
    cluster[0].log_with("applied snapshot");
    cluster[0].stop().expect("it runs");
    let installed = import(&cluster[0], &[]);
    installed.assert_done("imported 2 keys at revision 152");

    let received = path.with_file_name(format!("{:016x}.snap.db", 150));
    fs::rename(&path, &received).expect("moved");
    fs::write(&path, old).expect("written");
    assert_eq!(import(&cluster[0], &[]).state(), installed.state());
    fs::remove_file(received).expect("removed");
    import(&cluster[0], &[]).assert_refused("are missing");
}
