//! Starts with wrong flags, new addresses, and empty, copied or outdated data directories.

use super::careless::*;
use mechi_harness::oracle;
use mechi_tests::careless::site::{EXISTING, Site};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

#[test]
fn members_that_all_get_new_addresses_find_each_other_by_the_initial_cluster() {
    let mut site = site(3);
    let cluster = put(&site, 0, "a");
    for n in 0..3 {
        site.stop(n).expect("it stops");
        site.move_address(n);
    }
    (0..3).for_each(|n| site.machines[n].cluster = site.initial_cluster(&[0, 1, 2]));
    start(&mut site, &[0, 1, 2]);
    assert_eq!([0, 1, 2].map(|n| put(&site, n, "b")), [cluster; 3]);
    let list = site.mechictl(0, &["member", "list"]).said;
    assert!((0..3).all(|n| list.contains(&site.peer_url(n))), "{list}");
}

#[test]
fn a_new_member_asks_all_members_when_the_first_one_lags() {
    let mut site = site(3);
    let (_, stale) = site.peer_get(0, "/mechi/cluster").expect("it responds");
    kill(&site, &[0]);
    put(&site, 1, "a");
    site.add(1, 3).ok();
    // It stands for a member that was cut off before the addition.
    let lagging =
        TcpListener::bind(("127.0.0.1", site.machines[0].server.peer_port.number())).expect("the port is ours");
    std::thread::spawn(move || {
        for mut stream in lagging.incoming().flatten().take(10_000) {
            let head = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            if head.collect::<String>().starts_with("GET /mechi/cluster") {
                let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{stale}");
            }
        }
    });
    start(&mut site, &[3]);
    assert!(has(&site, 3, "a"));
}

#[test]
fn a_wiped_member_that_starts_before_its_peers_is_refused_when_they_return() {
    let mut site = site(3);
    put(&site, 1, "a");
    kill(&site, &[0, 1, 2]);
    site.wipe(0).expect("ours");
    start(&mut site, &[0]);
    site.machines[0].server.log_with("clients are not served yet");
    start(&mut site, &[1]);
    ends_with(&site, 0, "has already been bootstrapped");
}

#[test]
fn a_survivor_does_not_take_part_in_a_cluster_that_wiped_members_have_founded_again() {
    for is_frozen in [false, true] {
        let mut site = site(3);
        put(&site, 0, "old");
        freeze(&site, &[0]);
        kill(&site, if is_frozen { &[1, 2] } else { &[0, 1, 2] });
        [1, 2].iter().for_each(|n| site.wipe(*n).expect("ours"));
        [1, 2].iter().for_each(|n| site.machines[*n].flags.push("--assume-lost=m0".into()));
        start(&mut site, &[1, 2]);
        put(&site, 1, "new");
        if is_frozen {
            thaw(&site, &[0]);
            site.machines[0].server.log_with("founded separately");
            kill(&site, &[0]);
        }
        is_refused(&mut site, 0, "was founded again");
        kill(&site, &[1, 2]);
        site.mechi(&["recover", "--new-cluster", LOST], &site.unit_flags(0)).ok();
        start(&mut site, &[0]);
        assert!(has(&site, 0, "old"));
    }
}

#[test]
fn a_founder_that_never_starts_can_be_removed() {
    let mut site = Site::new(3, false, &oracle::mechi()).expect("machines");
    (0..2).for_each(|n| site.machines[n].cluster = site.initial_cluster(&[0, 1, 2]));
    (0..2).for_each(|n| site.machines[n].flags.push("--assume-lost=m2".into()));
    start(&mut site, &[0, 1]);
    let id = format!("{:x}", site.members(0).expect("it serves")[2].1);
    site.machines[0].server.log_with("all members support this feature level");
    site.mechictl(0, &["member", "remove", &id]).ok();
}

#[test]
fn the_wiped_founder_of_a_grown_cluster_does_not_found_it_again() {
    let mut site = site(1);
    [1, 2].iter().for_each(|n| site.grow(0, *n).expect("it joins"));
    kill(&site, &[0]);
    site.wipe(0).expect("ours");
    put(&site, 1, "a");
    is_refused(&mut site, 0, "expects a member at this address");
    let replaced = site.mechictl(1, &["member", "replace", "m0"]);
    site.take_printed_flags(0, &replaced.said);
    start(&mut site, &[0]);
    assert!(has(&site, 0, "a"));
}

#[test]
fn added_members_without_the_state_flag_do_not_found_a_second_cluster() {
    let mut site = site(1);
    for n in [1, 2] {
        site.add(0, n).ok();
        (site.machines[n].cluster, site.machines[n].flags) = (site.initial_cluster(&[0, 1, 2]), Vec::new());
    }
    start(&mut site, &[1, 2]);
    for n in [1, 2] {
        ends_with(&site, n, EXISTING);
        site.machines[n].flags.push(EXISTING.into());
        start(&mut site, &[n]);
        assert_eq!(put(&site, n, "a"), put(&site, 0, "a"));
    }
}

