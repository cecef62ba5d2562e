//! Applies grants, revokes, expiries and checkpoints of leases.

use super::Outcomes;
use super::state::State;
use crate::lease::LeaseEvent;
use crate::limits::LEASE_TTL_MAX;
use crate::outcome::{Error, Response};
use crate::types::{Index, LeaseId, Term};
use mechi_proto::{etcdserverpb as pb, mechipb};

/// Grants the lease with the id and the TTL that the server chose.
///
/// - Errors, in etcd's order: [`Error::LeaseNotFound`] for id 0, [`Error::LeaseTtlTooLarge`], [`Error::LeaseExists`].
pub(super) fn grant(
    state: &mut State,
    request: &pb::LeaseGrantRequest,
    index: Index,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    let &pb::LeaseGrantRequest { ttl, id } = request;
    if id == 0 {
        return Err(Error::LeaseNotFound);
    }
    if ttl > LEASE_TTL_MAX {
        return Err(Error::LeaseTtlTooLarge);
    }
    if state.leases.get(LeaseId(id)).is_some() {
        return Err(Error::LeaseExists);
    }
    state.leases.grant(LeaseId(id), ttl, index);
    out.lease_events.push(LeaseEvent::Granted { id: LeaseId(id), ttl, grant_index: index });
    let header = super::header(state.mvcc.revision());
    Ok(Response::LeaseGrant(pb::LeaseGrantResponse { header, id, ttl, error: String::new() }))
}

/// Revokes the lease: its keys are deleted, ascending, in one revision.
pub(super) fn revoke(state: &mut State, id: LeaseId, out: &mut Outcomes) -> Result<Response, Error> {
    let lease = state.leases.revoke(id).ok_or(Error::LeaseNotFound)?;
    out.counts.deletes += lease.keys().len() as u64;
    out.counts.txns += u64::from(lease.keys().len() > 1);
    let mut write = state.mvcc.write();
    for key in lease.keys() {
        write.delete(key);
    }
    out.lease_events.push(LeaseEvent::Revoked { id, grant_index: lease.grant_index });
    Ok(Response::LeaseRevoke(pb::LeaseRevokeResponse { header: super::header(state.mvcc.revision()) }))
}

/// Ends a lease that the leader found overdue, unless its id was granted again since, or the expiry is of another term:
/// a former leader does not know of later renewals.
pub(super) fn expire(
    state: &mut State,
    expiry: &mechipb::LeaseExpire,
    term: Term,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    let id = LeaseId(expiry.id);
    let current = state.leases.get(id).is_some_and(|lease| lease.grant_index == expiry.grant_index);
    if current && expiry.term == term {
        revoke(state, id, out)?;
    }
    Ok(Response::Internal)
}

/// Stores how long leases have left, so that the next leader does not give them their whole time again; 0 clears it.
pub(super) fn checkpoint(
    state: &mut State,
    request: &pb::LeaseCheckpointRequest,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    for &pb::LeaseCheckpoint { id, remaining_ttl } in &request.checkpoints {
        // A lease may have ended meanwhile; the others still get their checkpoints.
        if let Some(lease) = state.leases.checkpoint(LeaseId(id), remaining_ttl) {
            out.lease_events.push(LeaseEvent::Checkpointed {
                id: LeaseId(id),
                grant_index: lease.grant_index,
                remaining_ttl: lease.remaining_ttl,
            });
        }
    }
    Ok(Response::Internal)
}
