//! The schedule of a run: faults, recovery, and what every member must be able to do afterwards.

use super::chaos::EFFECTS_MIN;
use super::process::Process;
use super::work::{Ask, Op, Outcome};
use super::world::World;
use super::{TOO_QUIET, avoidance, judge, overflow, stats};
use crate::tested_core::effect::RoleKind;
use crate::tested_core::membership::Step;
use crate::tested_core::outcome::Error;
use mechi_proto::etcdserverpb::PutRequest;
use mechi_proto::mechipb::command::Request;

/// The members must agree within this many election timeouts after the last fault.
const HEAL_ELECTIONS: u64 = 50;

/// The smallest number of client operations in a run.
const OPERATIONS_MIN: u64 = 1_000;

/// The smallest percentage of successful operations.
const OK_PERCENT_MIN: u64 = 60;

/// Runs a simulation to its end.
///
/// - Errors: a broken rule, or too few operations or faults.
pub(super) fn run(world: &mut World) -> Result<(), String> {
    let election = world.options.election_us();
    let limit = world.options.faults * election * 8;
    let busy = |world: &World| {
        (world.ops.len() as u64) < world.options.operations || !world.chaos.is_over() || downtime_cost_too_much(world)
    };
    while busy(world) && !world.plan.is_over(world.now) {
        let until = world.now + election;
        world.run(until)?;
        if world.now > limit {
            return Err(format!("V4: the work is not done after {} ms", limit / 1_000));
        }
    }
    world.busy = false;
    world.heal()?;
    let begun = world.now;
    converge(world)?;
    world.healed = world.now - begun;
    avoidance::stage_worst_case(world)?;
    converge(world)?;
    // Pending requests of clients end, too.
    world.run(world.now + election * 5)?;
    serve(world)?;
    reconfigure(world)?;
    // Its clients are refused on purpose.
    let before_overflow = stats(world);
    if !world.options.disk_rooms.is_empty() {
        overflow::run(world)?;
    }
    quiet(world)?;
    let begun = world.now;
    while let Err(why) = agree(world).and_then(|()| watched(world)) {
        if world.now > begun + HEAL_ELECTIONS * election {
            return Err(format!("W13: {why}"));
        }
        world.run(world.now + election / 2)?;
    }
    rest(world)?;
    judge::judge(world)?;
    if !world.plan.is_whole() {
        return Ok(());
    }
    let stats = stats(world);
    if stats.operations < OPERATIONS_MIN
        || before_overflow.ok * 100 < before_overflow.operations * OK_PERCENT_MIN
        || stats.faults < EFFECTS_MIN
        || stats.watched == 0
    {
        return Err(format!("{TOO_QUIET}: {stats}"));
    }
    Ok(())
}

/// V1: runs until all members agree.
fn converge(world: &mut World) -> Result<(), String> {
    let election = world.options.election_us();
    let deadline = world.now + HEAL_ELECTIONS * election;

    while let Err(why) = agree(world) {
        if world.now > deadline {
            return Err(format!("V1: not healed: {why}"));
        }
        bring_back(world);
        world.run(world.now + election / 4)?;
    }
    Ok(())
}

/// Whether too few operations have succeeded only because members were down or short of room. The clients then send
/// more.
fn downtime_cost_too_much(world: &World) -> bool {
    let stats = stats(world);
    let was_stopped = |op: &&Op| matches!(op.outcome, Some(Outcome::Refused(Error::Stopped | Error::NoSpace)));
    let stopped = world.ops.iter().filter(was_stopped).count() as u64;
    let is_enough_of = |operations: u64| stats.ok * 100 >= operations * OK_PERCENT_MIN;
    world.plan.is_whole() && !is_enough_of(stats.operations) && is_enough_of(stats.operations - stopped)
}

/// Asks the leader to add a removed member again, if there is one.
fn bring_back(world: &mut World) {
    if let (Some(leader), Some(removed)) = (world.leader(), world.ledger.removed(world.options.members)) {
        world.issue(u64::MAX, leader, Ask::Configure(vec![Step::Learn(removed)]));
    }
}

/// Whether all members follow one leader and have applied the same entries.
fn agree(world: &World) -> Result<(), String> {
    let leaders: Vec<u64> = world
        .nodes
        .iter()
        .filter(|(_, node)| node.role.kind == RoleKind::Leader && node.role.settled)
        .map(|(id, _)| *id)
        .collect();
    let [leader] = leaders[..] else { return Err(format!("the leaders are {leaders:?}")) };
    let last = world.nodes[&leader].process.as_ref().map_or(0, Process::last_index);
    let mut digest = None;
    for (id, node) in &world.nodes {
        let Some(process) = &node.process else { return Err(format!("{id} is down")) };
        if node.role.leader.map(|leader| leader.0) != Some(leader) {
            return Err(format!("{id} does not follow {leader}: {:?}", node.role));
        }
        if process.is_short() {
            return Err(format!("{id} is short of disk space"));
        }
        let state = &process.state;
        if state.applied_index != last || last != world.ledger.last() {
            return Err(format!("{id} has applied {} of {last}", state.applied_index));
        }
        if *digest.get_or_insert(state.chain_digest) != state.chain_digest {
            return Err(format!("the digest of {id} differs"));
        }
        if process.conf().is_joint() {
            return Err(format!("{id} is still joint: {:?}", process.conf()));
        }
    }
    Ok(())
}

