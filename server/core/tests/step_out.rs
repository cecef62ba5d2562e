//! Which members step out and return, and to which member a leader hands over.
#![allow(missing_docs)]

#[allow(dead_code, reason = "other tests use the rest")]
mod raft_net;

use mechi_core::input::Fill;
use raft_net::Net;
use std::collections::VecDeque;

/// Three members with their leader and its followers.
fn three() -> (Net, u64, [u64; 2]) {
    let mut net = Net::new(3, 1);
    net.wait(5_000);
    let leader = *net.leaders.values().next_back().expect("one leads");
    (net, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

/// Puts ten values a second through `member`.
fn write(net: &mut Net, member: u64, seconds: u64) {
    for _ in 0..10 * seconds {
        net.put(member, 10);
        net.wait(100);
    }
}

fn out(net: &Net) -> Vec<u64> {
    net.members.iter().filter(|(_, member)| member.is_out).map(|(id, _)| *id).collect()
}

#[test]
fn a_follower_whose_disk_hangs_steps_out_and_returns_but_not_for_a_pause() {
    let (mut net, leader, [hung, _]) = three();
    net.stall(hung, true);
    write(&mut net, leader, 3);
    assert_eq!(out(&net), [0; 0]);

    write(&mut net, leader, 2);
    assert_eq!(out(&net), [hung]);

    net.stall(hung, false);
    write(&mut net, leader, 2);
    assert_eq!(out(&net), [hung], "it must first keep up for a while");
    write(&mut net, leader, 2);
    assert_eq!(out(&net), [0; 0]);
}

#[test]
fn a_follower_whose_messages_are_all_late_steps_out() {
    const DELAY_TICKS: usize = 40;

    let (mut net, leader, [slow, _]) = three();
    let mut on_the_way = VecDeque::from(vec![VecDeque::new(); DELAY_TICKS]);
    for _ in 0..150 {
        net.put(leader, 10);
        net.tick(1, None);

        let mut late = VecDeque::new();
        net.flight.extend(on_the_way.pop_front().expect("one for each tick"));
        net.deliver();
        for _ in 0..5 {
            for id in 1..=3 {
                net.persist(id, usize::MAX);
                net.apply(id);
            }
            net.settle();
            late.extend(net.flight.iter().filter(|(_, to, _)| *to == slow).cloned());
            net.flight.retain(|(_, to, _)| *to != slow);
            net.deliver();
        }
        on_the_way.push_back(late);
    }
    assert_eq!(out(&net), [slow]);
}

#[test]
fn a_short_follower_steps_out_unless_the_cluster_is_short_too() {
    let (mut net, leader, [first, second]) = three();
    net.set_fill(first, Fill::Full);
    net.wait(2_000);
    assert_eq!(out(&net), [first]);

    net.set_fill(second, Fill::Full);
    net.set_fill(leader, Fill::Full);
    net.wait(4_000);
    assert_eq!(out(&net), [0; 0], "all serve reads and deletes");
}

#[test]
fn a_member_returns_if_there_is_no_cluster_to_move_to() {
    let (mut net, leader, [short, other]) = three();
    net.set_fill(short, Fill::Full);
    net.wait(2_000);
    assert_eq!(out(&net), [short]);

    net.isolate(leader);
    net.isolate(other);
    net.wait(16_000);
    assert_eq!(out(&net), [0; 0]);
}

#[test]
fn a_leader_does_not_hand_over_to_a_member_whose_connection_has_ended() {
    for stopped in 0..2 {
        let (mut net, leader, followers) = three();
        net.isolate(followers[stopped]);
        net.reset(leader, followers[stopped]);

        net.transfer(leader, 0);
        net.wait(20);
        assert_eq!(net.leaders.values().next_back(), Some(&followers[1 - stopped]));
    }
}
