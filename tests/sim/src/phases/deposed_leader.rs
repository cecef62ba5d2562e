//! Stages the worst case for reads and keep-alives: a member has been deposed, and still believes that it leads.
//!
//! The leader is paused and cut off. Its successor revokes a lease, and takes a write. The old leader then wakes up to
//! a keep-alive of that lease and to a linearizable read, before its clock has ticked. It must not answer either from
//! its own state. The final checks judge the answers (L4, and linearizability).

use super::liveness::ELECTION;
use super::staging::{disconnect, reconnect_all, wait_for_leader, wait_for_outcome};
use crate::clients::operation::{ClientRequest, PROBE_CLIENT};
use crate::tested_core::types::LeaseId;
use crate::violation::Checked;
use crate::world::World;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;

/// The clients' leases count up from 1, and never reach this id.
const LEASE: i64 = 1 << 40;

/// The lease must outlast the whole phase.
const TTL_SECONDS: i64 = 3_600;

/// Stages the case in a healed cluster, if it has enough voters, and restores the network at the end.
pub(super) fn stage(world: &mut World) -> Checked {
    if world.raft.configuration().voters.len() < 3 {
        return Ok(());
    }

    let avoider = Vec::from_iter(world.options.avoider);
    let deposed = wait_for_leader(world, &avoider, ELECTION)?;
    write(world, deposed, Request::LeaseGrant(pb::LeaseGrantRequest { id: LEASE, ttl: TTL_SECONDS }))?;

    for peer in world.peers_of(deposed) {
        disconnect(world, deposed, peer);
    }
    world.pause(deposed);

    let successor = wait_for_leader(world, &[avoider, vec![deposed]].concat(), ELECTION)?;
    write(world, successor, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE }))?;
    let put = world.issue_probe_put(successor);
    wait_for_outcome(world, put)?;

    let unbounded = Bytes::from_static(&[0]);
    let all_keys = pb::RangeRequest { key: unbounded.clone(), range_end: unbounded, ..Default::default() };
    let read = world.issue(PROBE_CLIENT, deposed, ClientRequest::Range(all_keys));
    let keep_alive = world.issue(PROBE_CLIENT, deposed, ClientRequest::KeepAlive(LeaseId(LEASE)));
    world.run_for(world.options.latency.max)?;

    world.resume(deposed);
    wait_for_outcome(world, read)?;
    wait_for_outcome(world, keep_alive)?;
    reconnect_all(world);
    Ok(())
}

/// Sends a write to a leader that has a quorum. V2: it must succeed.
fn write(world: &mut World, leader: u64, request: Request) -> Checked {
    let op = world.issue(PROBE_CLIENT, leader, ClientRequest::Write(request));
    let outcome = wait_for_outcome(world, op)?;
    if !outcome.is_ok() {
        return Err(format!("V2: the leader {leader} answers {:?} with {outcome:?}", world.operation(op).request));
    }
    Ok(())
}