/// Every member serves a write.
fn serve(world: &mut World) -> Result<(), String> {
    let members: Vec<u64> = world.nodes.keys().copied().collect();
    let election = world.options.election_us();
    let mut asked = Vec::new();
    for member in members {
        let number = world.ops.len() as u64 + 1;
        let put = world.work.put(number);
        let put = PutRequest { lease: 0, ..put };
        asked.push(world.issue(u64::MAX, member, Ask::Write(Request::Put(put))));
    }
    world.run(world.now + election * 5)?;
    for op in asked {
        let found = &world.ops[op as usize - 1];
        let is_over_quota = matches!(found.outcome, Some(Outcome::Answer { result: Err(Error::QuotaExceeded(_)), .. }));
        if !is_over_quota && !found.outcome.as_ref().is_some_and(Outcome::is_ok) {
            return Err(format!("V2: {} does not serve after healing: {:?}", found.member, found.outcome));
        }
    }
    Ok(())
}

/// Membership changes succeed: members without a vote get one, or if all have one, some lose it. Clients write
/// meanwhile, so that the change is not applied alone. Several changes at once are joint, which must end in time.
fn reconfigure(world: &mut World) -> Result<(), String> {
    let election = world.options.election_us();
    for round in 0..3 {
        let leader = world.leader().ok_or("V2: nobody leads after healing")?;
        let (conf, terms) = (world.ledger.conf().clone(), world.ledger.leaders());
        let others = conf.voters.iter().copied().filter(|voter| voter.0 != leader);
        let steps: Vec<Step> = match conf.learners.is_empty() {
            false => conf.learners.iter().copied().map(Step::Promote).collect(),
            // One or two members, so that both kinds of changes happen.
            true => others.take(1 + (world.options.seed + round) as usize % 2).map(Step::Learn).collect(),
        };
        if steps.is_empty() {
            return Ok(());
        }
        let asked = world.issue(u64::MAX, leader, Ask::Configure(steps));
        for _ in 0..8 {
            for member in 1..=world.options.members {
                let number = world.ops.len() as u64 + 1;
                let put = PutRequest { lease: 0, ..world.work.put(number) };
                world.issue(u64::MAX, member, Ask::Write(Request::Put(put)));
            }
            world.run(world.now + world.options.latency.max)?;
        }
        let begun = world.now;
        while let Err(why) = agree(world) {
            if world.now > begun + HEAL_ELECTIONS * election {
                return Err(format!("V3: not settled after a membership change: {why}"));
            }
            world.run(world.now + election / 4)?;
        }
        let found = &world.ops[asked as usize - 1];
        // A leader that is throttled transfers leadership, also after healing.
        let is_interrupted = matches!(found.outcome, Some(Outcome::Unknown)) && world.ledger.leaders() > terms;
        if !found.outcome.as_ref().is_some_and(Outcome::is_ok) && !is_interrupted {
            return Err(format!("V3: {:?} after healing: {:?}", found.ask, found.outcome));
        }
    }
    Ok(())
}

/// L2: without keep-alives, all leases expire in time.
fn quiet(world: &mut World) -> Result<(), String> {
    let skew = 1_000_000 + 2 * world.options.skew.max(1_000);
    let ttl = world.options.ttl_max * skew;
    // The longest election timeout is below twice the shortest.
    world.run(world.now + ttl + 2 * world.options.election_us() + 2_000_000)?;
    for (id, node) in &world.nodes {
        let Some(process) = &node.process else { continue };
        if let Some((lease, _)) = process.state.leases.iter().next() {
            return Err(format!("L2: lease {lease} still lives on {id} when all must have ended"));
        }
    }
    Ok(())
}

/// V8: once clients are quiet, every keeper finishes its work.
fn rest(world: &mut World) -> Result<(), String> {
    let (begun, election) = (world.now, world.options.election_us());
    let backlog =
        |world: &World| world.nodes.iter().find_map(|(id, it)| Some((*id, it.process.as_ref()?.keeper_backlog()?)));
    while let Some((id, what)) = backlog(world) {
        if world.now > begun + HEAL_ELECTIONS * election {
            return Err(format!("V8: the keeper of {id} does not finish: {what}"));
        }
        world.run(world.now + election / 2)?;
    }
    Ok(())
}

/// Whether every watcher has received everything.
fn watched(world: &World) -> Result<(), String> {
    let revision = world.nodes.values().filter_map(|node| node.process.as_ref()).map(|p| p.state.mvcc.revision()).max();
    for (number, watcher) in world.watchers.iter().enumerate() {
        if Some(watcher.through) < revision {
            return Err(format!("watcher {number} is at {} of {revision:?}", watcher.through));
        }
    }
    Ok(())
}
