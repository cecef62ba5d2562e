//! Accidents that cost clusters of etcd their quorum, each with its result in Mechi.

use super::*;
use mechi_harness::command::Ran;
use mechi_harness::port::Port;
use mechi_harness::process::start_all;

/// Runs `mechictl` at the first member.
fn mechictl(cluster: &Changing, line: &str) -> Ran {
    cluster.members[0].mechictl(line)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_never_started_does_not_count_and_can_be_removed() {
    let mut cluster = Changing::start(Server::mechi(&[]));
    let (wrong, _) = cluster.add(false).await;
    let (learner, _) = cluster.add(true).await;
    let full = cluster.client().await.cluster;
    let request = pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner: true };
    let refused = full.clone().member_add(request).await.expect_err("one learner is enough");
    assert_eq!(refused.message(), "etcdserver: too many learner members in cluster");
    let refused = full.clone().member_promote(pb::MemberPromoteRequest { id: learner }).await.expect_err("not ready");
    assert_eq!(refused.message(), "etcdserver: can only promote a learner member which is in sync with leader");
    let mut client = cluster.client().await;
    client.put("a", "1").await.expect("one member decides alone");
    for id in [wrong, learner] {
        client.cluster.member_remove(pb::MemberRemoveRequest { id }).await.expect("removes");
    }
    let own = cluster.list().await[0].id;
    let last = client.cluster.member_remove(pb::MemberRemoveRequest { id: own }).await.expect_err("the last one");
    assert_eq!(last.message(), "etcdserver: re-configuration failed due to not enough started members");
    assert_eq!(cluster.list().await.len(), 1);
    client.put("a", "2").await.expect("puts");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_are_added_at_once_while_another_is_down() {
    let mut cluster = Changing::of_three().await;
    let down = cluster.members.pop().expect("three members");
    down.must_kill();
    until("the others have elected a leader", async || cluster.client().await.get("a").await).await;
    let added = [cluster.add(false).await, cluster.add(false).await];
    cluster.client().await.put("a", "1").await.expect("two of five listed members are still a quorum");
    added.iter().for_each(|(_, server)| server.spawn_only().expect("it starts"));
    for (id, server) in added {
        server.wait_ready().expect("it serves");
        cluster.take_in(server);
        cluster.wait_for_vote(id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_new_address_is_found_although_the_quorum_needs_it() {
    let mut cluster = Changing::start(Server::mechi(&[]));
    let id = cluster.grow().await;
    let moved = &mut cluster.members[1];
    moved.must_kill();
    let _old = std::mem::replace(&mut moved.peer_port, Port::keep());
    moved.spawn().expect("it serves");
    let url = moved.peer_url();
    assert!(cluster.list().await.iter().any(|member| member.id == id && member.peer_ur_ls == [url.clone()]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_would_end_the_quorum_is_refused_and_a_removed_member_cannot_return() {
    let mut cluster = Changing::start(Server::mechi(&[]));
    let (running, dead) = (cluster.grow().await, cluster.grow().await);
    let server = cluster.members.pop().expect("three members");
    server.must_kill();
    until("the others have noticed, and elected a leader", async || cluster.client().await.put("a", "1").await).await;
    mechictl(&cluster, &format!("member remove {running:x}")).fails_with("unhealthy cluster");
    mechictl(&cluster, &format!("member remove {dead:x}")).ok();
    server.spawn_only().expect("the program starts");
    server.ends_with("was removed from its cluster");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_disk_or_got_an_old_one_is_refused_until_it_is_replaced() {
    let mut cluster = Changing::of_three().await;
    let broken = cluster.members.pop().expect("three members");
    let (data, old) = (broken.data_dir(), broken.home.join("backup"));
    let refused = |because: &str| assert!(broken.refuses(because).contains("mechictl member replace"));

    // An older copy of the directory comes back.
    broken.stop().expect("it runs");
    files::copy(&data, &old);
    broken.spawn().expect("it starts again");
    broken.stop().expect("it runs");
    files::copy(&old, &data);
    refused("is older than what its cluster knows");

    // The disk is empty.
    std::fs::remove_dir_all(&data).expect("ours");
    refused("its data directory");

    let said = mechictl(&cluster, &format!("member replace {}", broken.name)).ok();
    assert!(said.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""), "{said}");
    broken.spawn().expect("it starts as a new member");
    let id = cluster.list().await.iter().find(|member| member.name == broken.name).expect("it is listed").id;
    cluster.take_in(broken);
    cluster.wait_for_vote(id).await;
}

/// Runs `mechi recover` on a stopped member's directory.
fn recover(server: &Server, flags: &str) -> Ran {
    command::mechi(&format!("recover --data-dir={} {flags}", server.data_dir().display()))
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_goes_on_alone_after_the_majority_is_lost() {
    let mut cluster = Changing::of_three().await;
    let before = cluster.client().await.put("a", "1").await.expect("puts");
    let left = cluster.members.pop().expect("three members");
    left.stop().expect("it runs");
    recover(&left, "--new-cluster").fails_with("part of a majority");

    let mut lost = std::mem::take(&mut cluster.members);
    lost[0].must_kill();
    // Two of three would go on.
    recover(&left, "--new-cluster").fails_with("part of a majority");
    lost[1].must_kill();
    let Ran { is_done, said, .. } = recover(&left, "");
    assert!(is_done && said.contains("nothing was changed"), "{said}");
    let Ran { is_done, said, .. } =
        recover(&left, &format!("--new-cluster --assume-lost={},{}", lost[0].name, lost[1].name));
    assert!(is_done && said.contains(&lost[0].endpoint()), "the endpoints of lost members are named: {said}");
    left.spawn().expect("it starts alone");
    cluster.take_in(left);
    let found = cluster.client().await.get("a").await.expect("reads");
    assert_eq!(&found.kvs[0].value[..], b"1");
    assert!(found.header.expect("a header").revision > before + 999_999_999);

    // A lost member comes back.
    let stranger = lost.pop().expect("two members were lost");
    stranger.spawn_only().expect("the program starts");
    stranger.ends_with("was removed from its cluster");
    // A new member gets all data, also what is older than the new cluster.
    cluster.grow().await;
    let mut client = cluster.members[1].client().await;
    assert_eq!(&client.get("a").await.expect("reads").kvs[0].value[..], b"1");
    client.put("a", "2").await.expect("both members vote");
    for member in &cluster.members {
        member.stop().expect("it runs");
    }
    start_all(&cluster.members).expect("they serve");
}
