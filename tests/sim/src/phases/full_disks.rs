//! Decides whether a cluster recovers from full disks (V10).
//!
//! The cluster must refuse new data before its disks are completely full, still serve reads, and accept a delete and a
//! compaction. Every member must then accept puts again, without further intervention. This must work even if another
//! program has taken the remaining space on all disks, or if a member was killed. But a member that had puts left to
//! store on such a disk may wait until the other program's files are removed.
//!
//! A put that has timed out may still be applied after the delete, and fill the disks again. Only then must the
//! operator delete a second time.

use super::staging::{TimeLimit, wait_for_leader, wait_for_outcome};
use crate::clients::operation::{ClientRequest, Outcome, PROBE_CLIENT};
use crate::process::Process;
use crate::tested_core::limits::REQUEST_TIMEOUT_MS;
use crate::tested_core::outcome::Error;
use crate::violation::Checked;
use crate::world::{Exit, World};
use bytes::Bytes;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;

/// Bytes of each value. They are random, so they do not compress.
const VALUE_BYTES: usize = 1_500;

/// The most rounds of puts to try. They are enough to fill every disk several times over.
const ROUNDS_MAX: u64 = 2_000;

/// Election timeouts within which a request must succeed.
const DEADLINE_ELECTION_TIMEOUTS: u64 = 30;

const ELECTION_ON_FULL_DISKS: TimeLimit = TimeLimit { rule: "V10", election_timeouts: DEADLINE_ELECTION_TIMEOUTS };

pub(super) fn check_recovery(world: &mut World) -> Checked {
    let mut rng = Rng::new(world.options.seed ^ 0x6f76_6572_666c_6f77);
    let first_put = world.next_op();
    write_until_refused(world, &mut rng)?;
    let has_put_timed_out =
        (first_put..world.next_op()).any(|op| world.operation(op).outcome == Some(Outcome::Unknown));

    let last_index = world.processes().map(|(_, process)| process.last_index()).max();
    let is_at_rest =
        |process: &Process| Some(process.state.applied_index) == last_index && process.keeper_backlog().is_none();
    let is_busy = |member: &u64| !world.nodes[member].process.as_ref().is_some_and(is_at_rest);
    let busy: Vec<u64> = world.member_ids().filter(is_busy).collect();
    if rng.chance(60) {
        for node in world.nodes.values() {
            node.machine.fill_disk(0);
        }
    }
    if rng.chance(50) {
        let member = 1 + rng.below(world.options.members);
        world.stop(member, Exit::KILL)?;
        world.schedule_start(0, member);
    }

    delete_and_compact(world)?;
    remove_foreign_files(world, busy);
    if let Err(violation) = put_through_each_member(world) {
        if !has_late_put(world)? {
            return Err(violation);
        }
        delete_and_compact(world)?;
        put_through_each_member(world)?;
    }

    remove_foreign_files(world, world.member_ids());
    if has_put_timed_out {
        delete_late_puts(world)?;
    }
    Ok(())
}

fn remove_foreign_files(world: &World, members: impl IntoIterator<Item = u64>) {
    for member in members {
        let machine = &world.nodes[&member].machine;
        machine.space.remove_foreign_files(&machine.disk);
    }
}

/// A member waits longer than the simulated clients, so it may resend their puts even after the cluster has recovered.
/// Waits until the members have given up, and deletes what those puts have written. Later phases need room for writes.
fn delete_late_puts(world: &mut World) -> Checked {
    let slowest_millisecond_us = 1_000 + world.options.skew_ppm_max().div_ceil(1_000);
    world.run_for(REQUEST_TIMEOUT_MS * slowest_millisecond_us + 3 * world.options.election_us())?;

    if has_late_put(world)? {
        delete_and_compact(world)?;
        put_through_each_member(world)?;
    }
    Ok(())
}

