//! Members with `--auto-join` and unchanged flags found, join and rejoin their cluster; `member shrink` removes them.

use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server};
use std::path::Path;
use std::process::Command;

const WAITS: &str = "a cluster with a quorum to add this member";

fn described(home: &Path, count: usize) -> Vec<Server> {
    let describe = |n| {
        let folder = home.join(format!("m{n}"));
        std::fs::create_dir(&folder).expect("a folder");
        let mut member = Server::at(Kind::Mechi, &folder, &["--auto-join"]);
        member.name = format!("m{n}");
        member
    };
    let mut members: Vec<Server> = (0..count).map(describe).collect();
    let all = list(&members);
    members.iter_mut().for_each(|member| member.initial_cluster = Some(all.clone()));
    members
}

fn list(members: &[Server]) -> String {
    let pair = |member: &Server| format!("{}=http://127.0.0.1:{}", member.name, member.peer_port);
    members.iter().map(pair).collect::<Vec<_>>().join(",")
}

fn start(members: &[Server]) {
    members.iter().for_each(|member| member.spawn_only().expect("it starts"));
    members.iter().for_each(|member| member.wait_ready().expect("it serves"));
}

fn lose_data(member: &Server) {
    member.kill().expect("it is killed");
    std::fs::remove_dir_all(member.data_dir()).expect("its data is deleted");
}

/// The output of `mechictl`, or its errors.
fn ctl(at: &Server, line: &str) -> Result<String, String> {
    let line = format!("--command-timeout=30s --endpoints={} {line}", at.endpoint());
    let ran = Command::new(oracle::mechictl()).args(line.split(' ')).output().expect("it runs");
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if ran.status.success() { Ok(text(&ran.stdout)) } else { Err(text(&ran.stderr)) }
}

/// The id of each member, by name.
fn ids(at: &Server) -> Vec<(String, String)> {
    let id = |line: &str| {
        let fields: Vec<&str> = line.split(", ").collect();
        (fields[2].to_owned(), fields[0].to_owned())
    };
    let mut ids: Vec<_> = ctl(at, "member list").expect("a list").lines().map(id).collect();
    ids.sort();
    ids
}

#[test]
fn members_that_are_new_removed_or_without_their_data_join_with_new_ids() {
    let home = tempfile::tempdir().expect("a folder");
    let mut members = described(home.path(), 3);
    members[0].initial_cluster = None;
    start(&members[..1]);
    ctl(&members[0], "put kept 1").expect("a put");
    start(&members[1..]);
    let grown = ids(&members[0]);
    assert_eq!(grown.len(), 3);

    lose_data(&members[1]);
    start(&members[1..2]);
    let replaced = ids(&members[0]);
    assert_eq!((replaced.len(), replaced[1] == grown[1], &replaced[2]), (3, false, &grown[2]));

    // One member learns of its removal while it runs, the other at its next start.
    members[2].kill().expect("it is killed");
    let shrink = format!("member shrink --from={} --to={}", list(&members), list(&members[..1]));
    assert_eq!(ctl(&members[0], &shrink).expect("both are removed").lines().count(), 2);
    assert_eq!((ctl(&members[0], &shrink), ids(&members[0])), (Ok(String::new()), grown[..1].to_vec()));
    members[1].log_with("waits for SIGTERM");
    assert!(members[1].stop().expect("it stops").success());
    assert!(members[2].spawn().expect_err("it ends").to_string().contains("was removed from its cluster"));
    members[2].kill().expect("it is forgotten");
    start(&members[1..]);
    assert_eq!(ids(&members[0]).iter().filter(|id| !replaced.contains(id)).count(), 2);
    for member in &members {
        assert_eq!(ctl(member, "get kept --print-value-only").as_deref(), Ok("1"));
        assert!(!member.data_dir().join("discarded").exists());
    }
}

#[test]
fn a_majority_without_data_waits_while_the_last_member_is_down() {
    let home = tempfile::tempdir().expect("a folder");
    let members = described(home.path(), 3);
    start(&members);
    members[2].kill().expect("it is killed");
    members[..2].iter().for_each(lose_data);
    members[..2].iter().for_each(|member| member.spawn_only().expect("it starts"));
    for member in &members[..2] {
        assert!(member.log_with(WAITS).contains("connection refused"));
        assert!(!member.data_dir().join("member").exists());
    }
}

#[test]
fn members_with_different_lists_found_no_cluster() {
    let home = tempfile::tempdir().expect("a folder");
    let mut members = described(home.path(), 3);
    members[0].initial_cluster = Some(list(&members[..2]));
    members.iter().for_each(|member| member.spawn_only().expect("it starts"));
    for member in &members {
        assert!(member.log_with(WAITS).contains("it runs without data"));
        assert!(!member.data_dir().join("member").exists());
    }
}

#[test]
fn a_second_process_that_advertises_a_running_members_url_does_not_replace_it() {
    let home = tempfile::tempdir().expect("a folder");
    let members = described(home.path(), 3);
    start(&members);
    let before = ids(&members[0]);
    let mut twin = Server::at(Kind::Mechi, home.path(), &["--auto-join"]);
    twin.advertised_peer_url = Some(format!("http://127.0.0.1:{}", members[1].peer_port));
    twin.initial_cluster = Some(list(&members));
    twin.spawn_only().expect("it starts");
    assert!(twin.log_with(WAITS).contains(&format!("member {} runs at", before[1].1)));
    assert_eq!(ids(&members[0]), before);
}

#[test]
fn shrink_refuses_a_malformed_list_and_needs_no_server_if_no_member_leaves() {
    let home = tempfile::tempdir().expect("a folder");
    let stopped = described(home.path(), 2);
    let (one, two) = (list(&stopped[..1]), list(&stopped));
    assert_eq!(ctl(&stopped[0], &format!("member shrink --from={one} --to={two}")), Ok(String::new()));
    for to in ["", "m0"] {
        let refusal = ctl(&stopped[0], &format!("member shrink --from={two} --to={to}")).expect_err("malformed");
        assert!(refusal.contains("--to must name members as NAME=URL"), "{refusal}");
    }
}
