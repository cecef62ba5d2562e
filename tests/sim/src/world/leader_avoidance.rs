//! V9: a member that avoids leadership leaves the lead to another one within five election timeouts, whenever another
//! one can lead.
//!
//! During the faults, a monitor measures how long that member leads although a successor is at hand. After them,
//! [`stage_worst_case`] fails the leader at a moment when only that member has the newest entry.

use super::network::Link;
use super::work::Ask;
use super::world::World;
use crate::tested_core::types::{Index, MemberId};
use mechi_proto::etcdserverpb::PutRequest;
use mechi_proto::mechipb::command::Request;

/// Another member leads within this many election timeouts.
const HANDOVER_ELECTIONS: u64 = 5;

/// The number under which the staged case cuts links; no drawn fault has it.
const STAGED_FAULT: u64 = u64::MAX;

/// What the monitor saw at its last look.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Monitor {
    looked_at: u64,
    /// The end of the avoiding member's log at that time.
    last_index: Index,
    /// Since when it has led with a successor at hand at every look.
    needless_since: Option<u64>,
}

/// Looks at the avoiding member twice in each election timeout.
pub(super) fn monitor(world: &mut World) -> Result<(), String> {
    let Some(avoider) = world.options.avoider else { return Ok(()) };
    let election = world.options.election_us();
    let before = world.avoidance;
    if world.now < before.looked_at + election / 2 {
        return Ok(());
    }

    let is_needless = world.leader() == Some(avoider)
        && is_unhindered(world, avoider)
        && world.network.is_unhindered()
        && has_successor(world, avoider, before.last_index);
    let needless_since = is_needless.then(|| before.needless_since.unwrap_or(world.now));
    let last_index = world.nodes[&avoider].process.as_ref().map_or(0, |process| process.last_index());
    world.avoidance = Monitor { looked_at: world.now, last_index, needless_since };

    match needless_since {
        Some(since) if world.now - since > HANDOVER_ELECTIONS * election => {
            Err(format!("V9: {avoider} avoids leadership, and has led beside a successor since {} ms", since / 1_000))
        }
        _ => Ok(()),
    }
}

fn is_unhindered(world: &World, member: u64) -> bool {
    let node = &world.nodes[&member];
    node.process.is_some() && node.stopped.is_none() && node.slow.is_empty()
}

/// Whether another voter works, and has the entries up to `index`.
fn has_successor(world: &World, avoider: u64, index: Index) -> bool {
    let mut others = world.ledger.conf().voters.iter().map(|voter| voter.0).filter(|voter| *voter != avoider);
    others.any(|voter| is_unhindered(world, voter) && world.nodes[&voter].machine.shadow.durable.last() >= index)
}

/// Lets the leader of a healed cluster replicate a write to the avoiding member alone, and then fall silent. Of three
/// voters, only the avoiding one can win the next election. The cluster is healed again at the end.
pub(super) fn stage_worst_case(world: &mut World) -> Result<(), String> {
    let Some(avoider) = world.options.avoider else { return Ok(()) };
    let conf = world.ledger.conf();
    if conf.voters.len() < 3 || !conf.is_voter(MemberId(avoider)) {
        return Ok(());
    }

    let leader = wait_for_leader(world, &[avoider])?;
    let others: Vec<u64> = world.nodes.keys().copied().filter(|id| ![leader, avoider].contains(id)).collect();
    for other in others {
        cut(world, leader, other);
    }

    let number = world.ops.len() as u64 + 1;
    let put = PutRequest { lease: 0, ..world.work.put(number) };
    world.issue(u64::MAX, leader, Ask::Write(Request::Put(put)));
    world.run(world.now + world.options.election_us() / 4)?;
    cut(world, leader, avoider);

    wait_for_leader(world, &[avoider, leader])?;
    world.network.mend(STAGED_FAULT);
    Ok(())
}

fn cut(world: &mut World, one: u64, other: u64) {
    world.network.cut(Link { from: one, to: other }, STAGED_FAULT);
    world.network.cut(Link { from: other, to: one }, STAGED_FAULT);
}

/// Runs until a member that is not among `unwanted` leads and has committed in its term. Returns that member.
fn wait_for_leader(world: &mut World, unwanted: &[u64]) -> Result<u64, String> {
    let election = world.options.election_us();
    let deadline = world.now + HANDOVER_ELECTIONS * election;

    while world.now <= deadline {
        let leader = world.leader().filter(|leader| !unwanted.contains(leader) && world.nodes[leader].role.settled);
        if let Some(leader) = leader {
            return Ok(leader);
        }
        world.run(world.now + election / 10)?;
    }
    Err(format!("V9: after {HANDOVER_ELECTIONS} election timeouts, the leader is {:?}", world.leader()))
}
