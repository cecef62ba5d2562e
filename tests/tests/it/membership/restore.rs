//! A restored cluster and the cluster of its backup never both accept writes at the same addresses.

use super::careless::*;
use mechi_tests::careless::site::Site;
use std::path::PathBuf;

/// Three members, their backup, and a later write.
fn saved() -> (Site, PathBuf) {
    let site = site(3);
    let backup = site.path("backup.db");
    site.mechictl(0, &["snapshot", "save", &backup.display().to_string()]).ok();
    put(&site, 0, "later");
    (site, backup)
}

fn restore(site: &Site, n: usize, backup: &std::path::Path, members: &[usize]) {
    kill(site, &[n]);
    site.wipe(n).expect("ours");
    site.restore(n, backup, members, "restored").ok();
}

/// Restores machine `n` as a cluster of one, and lists no other member in its unit.
fn restore_alone(site: &mut Site, n: usize, backup: &std::path::Path) {
    restore(site, n, backup, &[n]);
    site.machines[n].cluster = site.initial_cluster(&[n]);
}

#[test]
fn a_member_that_was_restored_alone_does_not_start_beside_the_others_and_stops_them_later() {
    let (mut site, backup) = saved();
    restore_alone(&mut site, 0, &backup);
    put(&site, 1, "a");
    is_refused(&mut site, 0, "still serves");
    freeze(&site, &[1, 2]);
    is_refused(&mut site, 0, "cannot tell whether that still serves");
    kill(&site, &[1, 2]);
    is_refused(&mut site, 0, "cannot tell whether that still serves");
    site.machines[0].flags.push(LOST.into());
    start(&mut site, &[0]);
    assert!(!has(&site, 0, "later"));
    [1, 2].iter().for_each(|n| is_refused(&mut site, *n, "was removed from its cluster"));
}

#[test]
fn a_restored_cluster_also_stops_the_members_that_its_source_had_replaced() {
    let mut site = site(3);
    kill(&site, &[0, 1, 2]);
    site.mechi(&["recover", "--new-cluster", LOST], &site.unit_flags(0)).ok();
    start(&mut site, &[0]);
    put(&site, 0, "a");
    let backup = site.path("backup.db");
    site.mechictl(0, &["snapshot", "save", &backup.display().to_string()]).ok();
    restore_alone(&mut site, 0, &backup);
    site.machines[0].flags.push(LOST.into());
    start(&mut site, &[0]);
    put(&site, 0, "b");
    [1, 2].iter().for_each(|n| is_refused(&mut site, *n, "was removed from its cluster"));
}

#[test]
fn a_restored_member_without_a_quorum_does_not_stop_the_old_cluster() {
    let (mut site, backup) = saved();
    restore(&site, 0, &backup, &[0, 1, 2]);
    start(&mut site, &[0]);
    site.machines[0].server.log_with("which may still serve there");
    kill(&site, &[1]);
    start(&mut site, &[1]);
    assert!(has(&site, 1, "later") && has(&site, 2, "later"));
}

#[test]
fn a_cluster_that_is_restored_at_a_removed_members_address_stops_old_members_that_no_longer_call_there() {
    let (mut site, backup) = saved();
    let id = site.mechictl(1, &["member", "list"]).said;
    let id = id.lines().find(|line| line.contains(&site.peer_url(0))).and_then(|line| line.split(',').next());
    site.mechictl(1, &["member", "remove", id.expect("listed").trim()]).ok();
    [1, 2].iter().for_each(|n| _ = put(&site, *n, "removed"));
    kill(&site, &[0, 1, 2]);
    restore_alone(&mut site, 0, &backup);
    site.machines[0].flags.push(LOST.into());
    start(&mut site, &[0]);
    put(&site, 0, "a");
    start(&mut site, &[1, 2]);
    [1, 2].iter().for_each(|n| ends_with(&site, *n, "was removed from its cluster"));
}

