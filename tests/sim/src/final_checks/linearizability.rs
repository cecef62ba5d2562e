//! Decides whether the log is a linearization of the clients' operations.
//!
//! The log must contain every acknowledged write (A1) and no refused one (K1). An operation that began after another
//! one had returned must not precede it in the log (K3). The replay has already compared the answers themselves.

use super::fail_on_first;
use super::replay::Replay;
use crate::clients::operation::{ClientRequest, Operation, Outcome};
use crate::violation::Checked;
use crate::world::World;
use mechi_checker::realtime::{self, Placed};

pub(super) fn check(world: &World, replay: &Replay) -> Checked {
    for (op, operation) in world.numbered_operations() {
        check_presence_in_log(op, operation, replay)?;
    }

    let placed = world.numbered_operations().filter_map(|(op, operation)| place_in_log(op, operation, replay));
    fail_on_first(&realtime::check("index", placed.collect()))
}

fn check_presence_in_log(op: u64, operation: &Operation, replay: &Replay) -> Checked {
    let applied = replay.applied.get(&op);
    match &operation.outcome {
        Some(Outcome::Answer { at, .. }) if applied != Some(at) => {
            Err(format!("A1: operation {op} was answered at {at} and is applied at {applied:?}"))
        }
        Some(Outcome::Refused(why)) if applied.is_some() => {
            Err(format!("K1: operation {op} was refused ({why}) and is applied at {applied:?}"))
        }
        _ => Ok(()),
    }
}

/// The position of an applied write or of a linearizable read. Other operations promise no order.
fn place_in_log(op: u64, operation: &Operation, replay: &Replay) -> Option<Placed> {
    let read_index = match (&operation.request, &operation.outcome) {
        (ClientRequest::Range(range), Some(Outcome::Read { at, .. })) if !range.serializable => Some(at),
        _ => None,
    };
    let index = read_index.or(replay.applied.get(&op))?;

    Some(Placed {
        id: op,
        position: *index as i64,
        writes: read_index.is_none(),
        invoked: operation.invoked_at,
        returned: operation.returned_at.unwrap_or(u64::MAX),
    })
}
