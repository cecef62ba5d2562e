//! The phases of a run: load under faults, healing, the probes of liveness, and the final checks.
//!
//! A run also fails if it was too quiet to prove anything, since a cluster that does nothing violates no safety rule.

mod staging;
mod liveness;
mod handover;
mod deposed_leader;
mod full_disks;

use crate::clients::operation::Outcome;
use crate::final_checks;
use crate::report::{Stats, TOO_QUIET};
use crate::tested_core::outcome::Error;
use crate::violation::Checked;
use crate::world::World;
use crate::world::faults::EFFECTIVE_FAULTS_MIN;

/// The smallest number of client operations in a run.
const OPERATIONS_MIN: u64 = 1_000;

/// The smallest percentage of successful operations.
const OK_PERCENT_MIN: u64 = 60;

/// The time limit of the load phase, in election timeouts per planned fault.
const ELECTION_TIMEOUTS_PER_FAULT_MAX: u64 = 8;

/// The time that a crash during a membership change adds to that limit, in election timeouts: up to two of downtime,
/// and two for an election. These crashes are not planned, and go on after the planned faults.
const ELECTION_TIMEOUTS_PER_CRASH_MAX: u64 = 4;

/// The time that each fault beyond the planned ones adds to that limit: the longest gap between two faults.
const ELECTION_TIMEOUTS_PER_EXTRA_FAULT_MAX: u64 = 3;

/// The load may last this many times longer on small disks, where members slow writes down on purpose.
const SMALL_DISK_SLOWDOWN_MAX: u64 = 3;

/// Runs a simulation to its end, or to its first violation.
pub(crate) fn run(world: &mut World) -> Checked {
    run_load(world)?;
    let mut has_enough_successes = is_success_rate_enough(world);
    heal(world)?;

    handover::check_worst_case(world)?;
    liveness::check_members_converge(world)?;
    liveness::wait_for_pending_requests(world)?;
    liveness::check_every_member_serves(world)?;
    if world.options.stages_deposed_leader {
        deposed_leader::stage(world)?;
        liveness::check_members_converge(world)?;
    }
    liveness::check_membership_changes(world)?;

    // The probes so far may have raised the success rate. The next phase provokes refusals on purpose.
    has_enough_successes |= is_success_rate_enough(world);
    if !world.options.disk_units.is_empty() {
        full_disks::check_recovery(world)?;
    }

    liveness::check_leases_expire(world)?;
    liveness::check_watchers_catch_up(world)?;
    liveness::check_keepers_finish(world)?;

    final_checks::check(world)?;
    check_enough_happened(world, has_enough_successes)
}

/// Runs clients and faults until the run has had its planned operations and faults.
///
/// V4: by a deadline, the run must have had its faults and the smallest number of operations. The deadline does not
/// grow with the planned operations, so a run that has planned more may end without them.
fn run_load(world: &mut World) -> Checked {
    let election_timeout = world.options.election_us();
    let slowdown = if world.options.disk_units.is_empty() { 1 } else { SMALL_DISK_SLOWDOWN_MAX };
    let planned_timeouts = world.options.faults * ELECTION_TIMEOUTS_PER_FAULT_MAX * slowdown;

    while needs_more_load(world, world.options.operations) && !world.plan.is_over(world.now) {
        world.run_for(election_timeout)?;

        let crash_timeouts = world.crashes_in_changes * ELECTION_TIMEOUTS_PER_CRASH_MAX;
        let extra_timeouts = world.faults.extra_count(&world.options) * ELECTION_TIMEOUTS_PER_EXTRA_FAULT_MAX;
        let deadline = (planned_timeouts + crash_timeouts + extra_timeouts) * election_timeout;
        if world.now <= deadline {
            continue;
        }
        if needs_more_load(world, OPERATIONS_MIN) {
            return Err(format!("V4: the work is not done after {} ms", deadline / 1_000));
        }
        break;
    }

    world.is_under_load = false;
    Ok(())
}

fn needs_more_load(world: &World, wanted_operations: u64) -> bool {
    let lacks_operations = (world.operations.len() as u64) < wanted_operations;
    lacks_operations || !world.faults.is_over() || (world.plan.omits_nothing() && can_load_raise_success_rate(world))
}

/// Whether the success rate is too low only because of refusals that end after a while.
fn can_load_raise_success_rate(world: &World) -> bool {
    let stats = Stats::collect(world);
    let outcomes = world.operations.iter().filter_map(|operation| operation.outcome.as_ref());
    let temporary_refusals = outcomes.filter(|outcome| is_temporary_refusal(outcome)).count() as u64;

    !are_enough(stats.ok, stats.operations) && are_enough(stats.ok, stats.operations - temporary_refusals)
}

/// Stopped members start again, full disks get room, and the clients keep changing the quota rules.
fn is_temporary_refusal(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Refused(Error::Stopped | Error::NoSpace)
            | Outcome::Answer { result: Err(Error::QuotaExceeded(_)), .. }
    )
}

fn is_success_rate_enough(world: &World) -> bool {
    let stats = Stats::collect(world);
    are_enough(stats.ok, stats.operations)
}

fn are_enough(successes: u64, operations: u64) -> bool {
    successes * 100 >= operations * OK_PERCENT_MIN
}

/// Ends all faults, and measures the time until the members agree.
fn heal(world: &mut World) -> Checked {
    world.heal()?;

    let healed_at = world.now;
    liveness::check_members_converge(world)?;
    world.counters.healing_us = world.now - healed_at;
    Ok(())
}

/// Fails a run that had too few operations, faults or watch events, unless its plan has left some out.
fn check_enough_happened(world: &World, has_enough_successes: bool) -> Checked {
    let stats = Stats::collect(world);
    let is_enough = stats.operations >= OPERATIONS_MIN
        && has_enough_successes
        && stats.faults >= EFFECTIVE_FAULTS_MIN
        && stats.watch_events > 0;

    if world.plan.omits_nothing() && !is_enough {
        return Err(format!("{TOO_QUIET}: {stats}"));
    }
    Ok(())
}