#[test]
fn members_that_were_restored_with_different_lists_do_not_form_two_clusters() {
    let (mut site, backup) = saved();
    kill(&site, &[0, 1, 2]);
    restore_alone(&mut site, 0, &backup);
    site.machines[0].flags.push(LOST.into());
    [1, 2].iter().for_each(|n| restore(&site, *n, &backup, &[0, 1, 2]));
    start(&mut site, &[0]);
    put(&site, 0, "a");
    [1, 2].iter().for_each(|n| is_refused(&mut site, *n, "only one of them may accept writes"));
}

#[test]
fn a_backup_that_is_restored_at_other_addresses_serves_beside_its_source() {
    let (mut site, backup) = saved();
    restore_alone(&mut site, 3, &backup);
    start(&mut site, &[3]);
    let copy = put(&site, 3, "a");
    kill(&site, &[0]);
    start(&mut site, &[0]);
    assert!([0, 1, 2].iter().all(|n| put(&site, *n, "b") != copy));
}

#[test]
fn a_copy_that_later_takes_an_address_that_its_source_has_given_up_does_not_stop_the_source() {
    let (mut site, backup) = saved();
    restore_alone(&mut site, 3, &backup);
    start(&mut site, &[3]);
    let source = put(&site, 0, "a");

    site.mechictl(0, &["member", "remove", "m2"]).ok();
    ends_with(&site, 2, "was removed from its cluster");
    site.grow(3, 2).expect("it joins the copy");

    // A member makes its first calls to old addresses when it opens, before it serves.
    kill(&site, &[2]);
    start(&mut site, &[2]);
    assert_ne!(put(&site, 2, "joined"), source);
    assert_eq!([put(&site, 0, "b"), put(&site, 1, "b")], [source; 2]);

    // A recovery makes that member a founder.
    kill(&site, &[2, 3]);
    site.mechi(&["recover", "--new-cluster", LOST], &site.unit_flags(2)).ok();
    start(&mut site, &[2]);
    put(&site, 2, "recovered");
    kill(&site, &[2]);
    start(&mut site, &[2]);
    assert_ne!(put(&site, 2, "restarted"), source);
    assert_eq!([put(&site, 0, "c"), put(&site, 1, "c")], [source; 2]);
}

#[test]
fn a_member_that_was_restored_alone_refuses_flags_that_list_others_without_asking_them() {
    let (mut site, backup) = saved();
    kill(&site, &[0, 1, 2]);
    restore(&site, 0, &backup, &[0]);
    site.machines[0].flags.push(LOST.into());
    is_refused(&mut site, 0, "was restored as a cluster without m1, m2");
}

#[test]
fn with_auto_join_a_member_that_was_restored_alone_waits_for_the_others_to_answer() {
    let (mut site, backup) = saved();
    (0..3).for_each(|n| site.machines[n].flags.push("--auto-join".into()));
    kill(&site, &[0, 1, 2]);
    restore(&site, 0, &backup, &[0]);
    start(&mut site, &[0]);
    site.machines[0].server.log_with("may have been restored, too");

    [1, 2].iter().for_each(|n| site.wipe(*n).expect("ours"));
    start(&mut site, &[1, 2]);
    assert_eq!(put(&site, 1, "a"), put(&site, 0, "a"));
}

#[test]
fn a_second_restore_of_a_backup_gives_out_no_revision_again() {
    for members in [&[0][..], &[0, 1, 2]] {
        let mut site = site(members.len());
        let backup = site.path("backup.db");
        site.mechictl(0, &["snapshot", "save", &backup.display().to_string()]).ok();

        let mut restored = || {
            for &n in members {
                restore(&site, n, &backup, members);
            }
            start(&mut site, members);
            site.must(0, async |mut client, _| client.put("k", "v").await).expect("it accepts a write")
        };
        assert!(restored() < restored(), "{members:?}");
    }
}

#[test]
fn a_snapshot_of_a_member_without_a_quorum_must_be_asked_for() {
    let (site, backup) = saved();
    let whole = std::fs::read(&backup).expect("reads");
    kill(&site, &[1, 2]);

    let path = backup.display().to_string();
    site.mechictl(0, &["snapshot", "save", &path]).fails_with("--allow-stale");
    assert_eq!(std::fs::read(&backup).expect("reads"), whole);
    site.mechictl(0, &["snapshot", "save", "--allow-stale", &path]).ok();
}
