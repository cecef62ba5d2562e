//! `mechi recover` and `--force-new-cluster` never leave two clusters that accept writes.

use super::careless::*;
use mechi_harness::command::{self, Ran};
use mechi_tests::careless::site::{FORCE, Site};

const REMOVED: &str = "was removed from its cluster";

/// The example of `mechi recover --help`, with further flags.
fn recover(site: &Site, n: usize, more: &[&str]) -> Ran {
    let directory = format!("--data-dir={}", site.data_dir(n).display());
    site.mechi(&[&["recover", &directory, "--new-cluster"], more].concat(), &[])
}

fn force(site: &mut Site, n: usize) {
    site.machines[n].flags.push(FORCE.into());
    start(site, &[n]);
}

/// The flag that a refused recovery advises. It has the ids of members whose names this one has not learnt yet.
fn advised_flag(refused: &Ran) -> String {
    refused.fails_with("--assume-lost=");
    refused.said.split_whitespace().next_back().expect("the flag ends the message").to_owned()
}

/// Like [`recover`], with all silent members named as lost.
fn recover_alone(site: &Site, n: usize) {
    recover(site, n, &[&advised_flag(&recover(site, n, &[]))]).ok();
}

/// Like [`force`], with all silent members named as lost.
fn force_alone(site: &mut Site, n: usize) {
    let lost = advised_flag(&site.mechi(&["recover", "--new-cluster"], &site.unit_flags(n)));
    site.machines[n].flags.push(lost);
    force(site, n);
}

#[test]
fn a_recovery_without_certificates_is_refused_while_members_with_tls_listen() {
    let mut site = Site::founded(3, 3, true).expect("the cluster starts");
    let cluster = put(&site, 0, "a");
    site.stop(0).expect("it stops");
    recover(&site, 0, &[]).fails_with("cannot tell whether the old cluster still runs");
    site.mechi(&["recover", "--new-cluster"], &site.unit_flags(0)).fails_with("part of a majority");
    start(&mut site, &[0]);
    assert_eq!(put(&site, 0, "b"), cluster);
    kill(&site, &[0, 1, 2]);
    recover_alone(&site, 0);
}

#[test]
fn members_that_time_out_must_be_named_as_lost_and_stop_when_they_return() {
    let mut site = site(3);
    put(&site, 0, "a");
    freeze(&site, &[1, 2]);
    kill(&site, &[0]);
    recover(&site, 0, &[]).fails_with("--assume-lost=m");
    recover(&site, 0, &["--assume-lost=m1"]).fails_with("--assume-lost=m1,m2");
    force(&mut site, 0);
    ends_with(&site, 0, "--assume-lost=m");
    site.machines[0].flags.push("--assume-lost=m1,m2".into());
    start(&mut site, &[0]);
    assert!(has(&site, 0, "a"));
    thaw(&site, &[1, 2]);
    [1, 2].iter().for_each(|n| ends_with(&site, *n, REMOVED));
}

#[test]
fn old_members_stop_when_they_reach_a_forced_cluster_and_stay_stopped_without_it() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    force_alone(&mut site, 0);
    put(&site, 0, "a");
    start(&mut site, &[1, 2]);
    [1, 2].iter().for_each(|n| ends_with(&site, *n, REMOVED));
    kill(&site, &[0]);
    [1, 2].iter().for_each(|n| is_refused(&mut site, *n, REMOVED));
    recover(&site, 1, &[]).fails_with("--assume-lost=");
}

#[test]
fn a_recovered_cluster_at_a_new_address_stops_old_members_that_cannot_find_it() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    site.copy(&site.data_dir(0), &site.data_dir(3)).expect("copies");
    site.machines[3].cluster = site.initial_cluster(&[3]);
    force_alone(&mut site, 3);
    put(&site, 3, "a");
    start(&mut site, &[0, 1, 2]);
    [0, 1, 2].iter().for_each(|n| ends_with(&site, *n, REMOVED));
}

#[test]
fn of_two_members_that_were_both_recovered_only_one_serves() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    [0, 1].iter().for_each(|n| recover_alone(&site, *n));
    start(&mut site, &[0]);
    put(&site, 0, "a");
    is_refused(&mut site, 1, "only one of them may accept writes");
    recover(&site, 2, &[]).fails_with("was recovered already");
}

#[test]
fn a_recovered_member_does_not_start_while_the_old_cluster_serves_newer_writes() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    recover_alone(&site, 0);
    start(&mut site, &[1, 2]);
    put(&site, 1, "later");
    is_refused(&mut site, 0, "still serves");
    assert!(has(&site, 2, "later"));
}

