//! A membership call responds once its change is in effect, and no successful one costs the quorum.

use super::careless::*;
use mechi_harness::command::Ran;
use mechi_harness::wait;
use mechi_proto::etcdserverpb as pb;
use mechi_tests::careless::site::Site;

fn id(site: &Site, via: usize, n: usize) -> String {
    let members = site.members(via).expect("it serves");
    format!("{:x}", members.iter().find(|(machine, _)| *machine == n).expect("it is listed").1)
}

/// The leader's machine, then those of the other members.
fn by_role(site: &Site) -> Vec<usize> {
    let (mut machines, leader) = (listed(site, 0), site.leader(0).expect("it serves"));
    machines.sort_by_key(|n| *n != leader);
    machines
}

fn remove(site: &Site, via: usize, id: &str) -> Ran {
    site.mechictl(via, &["member", "remove", id])
}

#[test]
fn of_two_members_either_can_be_killed_as_soon_as_its_removal_is_acknowledged() {
    for (removed, via) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let mut site = site(2);
        let machines = by_role(&site);
        let (removed, via, left) = (machines[removed], machines[via], machines[1 - removed]);
        remove(&site, via, &id(&site, via, removed)).ok();
        kill(&site, &[removed, left]);
        start(&mut site, &[left]);
        put(&site, left, "a");
    }
}

#[test]
fn with_one_of_four_down_only_one_running_member_can_be_removed() {
    for is_concurrent in [false, true] {
        let site = site(4);
        let [leader, second, third, down] = by_role(&site)[..] else { panic!("four members") };
        let ids = [leader, second].map(|n| id(&site, third, n));
        kill(&site, &[down]);
        let outcomes = std::thread::scope(|scope| {
            let first = scope.spawn(|| remove(&site, third, &ids[0]));
            wait::blocking("the first removal ends", || is_concurrent || first.is_finished());
            [remove(&site, second, &ids[1]), first.join().expect("no panic")]
        });
        let refused: Vec<_> = outcomes.iter().filter(|ran| !ran.is_done).collect();
        assert_eq!(refused.len(), 1, "{outcomes:?}");
        refused[0].fails_with("unhealthy cluster");
        put(&site, third, "a");
    }
}

#[test]
fn a_member_that_has_just_begun_to_hang_does_not_count_as_running() {
    let site = site(3);
    let [leader, second, third] = by_role(&site)[..] else { panic!("three members") };
    let id = id(&site, leader, second);
    freeze(&site, &[third]);
    remove(&site, leader, &id).fails_with("unhealthy cluster");
    put(&site, leader, "a");
}

#[test]
fn a_new_member_votes_as_soon_as_it_serves_and_a_learner_as_soon_as_it_is_promoted() {
    let mut site = site(1);
    site.grow(0, 1).expect("it joins");
    remove(&site, 1, &id(&site, 1, 0)).ok();

    let urls = format!("--peer-urls={}", site.peer_url(2));
    let added = site.mechictl(1, &["member", "add", "m2", "--learner", &urls]);
    site.take_printed_flags(2, &added.said);
    start(&mut site, &[2]);
    put(&site, 2, "a");
    let ids = site.members(1).expect("it serves");
    let removal = site.must(1, async |mut client, _| {
        // Refused until the learner has caught up; a repeated promotion that has timed out finds a voter.
        match client.cluster.member_promote(pb::MemberPromoteRequest { id: ids[1].1 }).await {
            Err(refused) if refused.message().contains("in sync with leader") => return Err(refused),
            _ => {}
        }
        Ok(client.maintenance.move_leader(pb::MoveLeaderRequest { target_id: ids[1].1 }).await)
    });
    removal.expect("it is promoted").expect("it can lead");
}

#[test]
fn a_member_can_be_replaced_through_itself_and_again_within_a_second() {
    let mut site = site(3);
    site.mechictl(0, &["member", "replace", "m0"]).ok();
    site.must_end(0).expect("it stops");
    let mut replaced = None;
    for _ in 0..4 {
        let ran = site.mechictl(1, &["member", "replace", &id(&site, 1, 0)]);
        ran.ok();
        replaced = Some(ran);
    }
    site.take_printed_flags(0, &replaced.expect("it was replaced").said);
    site.machines[0].name = site.machines[0]
        .cluster
        .split(',')
        .find_map(|entry| entry.strip_suffix(&format!("={}", site.peer_url(0))).map(str::to_owned))
        .expect("it is named");
    site.wipe(0).expect("ours");
    start(&mut site, &[0]);
    put(&site, 0, "a");
}

#[test]
fn a_wrong_url_in_an_update_does_not_keep_two_members_apart_after_a_restart() {
    let mut site = site(2);
    for n in [0, 1] {
        let urls = format!("--peer-urls={}", site.peer_url(n + 3));
        site.mechictl(0, &["member", "update", &id(&site, 0, n), &urls]).ok();
    }
    put(&site, 1, "a");
    [0, 1].iter().for_each(|n| site.stop(*n).expect("it stops"));
    start(&mut site, &[0, 1]);
    put(&site, 0, "b");
}

#[test]
fn downgrade_status_fails_while_a_listed_member_has_not_started() {
    let mut site = site(1);
    site.machines[0].server.log_with("all members support this feature level");
    site.add(0, 1).ok();
    site.mechictl(0, &["downgrade", "status"]).fails_with("it has not started");
}