#[test]
fn wiped_members_with_their_first_flags_do_not_found_a_recovered_cluster_again() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    site.mechi(&["recover", "--new-cluster", LOST], &site.unit_flags(0)).ok();
    start(&mut site, &[0]);
    put(&site, 0, "a");
    [1, 2].iter().for_each(|n| site.wipe(*n).expect("ours"));
    start(&mut site, &[1, 2]);
    [1, 2].iter().for_each(|n| ends_with(&site, *n, "mechictl member add"));
}

#[test]
fn a_copy_of_a_directory_does_not_start_while_its_original_runs() {
    let mut site = site(1);
    site.stop(0).expect("it stops");
    site.copy(&site.data_dir(0), &site.data_dir(1)).expect("copies");
    start(&mut site, &[0]);
    put(&site, 0, "a");
    site.machines[1].cluster = site.initial_cluster(&[1]);
    is_refused(&mut site, 1, "already runs at");
}

#[test]
fn an_outdated_directory_that_starts_before_its_peers_does_not_help_to_lose_a_write() {
    let mut site = site(3);
    let old = site.path("old");
    site.stop(0).expect("it stops");
    site.copy(&site.data_dir(0), &old).expect("copies");
    start(&mut site, &[0]);
    put(&site, 0, "a");
    put(&site, 2, "a");
    site.stop(2).expect("it stops");
    put(&site, 0, "only on two members");
    kill(&site, &[0, 1]);
    site.copy(&old, &site.data_dir(0)).expect("copies");
    start(&mut site, &[0]);
    site.machines[0].server.log_with("clients are not served yet");
    start(&mut site, &[2]);
    ends_with(&site, 0, "is older than what its cluster knows");
    start(&mut site, &[1]);
    assert!(has(&site, 2, "only on two members"));
}

#[test]
fn a_member_without_data_beside_etcd_is_told_that_the_cluster_is_etcds() {
    let mut site = Site::new(3, false, &oracle::etcd()).expect("machines");
    site.found(&[0, 1, 2]).expect("etcd starts");
    kill(&site, &[0]);
    site.wipe(0).expect("ours");
    site.machines[0].program = oracle::mechi();
    is_refused(&mut site, 0, "is etcd's");
    is_refused(&mut site, 0, "is empty: if --data-dir is wrong");
    site.machines[0].flags.push(EXISTING.into());
    is_refused(&mut site, 0, "is etcd's");
}

#[test]
fn an_empty_member_with_another_token_names_the_running_cluster_and_replaces_it_when_told() {
    let mut site = site(3);
    let old = put(&site, 0, "a");
    for n in 0..3 {
        site.stop(n).expect("it stops");
        site.wipe(n).expect("ours");
        site.machines[n].flags.push("--initial-cluster-token=new".into());
        if n == 0 {
            is_refused(&mut site, 0, "with another --initial-cluster-token");
        }
        site.machines[n].flags.push("--assume-lost=m1,m2".into());
        start(&mut site, &[n]);
    }
    assert!((0..3).all(|n| put(&site, n, "b") != old) && !has(&site, 0, "a"));
}

#[test]
fn a_member_whose_committed_entries_the_others_have_lost_stops_and_says_so() {
    let mut site = site(3);
    let copy = |site: &Site, n: usize| site.path(&format!("copy-{n}"));
    (0..3).for_each(|n| site.stop(n).expect("it stops"));
    start(&mut site, &[0, 1]);
    put(&site, 0, "a");
    // The copy of a frozen member has the same start as the original, so no other member can tell them apart.
    freeze(&site, &[1]);
    site.copy(&site.data_dir(1), &copy(&site, 1)).expect("copies");
    thaw(&site, &[1]);
    (0..20).for_each(|_| assert_ne!(put(&site, 0, "b"), 0));
    site.stop(0).expect("it stops");
    kill(&site, &[1]);
    site.copy(&copy(&site, 1), &site.data_dir(1)).expect("copies");
    // Each start raises the term. If these two reused the terms of member 0, its log could seem to match theirs.
    for _ in 0..3 {
        start(&mut site, &[1, 2]);
        put(&site, 2, "c");
        kill(&site, &[1, 2]);
    }
    start(&mut site, &[1, 2]);
    (0..40).for_each(|_| assert_ne!(put(&site, 2, "c"), 0));
    is_refused(&mut site, 0, "the leader lacks entries that this member has committed");
}

#[test]
fn a_majority_without_its_volumes_waits_for_the_member_that_has_the_data() {
    let mut site = site(3);
    put(&site, 0, "a");
    kill(&site, &[0, 1, 2]);
    [1, 2].iter().for_each(|n| site.wipe(*n).expect("ours"));
    start(&mut site, &[1, 2]);
    [1, 2].iter().for_each(|n| _ = site.machines[*n].server.log_with("start with --assume-lost=m0\""));

    start(&mut site, &[0]);
    [1, 2].iter().for_each(|n| ends_with(&site, *n, "has already been bootstrapped"));
}

#[test]
fn a_member_whose_directory_is_deleted_acknowledges_no_further_write() {
    let site = site(1);
    std::fs::rename(site.data_dir(0), site.path("gone")).expect("moves");
    assert!(!site.mechictl(0, &["put", "a", "1"]).is_done);
    ends_with(&site, 0, "keep writes in");
}
