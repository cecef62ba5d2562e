//! Accidents that cost clusters of etcd their quorum, each with its result in Mechi.

use super::*;
use mechi_harness::port::Port;

/// Runs `mechictl` against these members; returns whether it succeeded, and all that it printed.
fn mechictl(cluster: &Changing, arguments: &[&str]) -> (bool, String) {
    let endpoints = cluster.endpoints.lock().expect("no panic").join(",");
    let ran = Command::new(oracle::mechictl()).arg(format!("--endpoints={endpoints}")).args(arguments).output();
    let ran = ran.expect("mechictl runs");
    (ran.status.success(), String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_never_started_does_not_count_and_can_be_removed() {
    let home = tempfile::tempdir().expect("a folder");
    let mut cluster = Changing::start(home.path());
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
    let home = tempfile::tempdir().expect("a folder");
    let mut cluster = Changing::of_three(home.path()).await;
    cluster.members.pop().expect("three members").kill().expect("it runs");
    let added = [cluster.add(false).await, cluster.add(false).await];
    cluster.client().await.put("a", "1").await.expect("two of five listed members are still a quorum");
    added.iter().for_each(|(_, server)| server.spawn_only().expect("it starts"));
    for (id, server) in added {
        block_in_place(|| server.wait_ready()).expect("it serves");
        cluster.take_in(server);
        cluster.wait_for_vote(id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_new_address_is_found_although_the_quorum_needs_it() {
    let home = tempfile::tempdir().expect("a folder");
    let mut cluster = Changing::start(home.path());
    let id = cluster.grow().await;
    let moved = &mut cluster.members[1];
    moved.kill().expect("it runs");
    let _old = std::mem::replace(&mut moved.peer_port, Port::keep());
    block_in_place(|| moved.spawn()).expect("it serves");
    let url = format!("http://127.0.0.1:{}", moved.peer_port);
    assert!(cluster.list().await.iter().any(|member| member.id == id && member.peer_ur_ls == [url.clone()]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_would_end_the_quorum_is_refused_and_a_removed_member_cannot_return() {
    let home = tempfile::tempdir().expect("a folder");
    let mut cluster = Changing::start(home.path());
    let (running, dead) = (cluster.grow().await, cluster.grow().await);
    let server = cluster.members.pop().expect("three members");
    server.kill().expect("it runs");
    cluster.client().await.put("a", "1").await.expect("the others have noticed, and elected a leader");
    let (is_done, said) = mechictl(&cluster, &["member", "remove", &format!("{running:x}")]);
    assert!(!is_done && said.contains("unhealthy cluster"), "{said}");
    let (is_done, said) = mechictl(&cluster, &["member", "remove", &format!("{dead:x}")]);
    assert!(is_done, "{said}");
    server.spawn_only().expect("the program starts");
    block_in_place(|| server.wait_exit(CHANGE_MAX)).expect("it stops");
    assert!(server.log().contains("was removed from its cluster"), "{}", server.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_disk_or_got_an_old_one_is_refused_until_it_is_replaced() {
    let home = tempfile::tempdir().expect("a folder");
    let mut cluster = Changing::of_three(home.path()).await;
    let broken = cluster.members.pop().expect("three members");
    cluster.endpoints.lock().expect("no panic").pop();
    let (data, old) = (broken.data_dir(), broken.home.join("backup"));
    let refused = |server: &Server, because: &str| {
        server.spawn_only().expect("the program starts");
        let ended = server.wait_exit(CHANGE_MAX).unwrap_or_else(|why| panic!("{why}:\n{}", server.log()));
        let log = server.log();
        assert!(!ended.success() && log.contains(because) && log.contains("mechictl member replace"), "{log}");
    };

    // An older copy of the directory comes back.
    block_in_place(|| broken.stop()).expect("it runs");
    assert!(Command::new("cp").arg("-a").args([&data, &old]).status().expect("copies").success());
    block_in_place(|| broken.spawn()).expect("it starts again");
    block_in_place(|| broken.stop()).expect("it runs");
    std::fs::remove_dir_all(&data).expect("ours");
    std::fs::rename(&old, &data).expect("ours");
    block_in_place(|| refused(&broken, "is older than what its cluster knows"));

    // The disk is empty.
    std::fs::remove_dir_all(&data).expect("ours");
    block_in_place(|| refused(&broken, "its data directory"));

    let (is_done, said) = mechictl(&cluster, &["member", "replace", &broken.name]);
    assert!(is_done && said.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""), "{said}");
    block_in_place(|| broken.spawn()).expect("it starts as a new member");
    let id = cluster.list().await.iter().find(|member| member.name == broken.name).expect("it is listed").id;
    cluster.take_in(broken);
    cluster.wait_for_vote(id).await;
}

/// Runs `mechi recover` on a stopped member's directory; returns whether it succeeded, and all that it printed.
fn recover(server: &Server, more: &[&str]) -> (bool, String) {
    let directory = format!("--data-dir={}", server.data_dir().display());
    let ran = Command::new(oracle::mechi()).args(["recover", &directory]).args(more).output().expect("mechi runs");
    (ran.status.success(), String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_goes_on_alone_after_the_majority_is_lost() {
    let home = tempfile::tempdir().expect("a folder");
    let mut cluster = Changing::of_three(home.path()).await;
    let before = cluster.client().await.put("a", "1").await.expect("puts");
    let left = cluster.members.pop().expect("three members");
    block_in_place(|| left.stop()).expect("it runs");
    let (is_done, said) = recover(&left, &["--new-cluster"]);
    assert!(!is_done && said.contains("part of a majority"), "{said}");

    let mut lost = std::mem::take(&mut cluster.members);
    block_in_place(|| lost[0].kill()).expect("it runs");
    let (is_done, said) = recover(&left, &["--new-cluster"]);
    assert!(!is_done && said.contains("part of a majority"), "two of three would go on: {said}");
    block_in_place(|| lost.iter().for_each(|member| drop(member.kill())));
    let (is_done, said) = recover(&left, &[]);
    assert!(is_done && said.contains("nothing was changed"), "{said}");
    let (is_done, said) = recover(&left, &["--new-cluster"]);
    assert!(is_done && said.contains(&lost[0].endpoint()), "the endpoints of lost members are named: {said}");
    block_in_place(|| left.spawn()).expect("it starts alone");
    cluster.endpoints = Endpoints::default();
    cluster.take_in(left);
    let found = cluster.client().await.get("a").await.expect("reads");
    assert_eq!(&found.kvs[0].value[..], b"1");
    assert!(found.header.expect("a header").revision > before + 999_999_999);

    // A lost member comes back.
    let stranger = lost.pop().expect("two members were lost");
    stranger.spawn_only().expect("the program starts");
    block_in_place(|| stranger.wait_exit(CHANGE_MAX)).expect("it stops");
    assert!(stranger.log().contains("was removed from its cluster"), "{}", stranger.log());
    // A new member gets all data, also what is older than the new cluster.
    cluster.grow().await;
    let mut client = Client::connect(&cluster.members[1].endpoint()).await.expect("answers");
    assert_eq!(&client.get("a").await.expect("reads").kvs[0].value[..], b"1");
    client.put("a", "2").await.expect("both members vote");
    for member in &cluster.members {
        block_in_place(|| member.stop()).expect("it runs");
    }
    cluster.members.iter().for_each(|member| member.spawn_only().expect("the program starts"));
    block_in_place(|| cluster.members.iter().for_each(|member| member.wait_ready().expect("it serves")));
}
