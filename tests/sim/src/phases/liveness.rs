//! Decides whether a cluster makes progress once all faults have ended. Each rule has a time limit.
//!
//! | rule | property |
//! | --- | --- |
//! | V1 | All members follow one leader, and apply its whole log. |
//! | V2 | Every member serves a write. |
//! | V3 | A membership change succeeds, and a joint configuration ends. |
//! | V8 | Every keeper finishes its work. |
//! | L2 | A lease without keep-alives expires. |
//! | W13 | Every watcher reaches the newest revision. |

use super::staging::{TimeLimit, wait_for_outcome};
use crate::clients::operation::{ClientRequest, Operation, Outcome, PROBE_CLIENT};
use crate::process::Process;
use crate::tested_core::membership::Step;
use crate::tested_core::outcome::Error;
use crate::violation::Checked;
use crate::world::World;

/// The time limit of the rules that wait for a state, in election timeouts.
const DEADLINE_ELECTION_TIMEOUTS: u64 = 50;

/// The time limit of an election that a phase stages.
pub(super) const ELECTION: TimeLimit = TimeLimit { rule: "V1", election_timeouts: DEADLINE_ELECTION_TIMEOUTS };

const MEMBERSHIP_CHANGES: u64 = 3;

/// How often a membership change is repeated if the leader has refused it during a handover that then failed.
const CHANGE_RETRIES: u64 = 1;

/// The writes that each member gets during a membership change.
const WRITES_PER_CHANGE: u64 = 8;

/// `Ok` if a state is reached, and otherwise the reason why it is not.
type Condition = Result<(), String>;

/// V1: all members follow one leader, and apply its whole log. Members that the operator has removed are added again,
/// since they cannot catch up otherwise.
pub(super) fn check_members_converge(world: &mut World) -> Checked {
    let election_timeout = world.options.election_us();
    let deadline = world.now + DEADLINE_ELECTION_TIMEOUTS * election_timeout;

    while let Err(reason) = members_agree(world) {
        if world.now > deadline {
            return Err(format!("V1: not healed: {reason}"));
        }

        if let Some(leader) = world.leader()
            && let Some(removed) = world.raft.removed_member(world.options.members)
        {
            world.issue(PROBE_CLIENT, leader, ClientRequest::Configure(vec![Step::Learn(removed)]));
        }
        world.run_for(election_timeout / 4)?;
    }
    Ok(())
}

/// Runs until every request has its answer or has timed out.
pub(super) fn wait_for_pending_requests(world: &mut World) -> Checked {
    world.run_for(world.client_timeout() + world.options.election_us())
}

/// V2: every member serves a write.
///
/// Even a healthy network reorders messages, and a leader with little room for entries then sends a snapshot. A member
/// gives up its open requests when it installs one, so it gets a second write.
pub(super) fn check_every_member_serves(world: &mut World) -> Checked {
    let mut puts = Vec::new();
    for member in world.member_ids() {
        puts.push((world.issue_probe_put(member), member, world.nodes[&member].life));
    }
    wait_for_pending_requests(world)?;

    for (mut op, member, life) in puts {
        let has_installed = world.nodes[&member].life != life;
        if has_installed && !is_served(world.operation(op)) {
            op = world.issue_probe_put(member);
            wait_for_pending_requests(world)?;
        }

        let put = world.operation(op);
        if !is_served(put) {
            return Err(format!("V2: {member} does not serve after healing: {:?}", put.outcome));
        }
    }
    Ok(())
}

/// A quota error counts as served, since that write has also gone through the log.
fn is_served(put: &Operation) -> bool {
    put.is_ok() || matches!(put.outcome, Some(Outcome::Answer { result: Err(Error::QuotaExceeded(_)), .. }))
}

/// V3: several membership changes in a row succeed.
pub(super) fn check_membership_changes(world: &mut World) -> Checked {
    for round in 0..MEMBERSHIP_CHANGES {
        let leader = world.leader().ok_or("V2: nobody leads after healing")?;
        let steps = choose_change(world, leader, round);
        if steps.is_empty() {
            break;
        }
        check_change_succeeds(world, leader, steps, CHANGE_RETRIES)?;
    }
    Ok(())
}

/// Promotes all learners. Without learners, demotes one or two followers, so that simple and joint changes both happen.
fn choose_change(world: &World, leader: u64, round: u64) -> Vec<Step> {
    let conf = world.raft.configuration();
    if !conf.learners.is_empty() {
        return conf.learners.iter().copied().map(Step::Promote).collect();
    }

    let count = 1 + (world.options.seed + round) as usize % 2;
    let followers = conf.voters.iter().copied().filter(|voter| voter.0 != leader);
    followers.take(count).map(Step::Learn).collect()
}

