//! The part of a run on small disks in which clients write until the cluster refuses, and the operator makes room.
//!
//! V9: the cluster refuses growth in time, still reads, and takes a delete and a compaction. Every member then takes
//! puts again without a further step, also if another program has taken the rest of all disks, and after a kill.

use super::machine::StoreLoss;
use super::work::{Ask, Outcome};
use super::world::{End, Event, World};
use crate::tested_core::outcome::Error;
use bytes::Bytes;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;

/// Bytes of each value. They do not compress.
const VALUE_BYTES: usize = 1_500;

/// Rounds of puts after which every disk would be full several times.
const ROUNDS_MAX: u64 = 2_000;

/// Election timeouts within which a request must succeed.
const PATIENCE_ELECTIONS: u64 = 30;

/// Runs this part.
///
/// - Errors: a broken rule.
pub(super) fn run(world: &mut World) -> Result<(), String> {
    let mut rng = Rng::new(world.options.seed ^ 0x6f76_6572_666c_6f77);
    fill(world, &mut rng)?;

    if rng.chance(60) {
        for node in world.nodes.values() {
            node.machine.volume.fill(&node.machine.disk, node.machine.store.as_deref(), 0);
        }
    }
    if rng.chance(50) {
        let member = 1 + rng.below(world.options.members);
        world.stop(member, End::Kill(StoreLoss::Unsealed))?;
        let life = world.nodes[&member].life;
        world.after(0, Event::Start { member, life });
    }

    let all = Bytes::from_static(&[0]);
    let delete = pb::DeleteRangeRequest { key: all.clone(), range_end: all, prev_kv: false };
    let read = Ask::Range(pb::RangeRequest { key: "f".into(), ..Default::default() });
    succeed(world, None, |_| read.clone())?;
    succeed(world, None, |_| Ask::Write(Request::DeleteRange(delete.clone())))?;
    // The delete may have been applied in an attempt without an answer.
    succeed(world, None, |_| read.clone())?;
    let revision = world.work.revision;
    succeed(world, None, |_| Ask::Write(Request::Compaction(pb::CompactionRequest { revision, physical: false })))?;
    for member in 1..=world.options.members {
        succeed(world, Some(member), |op| put(op, b"again".to_vec()))?;
    }

    for node in world.nodes.values() {
        node.machine.volume.clear(&node.machine.disk);
    }
    Ok(())
}

/// Writes through all members until each of them refuses.
fn fill(world: &mut World, rng: &mut Rng) -> Result<(), String> {
    let puts_per_member = 1 + rng.below(3);
    for _ in 0..ROUNDS_MAX {
        let mut asked = Vec::new();
        for member in 1..=world.options.members {
            for _ in 0..puts_per_member {
                let ask = put(world.ops.len() as u64 + 1, rng.bytes(VALUE_BYTES));
                asked.push(world.issue(u64::MAX, member, ask));
            }
        }

        let mut is_full = true;
        for op in asked {
            is_full &= outcome(world, op)? == Outcome::Refused(Error::NoSpace);
        }
        if is_full {
            return Ok(());
        }
    }
    Err("V9: growth is never refused".into())
}

fn put(op: u64, value: Vec<u8>) -> Ask {
    Ask::Write(Request::Put(pb::PutRequest { key: format!("f{op}").into(), value: value.into(), ..Default::default() }))
}

/// Repeats a request until it succeeds at `member`, or at the leader. `ask` makes it from the operation's number.
fn succeed(world: &mut World, member: Option<u64>, ask: impl Fn(u64) -> Ask) -> Result<(), String> {
    let election = world.options.election_us();
    let deadline = world.now + PATIENCE_ELECTIONS * election;
    loop {
        let (member, ask) = (member.or(world.leader()).unwrap_or(1), ask(world.ops.len() as u64 + 1));
        let op = world.issue(u64::MAX, member, ask.clone());
        let outcome = outcome(world, op)?;
        // An earlier attempt has compacted.
        if outcome.is_ok() || matches!(outcome, Outcome::Answer { result: Err(Error::Compacted), .. }) {
            return Ok(());
        }
        if world.now > deadline {
            return Err(format!("V9: on full disks, {member} answers {ask:?} with {outcome:?}"));
        }
        world.run(world.now + election)?;
    }
}

/// Runs until the client of `op` has an answer, or gives up.
fn outcome(world: &mut World, op: u64) -> Result<Outcome, String> {
    loop {
        if let Some(outcome) = &world.ops[op as usize - 1].outcome {
            return Ok(outcome.clone());
        }
        world.run(world.now + world.options.latency.max)?;
    }
}
