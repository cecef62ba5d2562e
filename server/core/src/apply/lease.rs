//! Applies grants, revokes, expiries and checkpoints of leases.

use super::Outcomes;
use super::state::State;
use crate::lease::LeaseEvent;
use crate::limits::LEASE_TTL_MAX;
use crate::outcome::{Error, Response};
use crate::types::{Index, LeaseId, Term};
use mechi_proto::{etcdserverpb as pb, mechipb};

/// Grants a lease, with the id and the TTL that the server has chosen. `index` is the entry's raft index.
///
/// # Errors
///
/// In etcd's order: [`Error::LeaseNotFound`] for the id 0, [`Error::LeaseTtlTooLarge`], [`Error::LeaseExists`].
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

/// Revokes a lease, and deletes its keys in one revision, ascending.
pub(super) fn revoke(state: &mut State, id: LeaseId, out: &mut Outcomes) -> Result<Response, Error> {
    let lease = state.leases.revoke(id).ok_or(Error::LeaseNotFound)?;
    out.lease_events.push(LeaseEvent::Revoked { id, grant_index: lease.grant_index });

    let mut write = state.mvcc.write();
    for key in lease.keys() {
        let existed = write.delete(key);
        debug_assert!(existed, "only live keys are attached to a lease");
    }

    // etcd's metrics count one delete for each key, plus one txn if the lease had several keys.
    let key_count = lease.keys().len() as u64;
    out.counts.deletes += key_count;
    if key_count > 1 {
        out.counts.txns += 1;
    }

    Ok(Response::LeaseRevoke(pb::LeaseRevokeResponse { header: super::header(state.mvcc.revision()) }))
}

/// Ends a lease that the leader has found overdue. `term` is the term of the raft entry that contains the expiry. An
/// outdated expiry does nothing.
pub(super) fn expire(
    state: &mut State,
    expiry: &mechipb::LeaseExpire,
    term: Term,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    let id = LeaseId(expiry.id);

    // The lease may have ended since, and its id may have been granted again.
    let is_same_grant = state.leases.get(id).is_some_and(|lease| lease.grant_index == expiry.grant_index);
    // A former leader's expiry may reach the log in a later term, when the new leader may already have renewed the
    // lease.
    let is_same_term = expiry.term == term;

    if is_same_grant && is_same_term {
        revoke(state, id, out)?;
    }
    Ok(Response::Internal)
}

/// Stores how long leases have left, so that the next leader does not give them their whole TTL again. A remaining time
/// of 0 clears a lease's checkpoint.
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