#[test]
fn of_two_recovered_clusters_that_meet_while_they_run_one_stops() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    [0, 1].iter().for_each(|n| recover_alone(&site, *n));
    start(&mut site, &[0]);
    site.grow(0, 3).expect("it joins");
    freeze(&site, &[0]);
    start(&mut site, &[1]);
    // Machine 3 may reach it first.
    site.serves_within(1, mechi_tests::careless::site::MUST_MAX);
    thaw(&site, &[0]);
    ends_with(&site, 1, "only one of them may accept writes");
    put(&site, 0, "a");
}

#[test]
fn a_stale_member_that_was_recovered_does_not_stop_its_cluster_at_new_addresses() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    [1, 2].iter().for_each(|n| site.move_address(*n));
    [1, 2].iter().for_each(|n| site.machines[*n].cluster = site.initial_cluster(&[0, 1, 2]));
    start(&mut site, &[1, 2]);
    assert_eq!(put(&site, 1, "later"), put(&site, 2, "later"));
    recover_alone(&site, 0);
    is_refused(&mut site, 0, "still serves");
    assert!(has(&site, 2, "later"));
}

#[test]
fn a_force_flag_that_stays_in_the_unit_acts_again_only_after_a_start_without_it() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    force_alone(&mut site, 0);
    let cluster = put(&site, 0, "a");
    [1, 2].iter().for_each(|n| site.grow(0, *n).expect("it joins"));
    kill(&site, &[0, 1, 2]);
    start(&mut site, &[0]);
    site.machines[0].server.log_with("opened the data directory");
    start(&mut site, &[1, 2]);
    assert_eq!([0, 1, 2].map(|n| put(&site, n, "b")), [cluster; 3]);
    site.machines[0].server.log_with("has acted at an earlier start");

    kill(&site, &[0]);
    site.machines[0].flags.clear();
    start(&mut site, &[0]);
    put(&site, 0, "c");
    kill(&site, &[0, 1, 2]);
    force_alone(&mut site, 0);
    assert_ne!(put(&site, 0, "d"), cluster);
    assert_eq!(listed(&site, 0), [0]);
}

#[test]
fn a_member_with_the_force_flag_never_serves_the_old_cluster() {
    let mut site = site(3);
    kill(&site, &[0]);
    force(&mut site, 0);
    ends_with(&site, 0, "part of a majority");
    site.add(1, 3).ok();
    force(&mut site, 3);
    ends_with(&site, 3, "holds none");
}

#[test]
fn the_force_flag_leaves_one_member_also_if_that_was_the_only_voter() {
    let mut site = site(1);
    site.add(0, 1).ok();
    kill(&site, &[0]);
    force_alone(&mut site, 0);
    assert_eq!(listed(&site, 0), [0]);
}

#[test]
fn an_interrupted_recovery_is_named_at_the_start_and_can_be_repeated() {
    let mut site = site(3);
    put(&site, 0, "a");
    kill(&site, &[0, 1, 2]);
    site.copy(&site.data_dir(0), &site.data_dir(3)).expect("copies");
    recover_alone(&site, 3);
    // A recovery writes these files before its WAL entry.
    for file in ["member/founders", "member/identity"] {
        std::fs::copy(site.data_dir(3).join(file), site.data_dir(0).join(file)).expect("copies");
    }
    is_refused(&mut site, 0, "was interrupted");
    recover_alone(&site, 0);
    start(&mut site, &[0]);
    assert!(has(&site, 0, "a"));
}

#[test]
fn a_refused_connection_does_not_show_that_a_member_is_stopped() {
    let site = site(3);
    kill(&site, &[0, 1, 2]);
    let recover = |lost| site.mechi(&["recover", "--new-cluster", lost], &site.unit_flags(0));
    recover("--assume-lost=").fails_with("cannot tell whether the old cluster still runs");
    recover("--assume-lost=m1").fails_with("--assume-lost=m1,m2");
    recover("--assume-lost=m1,m2").ok();
}

#[test]
fn a_look_changes_no_file() {
    let site = site(3);
    put(&site, 0, "a");
    kill(&site, &[0, 1, 2]);
    let files = || {
        let listing = ["-type", "f", "-printf", "%p %s %T@\\n"].map(str::to_owned);
        command::run("find", [site.data_dir(0).display().to_string()].into_iter().chain(listing)).ok()
    };

    let before = files();
    assert!(site.mechi(&["recover"], &site.unit_flags(0)).ok().contains("the WAL ends at term"));
    assert_eq!(files(), before);
}