/// Writes through all members until they refuse every put of a round, because their data has filled the disks.
///
/// A disk that only appears full does not count. It may hold so little data that deleting all of it frees less than the
/// free space that growth needs, and the member is then right to refuse puts for as long as another program takes the
/// rest.
fn write_until_refused(world: &mut World, rng: &mut Rng) -> Checked {
    let puts_per_member = 1 + rng.below(3);
    for _ in 0..ROUNDS_MAX {
        let mut puts = Vec::new();
        for member in world.member_ids() {
            for _ in 0..puts_per_member {
                let request = put(world.next_op(), rng.bytes(VALUE_BYTES));
                puts.push(world.issue(PROBE_CLIENT, member, request));
            }
        }

        let mut are_all_refused = true;
        for op in puts {
            are_all_refused &= wait_for_outcome(world, op)? == Outcome::Refused(Error::NoSpace);
        }
        if !are_all_refused {
            continue;
        }

        if !has_any_disk_appeared_full_lately(world) {
            return Ok(());
        }
        world.run_for(world.options.election_us())?;
    }
    Err("V10: growth is never refused".into())
}

fn has_any_disk_appeared_full_lately(world: &World) -> bool {
    world.processes().any(|(id, process)| {
        let now = world.nodes[&id].clock.monotonic(world.now);
        process.has_disk_appeared_full_lately(now)
    })
}

/// Makes room as an operator would.
fn delete_and_compact(world: &mut World) -> Checked {
    let read = |_| ClientRequest::Range(pb::RangeRequest { key: "f".into(), ..Default::default() });
    retry_until_ok(world, None, read)?;

    let unbounded = Bytes::from_static(&[0]);
    let delete_all = pb::DeleteRangeRequest { key: unbounded.clone(), range_end: unbounded, prev_kv: false };
    retry_until_ok(world, None, |_| ClientRequest::Write(Request::DeleteRange(delete_all.clone())))?;

    // Read again to learn the newest revision, since the delete may have been applied by an attempt that got no answer.
    retry_until_ok(world, None, read)?;
    let revision = world.workload.revision;
    let compact = |_| ClientRequest::Write(Request::Compaction(pb::CompactionRequest { revision, physical: false }));
    retry_until_ok(world, None, compact)?;
    Ok(())
}

fn put_through_each_member(world: &mut World) -> Checked {
    for member in world.member_ids() {
        retry_until_ok(world, Some(member), |op| put(op, b"again".to_vec()))?;
    }
    Ok(())
}

/// Whether one of the puts that filled the disks was applied after the delete.
fn has_late_put(world: &mut World) -> Checked<bool> {
    let list = pb::RangeRequest { key: "f".into(), range_end: "g".into(), ..Default::default() };
    let outcome = retry_until_ok(world, None, |_| ClientRequest::Range(list.clone()))?;

    let Outcome::Read { result: Ok(listed), .. } = outcome else { unreachable!("a list has ended with {outcome:?}") };
    Ok(listed.kvs.iter().any(|kv| kv.value.len() == VALUE_BYTES))
}

/// Builds a put whose key is unique to the operation `op`.
fn put(op: u64, value: Vec<u8>) -> ClientRequest {
    let put = pb::PutRequest { key: format!("f{op}").into(), value: value.into(), ..Default::default() };
    ClientRequest::Write(Request::Put(put))
}

/// Repeats a request until it succeeds. It is sent to `member`, or to the current leader if `member` is `None`.
fn retry_until_ok(
    world: &mut World,
    member: Option<u64>,
    request_for_op: impl Fn(u64) -> ClientRequest,
) -> Checked<Outcome> {
    let election_timeout = world.options.election_us();
    let deadline = world.now + DEADLINE_ELECTION_TIMEOUTS * election_timeout;

    loop {
        let member = match member.or(world.leader()) {
            Some(member) => member,
            None => wait_for_leader(world, &[], ELECTION_ON_FULL_DISKS)?,
        };
        let request = request_for_op(world.next_op());
        let op = world.issue(PROBE_CLIENT, member, request.clone());
        let outcome = wait_for_outcome(world, op)?;

        let has_compacted_earlier = matches!(outcome, Outcome::Answer { result: Err(Error::Compacted), .. });
        if outcome.is_ok() || has_compacted_earlier {
            return Ok(outcome);
        }
        if world.now > deadline {
            return Err(format!("V10: on full disks, {member} answers {request:?} with {outcome:?}"));
        }
        world.run_for(election_timeout)?;
    }
}
