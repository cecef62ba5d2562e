//! Checks rule V9 in its worst case: a member that is configured to avoid leadership is the only one that can win an
//! election. It must win, and then hand the leadership over.
//!
//! Random faults rarely produce that case, so this phase stages it. The leader replicates a write to the avoiding
//! member alone, and is then cut off. With three voters, only the avoiding member's log is then recent enough to win
//! the election.

use super::liveness::{ELECTION, check_members_converge};
use super::staging::{TimeLimit, disconnect, reconnect_all, wait_for_leader, wait_for_outcome};
use crate::clients::operation::ClientRequest;
use crate::tested_core::types::MemberId;
use crate::violation::Checked;
use crate::world::World;
use crate::world::leader_avoidance::HANDOVER_ELECTION_TIMEOUTS;

const HANDOVER: TimeLimit = TimeLimit { rule: "V9", election_timeouts: HANDOVER_ELECTION_TIMEOUTS };

/// Stages the case in a healed cluster, if it has enough voters, and restores the network at the end.
pub(super) fn check_worst_case(world: &mut World) -> Checked {
    let Some(avoider) = world.options.avoider else { return Ok(()) };
    finish_membership_changes(world)?;

    let conf = world.raft.configuration();
    if conf.voters.len() < 3 || !conf.is_voter(MemberId(avoider)) {
        return Ok(());
    }

    let leader = wait_for_leader(world, &[avoider], HANDOVER)?;
    for peer in world.peers_of(leader) {
        if peer != avoider {
            disconnect(world, leader, peer);
        }
    }

    world.issue_probe_put(leader);
    world.run_for(world.options.election_us() / 4)?;
    disconnect(world, leader, avoider);

    // The election may take long, for example while late messages of the old leader are still arriving.
    wait_for_leader(world, &[leader], ELECTION)?;
    wait_for_leader(world, &[avoider, leader], HANDOVER)?;
    reconnect_all(world);
    Ok(())
}

/// Waits for the membership changes that are still under way. If one of them took the vote from the avoiding member
/// while the leader is cut off, no member could win.
fn finish_membership_changes(world: &mut World) -> Checked {
    for op in 1..=world.operations.len() as u64 {
        if matches!(world.operation(op).request, ClientRequest::Configure(_)) {
            wait_for_outcome(world, op)?;
        }
    }
    check_members_converge(world)
}
