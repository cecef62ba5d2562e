//! Decides whether everything that clients saw, and the final state of every member, follows from the committed log.
//!
//! The simulator knows the log, so it need not search for a linearization. It replays the log into a model of the
//! store, and compares the history with the result.

mod replay;
mod linearizability;
mod watches;
mod leases;
mod final_state;

use crate::violation::Checked;
use crate::world::World;
use mechi_checker::verdict::Finding;
use replay::Replay;

/// Checks a run that has healed and come to rest.
pub(crate) fn check(world: &World) -> Checked {
    let replay = Replay::run(world)?;

    linearizability::check(world, &replay)?;
    watches::check(world, &replay)?;
    leases::check(world, &replay)?;
    final_state::check(world, &replay)
}

fn fail_on_first(findings: &[Finding]) -> Checked {
    findings.first().map_or(Ok(()), |finding| Err(finding.to_string()))
}
