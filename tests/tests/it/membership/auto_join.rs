//! Members with `--auto-join` and unchanged flags found, join and rejoin their cluster; `member shrink` removes them.

use mechi_harness::process::{Server, initial_cluster, start_all};

const WAITS: &str = "a cluster with a quorum to add this member";

fn described(count: usize) -> Vec<Server> {
    Server::group(count, |_| Server::mechi(&["--auto-join"]))
}

fn lose_data(member: &Server) {
    member.must_kill();
    std::fs::remove_dir_all(member.data_dir()).expect("its data is deleted");
}

/// The id of each member, by name.
fn ids(at: &Server) -> Vec<(String, String)> {
    let id = |line: &str| {
        let fields: Vec<&str> = line.split(", ").collect();
        (fields[2].to_owned(), fields[0].to_owned())
    };
    let mut ids: Vec<_> = at.mechictl("member list").ok().lines().map(id).collect();
    ids.sort();
    ids
}

#[test]
fn members_that_are_new_removed_or_without_their_data_join_with_new_ids() {
    let mut members = described(3);
    members[0].initial_cluster = None;
    start_all(&members[..1]).expect("they serve");
    members[0].mechictl("put kept 1").ok();
    start_all(&members[1..]).expect("they serve");
    let grown = ids(&members[0]);
    assert_eq!(grown.len(), 3);

    lose_data(&members[1]);
    start_all(&members[1..2]).expect("they serve");
    let replaced = ids(&members[0]);
    assert_eq!((replaced.len(), replaced[1] == grown[1], &replaced[2]), (3, false, &grown[2]));

    // One member learns of its removal while it runs, the other at its next start.
    members[2].must_kill();
    let shrink = format!("member shrink --from={} --to={}", initial_cluster(&members), initial_cluster(&members[..1]));
    assert_eq!(members[0].mechictl(&shrink).ok().lines().count(), 2);
    assert_eq!((members[0].mechictl(&shrink).ok(), ids(&members[0])), (String::new(), grown[..1].to_vec()));
    members[1].log_with("waits for SIGTERM");
    members[1].must_stop();
    members[2].spawn_only().expect("it starts");
    members[2].ends_with("was removed from its cluster");
    start_all(&members[1..]).expect("they serve");
    assert_eq!(ids(&members[0]).iter().filter(|id| !replaced.contains(id)).count(), 2);
    for member in &members {
        assert_eq!(member.mechictl("get kept --print-value-only").ok(), "1\n");
        assert!(!member.data_dir().join("discarded").exists());
    }
}

#[test]
fn a_majority_without_data_waits_while_the_last_member_is_down() {
    let members = described(3);
    start_all(&members).expect("they serve");
    members[2].must_kill();
    members[..2].iter().for_each(lose_data);
    members[..2].iter().for_each(|member| member.spawn_only().expect("it starts"));
    for member in &members[..2] {
        assert!(member.log_with(WAITS).contains("Connection refused"));
        assert!(!member.data_dir().join("member").exists());
    }
}

#[test]
fn members_with_different_lists_found_no_cluster() {
    let mut members = described(3);
    members[0].initial_cluster = Some(initial_cluster(&members[..2]));
    members.iter().for_each(|member| member.spawn_only().expect("it starts"));
    for member in &members {
        assert!(member.log_with(WAITS).contains("it runs without data"));
        assert!(!member.data_dir().join("member").exists());
    }
}

#[test]
fn a_second_process_that_advertises_a_running_members_url_does_not_replace_it() {
    let members = described(3);
    start_all(&members).expect("they serve");
    let before = ids(&members[0]);
    let mut twin = Server::mechi(&["--auto-join"]);
    twin.name.clone_from(&members[1].name);
    twin.advertised_peer_url = Some(members[1].peer_url());
    twin.initial_cluster = Some(initial_cluster(&members));
    twin.spawn_only().expect("it starts");
    assert!(twin.log_with(WAITS).contains(&format!("member {} runs at", before[1].1)));
    assert_eq!(ids(&members[0]), before);
}

#[test]
fn shrink_refuses_a_malformed_list_and_needs_no_server_if_no_member_leaves() {
    let stopped = described(2);
    let (one, two) = (initial_cluster(&stopped[..1]), initial_cluster(&stopped));
    assert_eq!(stopped[0].mechictl(&format!("member shrink --from={one} --to={two}")).ok(), "");
    for to in ["", "m0"] {
        stopped[0]
            .mechictl(&format!("member shrink --from={two} --to={to}"))
            .fails_with("--to must name members as NAME=URL");
    }
}

#[test]
fn shrink_removes_no_member_if_no_voter_would_stay() {
    let members = described(2);
    start_all(&members).expect("they serve");
    let before = ids(&members[0]);

    let stranger = Server::mechi(&[]);
    let shrink = format!("member shrink --from={} --to=other={}", initial_cluster(&members), stranger.peer_url());
    members[0].mechictl(&shrink).fails_with("no voting member would stay");
    assert_eq!(ids(&members[0]), before);
}

#[test]
fn a_refused_shrink_names_the_members_that_are_still_to_be_removed() {
    let members = described(3);
    start_all(&members).expect("they serve");
    members[1].must_stop();

    let shrink = format!("member shrink --from={} --to={}", initial_cluster(&members), initial_cluster(&members[..2]));
    members[0].mechictl(&shrink).fails_with(&format!("Still to be removed: {} (", members[2].name));
}
