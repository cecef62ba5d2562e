//! Checks rule V9 in its worst case: a member that is configured to avoid leadership is the only one that can win an
//! election. It must win, and then hand the leadership over.
//!
//! Random faults rarely produce that case, so this phase stages it. The leader replicates a write to the avoiding
//! member alone, and is then cut off. With three voters, only the avoiding member's log is then recent enough to win
//! the election.

use crate::hardware::network::Link;
use crate::tested_core::types::MemberId;
use crate::violation::Checked;
use crate::world::World;
use crate::world::leader_avoidance::HANDOVER_ELECTION_TIMEOUTS;

/// The fault number for the links that this phase cuts. No random fault has this number.
const STAGED_FAULT: u64 = u64::MAX;

/// Stages the case in a healed cluster, if it has enough voters, and restores the network at the end.
pub(super) fn check_worst_case(world: &mut World) -> Checked {
    let Some(avoider) = world.options.avoider else { return Ok(()) };
    let conf = world.raft.configuration();
    if conf.voters.len() < 3 || !conf.is_voter(MemberId(avoider)) {
        return Ok(());
    }

    let leader = wait_for_leader(world, &[avoider])?;
    for peer in world.peers_of(leader) {
        if peer != avoider {
            disconnect(world, leader, peer);
        }
    }

    world.issue_probe_put(leader);
    world.run_for(world.options.election_us() / 4)?;
    disconnect(world, leader, avoider);

    wait_for_leader(world, &[avoider, leader])?;
    world.network.end_fault(STAGED_FAULT);
    Ok(())
}

fn disconnect(world: &mut World, one: u64, other: u64) {
    world.network.cut(Link { from: one, to: other }, STAGED_FAULT);
    world.network.cut(Link { from: other, to: one }, STAGED_FAULT);
}

/// Runs until a member that is not among `unwanted` leads and has committed in its term. Returns that member.
fn wait_for_leader(world: &mut World, unwanted: &[u64]) -> Checked<u64> {
    let election_timeout = world.options.election_us();
    let deadline = world.now + HANDOVER_ELECTION_TIMEOUTS * election_timeout;

    while world.now <= deadline {
        let leader = world.leader().filter(|leader| !unwanted.contains(leader) && world.nodes[leader].role.settled);
        if let Some(leader) = leader {
            return Ok(leader);
        }
        world.run_for(election_timeout / 10)?;
    }
    Err(format!("V9: after {HANDOVER_ELECTION_TIMEOUTS} election timeouts, the leader is {:?}", world.leader()))
}
