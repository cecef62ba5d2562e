//! The steps from which phases stage a case that random faults rarely produce.

use crate::clients::operation::Outcome;
use crate::hardware::network::Link;
use crate::violation::Checked;
use crate::world::World;

/// The fault number for the links that a phase cuts. No random fault has this number.
const STAGED_FAULT: u64 = u64::MAX;

/// The time limit of a rule.
#[derive(Clone, Copy)]
pub(super) struct TimeLimit {
    pub(super) rule: &'static str,
    pub(super) election_timeouts: u64,
}

/// Cuts the links between two members, in both directions.
pub(super) fn disconnect(world: &mut World, one: u64, other: u64) {
    world.network.cut(Link { from: one, to: other }, STAGED_FAULT);
    world.network.cut(Link { from: other, to: one }, STAGED_FAULT);
}

/// Restores all links that [`disconnect`] has cut.
pub(super) fn reconnect_all(world: &mut World) {
    world.network.end_fault(STAGED_FAULT);
}

/// Runs until a member that is not among `unwanted` leads and has committed in its term. Returns that member.
pub(super) fn wait_for_leader(world: &mut World, unwanted: &[u64], limit: TimeLimit) -> Checked<u64> {
    let TimeLimit { rule, election_timeouts } = limit;
    let election_timeout = world.options.election_us();
    let deadline = world.now + election_timeouts * election_timeout;

    while world.now <= deadline {
        let leader = world.leader().filter(|leader| !unwanted.contains(leader) && world.nodes[leader].role.settled);
        if let Some(leader) = leader {
            return Ok(leader);
        }
        world.run_for(election_timeout / 10)?;
    }
    Err(format!("{rule}: after {election_timeouts} election timeouts, the leader is {:?}", world.leader()))
}

/// Runs until the client of `op` has an answer, or gives up.
pub(super) fn wait_for_outcome(world: &mut World, op: u64) -> Checked<Outcome> {
    loop {
        if let Some(outcome) = &world.operation(op).outcome {
            return Ok(outcome.clone());
        }
        world.run_for(world.options.latency.max)?;
    }
}
