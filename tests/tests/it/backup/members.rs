//! Imports from a cluster of several members: no part of it becomes a cluster of its own, and no write is guessed.

use super::rig::*;
use super::*;

/// Imports the directory of `etcd` for its place in the whole cluster.
fn import(etcd: &Etcd, cluster: &[Etcd], flags: &[&str]) -> Import {
    let own = [
        format!("--name={}", etcd.server.name),
        format!("--initial-advertise-peer-urls={}", etcd.peer_url()),
        format!("--initial-cluster={}", initial_cluster(cluster)),
    ];
    Import::of(&etcd.dir(), &[&own.each_ref().map(String::as_str), flags].concat())
}

async fn status(etcd: &Etcd) -> pb::StatusResponse {
    etcd.client().await.maintenance.status(pb::StatusRequest {}).await.expect("a status").into_inner()
}

fn fingerprint(import: &Import) -> String {
    import.assert_done("fingerprint of the data");
    import.said.lines().find(|line| line.starts_with("fingerprint")).expect("a line").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_members_is_not_imported_alone_without_the_flag() {
    let cluster = Etcd::three().await;
    let (old, snapshot) = (status(&cluster[0]).await.header.expect("a header"), save(&cluster[0].server));
    cluster[0].server.stop().expect("it runs");
    let refused = Import::of(&cluster[0].dir(), &[]);
    refused.assert_refused("has 3 members, --initial-cluster has 1").assert_refused("--fewer-members");
    refused.assert_refused(&format!("m2={}", cluster[1].peer_url()));
    Import::of(&cluster[0].dir(), &["--without-log"]).assert_refused("--fewer-members");
    let copy = cluster[0].server.home.join("copy.db");
    fs::copy(cluster[0].dir().join("member/snap/db"), &copy).expect("copied");
    Import::of(&copy, &["--skip-hash-check"]).assert_refused("--fewer-members");

    let predecessor =
        Import::of(&cluster[0].dir(), &["--fewer-members"]).assert_done("must stay stopped").predecessor();
    let mut members: Vec<_> =
        predecessor.members.iter().map(|it| format!("{}={}", it.name, it.peer_ur_ls[0])).collect();
    members.sort();
    assert_eq!((predecessor.cluster_id, members.join(",")), (old.cluster_id, initial_cluster(&cluster)));
    Import::of(&snapshot, &[]).assert_done("must stay stopped").assert_done("lost: all that the old cluster wrote");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_added_and_removed_only_in_the_wal_count() {
    let etcd = Etcd::start(&[]).await;
    let (old, mut client, absent) = (etcd.database(), etcd.client().await, Etcd::new(&[]));
    let add = pb::MemberAddRequest { peer_ur_ls: vec![absent.peer_url()], is_learner: true };
    let learner = client.cluster.member_add(add).await.expect("adds").into_inner().member.expect("a member");
    etcd.kill_with(&old);
    Import::of(&etcd.dir(), &[]).assert_refused("has 2 members");
    Import::of(&etcd.dir(), &["--without-log"]).assert_refused("has 2 members");
    etcd.restart().await;
    let old = etcd.database();
    etcd.client().await.cluster.member_remove(pb::MemberRemoveRequest { id: learner.id }).await.expect("removes");
    etcd.kill_with(&old);
    assert_eq!(Import::of(&etcd.dir(), &[]).predecessor().members.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_a_removed_member_is_refused_without_the_flag() {
    let cluster = Etcd::three().await;
    let leader = status(&cluster[0]).await.leader;
    let removed = &cluster[leader_of(&cluster, leader).await];
    // A leader applies its own removal. etcd refuses that while its connections are young.
    let deadline = Instant::now() + WAIT_MAX;
    let mut client = removed.client().await;
    while client
        .cluster
        .member_remove(pb::MemberRemoveRequest { id: leader })
        .await
        .is_err_and(|why| why.message().contains("unhealthy"))
    {
        assert!(Instant::now() < deadline, "the cluster stays unhealthy");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    removed.server.wait_exit(WAIT_MAX).expect("it stops by itself");
    Import::of(&removed.dir(), &["--fewer-members"]).assert_refused("--removed-member");
    Import::of(&removed.dir(), &["--fewer-members", "--removed-member"]).assert_done("imported 1 keys");
}

async fn leader_of(cluster: &[Etcd], leader: u64) -> usize {
    for (place, etcd) in cluster.iter().enumerate() {
        if status(etcd).await.header.is_some_and(|header| header.member_id == leader) {
            return place;
        }
    }
    panic!("no member leads");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_equal_data_and_different_wals_import_one_cluster_and_one_that_lags_another() {
    let cluster = Etcd::three().await;
    cluster[0].server.stop().expect("it runs");
    cluster[1].server.wait_ready().expect("two members serve");
    let mut client = cluster[1].client().await;
    client.kv.txn(guarded("k", 1, "its guard fails")).await.expect("runs");
    cluster[1].server.stop().expect("it runs");
    cluster[2].server.stop().expect("it runs");
    let imports = cluster.each_ref().map(|etcd| import(etcd, &cluster, &[]));
    for other in &imports[1..] {
        assert_eq!(other.state(), imports[0].state());
        assert_eq!(fingerprint(other), fingerprint(&imports[0]));
    }

    cluster[1..].iter().for_each(|etcd| etcd.server.spawn_only().expect("it starts"));
    cluster[1].server.wait_ready().expect("two members serve");
    cluster[1].client().await.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 1_000 }).await.expect("grants");
    cluster[1].server.stop().expect("it runs");
    let later = import(&cluster[1], &cluster, &[]);
    assert_ne!(later.assert_done("that with the highest term and then index").cluster(), imports[0].cluster());
    assert_ne!(fingerprint(&later), fingerprint(&imports[0]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_above_the_commit_index_of_one_of_three_members_needs_a_decision() {
    let cluster = Etcd::three().await;
    let place = leader_of(&cluster, status(&cluster[0]).await.leader).await;
    let (leader, others) = (&cluster[place], [1, 2].map(|step| &cluster[(place + step) % 3]));
    let mut client = leader.client().await;
    others.iter().for_each(|etcd| etcd.kill());
    let put = tokio::spawn(async move { client.put("open", "never acknowledged").await });
    let deadline = Instant::now() + WAIT_MAX;
    let is_logged =
        || fs::read(&leader.segments()[0]).expect("a segment")[..1 << 16].windows(5).any(|it| it == b"never");
    while !is_logged() {
        assert!(Instant::now() < deadline, "the leader did not log the put");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    leader.kill();
    put.await.expect("no panic").expect_err("no quorum");
    import(leader, &cluster, &[]).assert_refused("--uncommitted=apply");
    import(leader, &cluster, &["--uncommitted=apply"]).assert_done("imported 2 keys");
    import(leader, &cluster, &["--uncommitted=drop"]).assert_done("imported 1 keys").assert_done("lost: the last 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_caught_up_by_a_snapshot_is_imported_before_and_after_it_installed_that() {
    let mut cluster = Etcd::three().await;
    for etcd in &mut cluster {
        etcd.server.stop().expect("it runs");
        etcd.server.flags.extend(["--snapshot-count=5".into(), "--snapshot-catchup-entries=1".into()]);
    }
    let path = cluster[0].dir().join("member/snap/db");
    let old = fs::read(&path).expect("a database");
    cluster[1..].iter().for_each(|etcd| etcd.server.spawn_only().expect("it starts"));
    cluster[1].server.wait_ready().expect("two members serve");
    let mut client = cluster[1].client().await;
    for count in 0..150 {
        client.put("count", count.to_string()).await.expect("puts");
    }
    cluster[0].server.spawn().expect("it catches up");
    cluster[0].server.log_with("applied snapshot");
    cluster[0].server.stop().expect("it runs");
    let installed = import(&cluster[0], &cluster, &[]);
    installed.assert_done("imported 2 keys at revision 152");

    let received = path.with_file_name(format!("{:016x}.snap.db", 150));
    fs::rename(&path, &received).expect("moved");
    fs::write(&path, old).expect("written");
    assert_eq!(import(&cluster[0], &cluster, &[]).state(), installed.state());
    fs::remove_file(received).expect("removed");
    import(&cluster[0], &cluster, &[]).assert_refused("are missing");
}
