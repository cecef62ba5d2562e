//! Decides whether leases keep their promise: none expires before the time that a grant or a keep-alive has confirmed
//! (L1), and none is renewed after its revocation (L4).

use super::replay::{LeaseEnd, Replay};
use crate::clients::operation::{ClientRequest, Operation, Outcome};
use crate::violation::Checked;
use crate::world::World;
use mechi_proto::mechipb::command::Request;

/// A member's confirmation that a lease lives for `ttl` more seconds.
struct Promise {
    lease: i64,
    ttl: i64,
}

pub(super) fn check(world: &World, replay: &Replay) -> Checked {
    // The leader measures the TTL, and its clock may be fast. A second on that clock lasts at least this long in true
    // time.
    let fastest_second_us = 1_000_000 - 2 * world.options.skew_ppm_max();

    for (op, operation) in world.numbered_operations() {
        let Some(Promise { lease, ttl }) = promise_to(operation) else { continue };
        let Some(end) = replay.lease_ends.get(&lease) else { continue };
        let invoked_at = operation.invoked_at;
        let promised_until = invoked_at + ttl as u64 * fastest_second_us;
        let is_renewal = matches!(operation.request, ClientRequest::KeepAlive(_));

        match *end {
            LeaseEnd::Expired { committed_at } if committed_at < promised_until => {
                return Err(format!(
                    "L1: lease {lease} was renewed by operation {op} at {invoked_at} for {ttl} s and expired at \
                     {committed_at}"
                ));
            }
            LeaseEnd::Revoked { committed_at, applied_at }
                if is_renewal && invoked_at > applied_at.max(committed_at) =>
            {
                return Err(format!("L4: lease {lease} was revoked at {applied_at} and renewed by operation {op}"));
            }
            _ => {}
        }
    }
    Ok(())
}

fn promise_to(operation: &Operation) -> Option<Promise> {
    match (&operation.request, operation.outcome.as_ref()?) {
        (ClientRequest::KeepAlive(id), Outcome::Renewed(ttl)) if *ttl > 0 => Some(Promise { lease: id.0, ttl: *ttl }),
        (ClientRequest::Write(Request::LeaseGrant(grant)), Outcome::Answer { result: Ok(_), .. }) => {
            Some(Promise { lease: grant.id, ttl: grant.ttl })
        }
        _ => None,
    }
}