fn check_change_succeeds(world: &mut World, leader: u64, steps: Vec<Step>, retries: u64) -> Checked {
    let leaders_before = world.raft.leader_count();
    let op = world.issue(PROBE_CLIENT, leader, ClientRequest::Configure(steps.clone()));

    // Clients write meanwhile, so that the change is applied together with other entries.
    for _ in 0..WRITES_PER_CHANGE {
        for member in world.member_ids() {
            world.issue_probe_put(member);
        }
        world.run_for(world.options.latency.max)?;
    }

    // A leader that is handing over refuses the change. Let the handover end.
    let is_refused = world.operation(op).outcome == Some(Outcome::Refused(Error::NotLeader));
    if is_refused {
        world.run_for(world.options.election_us())?;
    }
    wait_for_outcome(world, op)?;
    let interval = world.options.election_us() / 4;
    wait_until(world, interval, "V3: not settled after a membership change", members_agree)?;

    // A handover can fail: raft does not let a successor campaign before it has applied the last membership change.
    // The old leader must then accept the change again.
    let has_new_leader = world.raft.leader_count() > leaders_before;
    if is_refused && !has_new_leader && retries > 0 {
        return check_change_succeeds(world, leader, steps, retries - 1);
    }

    // A change of leader excuses a refusal or an unknown outcome. It can happen even without faults, because a
    // leader that waits for its keeper transfers its leadership.
    let change = world.operation(op);
    let is_interrupted = has_new_leader && (is_refused || change.outcome == Some(Outcome::Unknown));
    if !change.is_ok() && !is_interrupted {
        return Err(format!("V3: {:?} after healing: {:?}", change.request, change.outcome));
    }
    Ok(())
}

/// L2: without keep-alives, all leases expire. The wait covers the longest lease on the slowest clock, the longest
/// election timeout, and some slack.
pub(super) fn check_leases_expire(world: &mut World) -> Checked {
    const SLACK_US: u64 = 2_000_000;

    let slowest_second_us = 1_000_000 + 2 * world.options.skew_ppm_max();
    let longest_ttl = world.options.ttl_seconds_max * slowest_second_us;
    world.run_for(longest_ttl + 2 * world.options.election_us() + SLACK_US)?;

    for (id, process) in world.processes() {
        if let Some((lease, _)) = process.state.leases.iter().next() {
            return Err(format!("L2: lease {lease} still lives on {id} when all must have ended"));
        }
    }
    Ok(())
}

/// W13: every watcher reaches the newest revision.
pub(super) fn check_watchers_catch_up(world: &mut World) -> Checked {
    let interval = world.options.election_us() / 2;
    wait_until(world, interval, "W13", |world| {
        members_agree(world)?;
        watchers_are_current(world)
    })
}

/// V8: every keeper finishes its work.
pub(super) fn check_keepers_finish(world: &mut World) -> Checked {
    let interval = world.options.election_us() / 2;
    wait_until(world, interval, "V8", keepers_are_idle)
}

/// Runs until a condition holds, and tests it once in each `interval`. Reports a violation of `rule` if the time limit
/// passes first.
fn wait_until(world: &mut World, interval: u64, rule: &str, condition: impl Fn(&World) -> Condition) -> Checked {
    let deadline = world.now + DEADLINE_ELECTION_TIMEOUTS * world.options.election_us();
    while let Err(reason) = condition(world) {
        if world.now > deadline {
            return Err(format!("{rule}: {reason}"));
        }
        world.run_for(interval)?;
    }
    Ok(())
}

/// All members are in the configuration, follow one leader, have space for writes, and have applied the leader's whole
/// log with the same digest.
fn members_agree(world: &World) -> Condition {
    if let Some(removed) = world.raft.removed_member(world.options.members) {
        return Err(format!("{} is not a member", removed.0));
    }

    let leaders: Vec<u64> = world.member_ids().filter(|id| world.nodes[id].is_established_leader()).collect();
    let [leader] = leaders[..] else { return Err(format!("the leaders are {leaders:?}")) };
    let last_index = world.nodes[&leader].process.as_ref().map_or(0, Process::last_index);

    let mut first_digest = None;
    for (id, node) in &world.nodes {
        let Some(process) = &node.process else { return Err(format!("{id} is down")) };
        if node.role.leader.map(|leader| leader.0) != Some(leader) {
            return Err(format!("{id} does not follow {leader}: {:?}", node.role));
        }
        if process.is_short_of_space() {
            return Err(format!("{id} is short of disk space"));
        }

        let state = &process.state;
        if state.applied_index != last_index || last_index != world.raft.commit_index() {
            return Err(format!("{id} has applied {} of {last_index}", state.applied_index));
        }
        if *first_digest.get_or_insert(state.chain_digest) != state.chain_digest {
            return Err(format!("the digest of {id} differs"));
        }

        let conf = process.core.configuration();
        if conf.is_joint() {
            return Err(format!("{id} is still joint: {conf:?}"));
        }
    }
    Ok(())
}

fn watchers_are_current(world: &World) -> Condition {
    let newest = world.processes().map(|(_, process)| process.state.mvcc.revision()).max();
    for (number, watcher) in world.watchers.iter().enumerate() {
        if newest.is_some_and(|newest| watcher.seen_revision < newest) {
            return Err(format!("watcher {number} is at {} of {newest:?}", watcher.seen_revision));
        }
    }
    Ok(())
}

fn keepers_are_idle(world: &World) -> Condition {
    for (id, process) in world.processes() {
        if let Some(backlog) = process.keeper_backlog() {
            return Err(format!("the keeper of {id} does not finish: {backlog}"));
        }
    }
    Ok(())
}
