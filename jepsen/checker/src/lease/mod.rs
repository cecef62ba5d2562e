//! Decides whether each lease lived for at least its TTL, and ended soon after.
//!
//! The checker first sorts all evidence by lease (`record.rs`): grants, renewals, revokes, signs of life, and signs
//! that the lease is gone. It then applies these rules to each lease:
//!
//! | rule | what must hold |
//! | --- | --- |
//! | L1 | A lease does not end before its TTL, unless a client revokes it. |
//! | L2 | A lease ends soon after its TTL, unless the leader changes. |
//! | L3 | A revoke deletes the lease's keys. [The revision oracle](crate::revision) checks that. |
//! | L4 | A lease that has ended stays ended. |
//! | L5 | The remaining time grows only with a renewal or a new leader, and stays within the TTL. |
//! | L6 | The members' wall clocks have no influence: the other rules hold while faults change them. |
//! | L7 | A grant gets the id that it requests. An id is granted once while it lives, and is used only after that. |
//!
//! All times are from the clients' clock. The server acted at an unknown moment between a request and its response, so
//! each rule takes the moment that favours the server. For L1, a renewal counts from its request. For L2, it counts
//! from its response.

mod record;

use crate::history::store::{Request, Response};
use crate::history::{History, Malformed, Pair};
use crate::revision::Replay;
use crate::verdict::{Finding, Verdict};
use record::{Call, Lease, Leases};
use std::ops::Range;

/// The election timeout of a server with default flags. A new leader adds it to every lease, as in etcd.
const ELECTION_SECONDS: i64 = 1;

/// How late leases may end.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// How long after the end of its TTL a lease may still be alive.
    pub late_ns: u64,
    /// The times with no leader or a new one. A new leader restarts all TTLs.
    pub leaderless_ns: Vec<Range<u64>>,
}

/// Checks every lease of a history. If there is a `replay`, the expiries that it shows are used as further evidence.
pub fn check(history: &History, replay: Option<&Replay>, bounds: &Bounds) -> Result<Verdict, Malformed> {
    let pairs = history.pairs()?;
    let mut leases = Leases::from_pairs(&pairs);
    if let Some(replay) = replay {
        leases.add_expiries(&pairs, replay);
    }

    let mut findings = Vec::new();
    for lease in leases.iter() {
        let broken = [
            check_lives_for_its_ttl(lease),
            check_stays_ended(lease),
            check_ends_in_time(lease, bounds),
            check_remaining_time(lease),
        ];
        findings.extend(broken.into_iter().flatten());
        findings.extend(check_grants(lease));
    }
    findings.extend(pairs.iter().filter_map(check_granted_id));

    Ok(Verdict::of(findings))
}

/// L1: a lease does not end before its TTL.
fn check_lives_for_its_ttl(lease: &Lease) -> Option<Finding> {
    for absence in &lease.absences {
        let may_be_revoked = lease.revokes.iter().any(|revoke| revoke.invoked_ns < absence.returned_ns);
        if may_be_revoked {
            continue;
        }

        for renewal in &lease.renewals {
            let promised_ns = renewal.call.invoked_ns + renewal.ttl_ns;
            if renewal.call.returned_ns < absence.invoked_ns && absence.returned_ns < promised_ns {
                let text = format!(
                    "lease {} was renewed by operation {} until {promised_ns} at least, and operation {} found it gone \
                     at {}",
                    lease.id, renewal.call.op, absence.op, absence.returned_ns
                );
                return Some(Finding::new("L1", text, [renewal.call.op, absence.op]));
            }
        }
    }
    None
}

/// L4: a lease that has ended shows no sign of life, unless a client grants its id again.
fn check_stays_ended(lease: &Lease) -> Option<Finding> {
    let confirmed_revokes = lease.revokes.iter().filter(|revoke| revoke.has_returned());

    for end in confirmed_revokes.chain(&lease.absences) {
        let is_unexplained = |sign: &Call| {
            sign.invoked_ns > end.returned_ns
                && !lease.may_be_granted_during(end.invoked_ns..sign.returned_ns)
                && !lease.is_granted_by(sign.op)
        };

        if let Some(sign) = lease.signs_of_life().filter(is_unexplained).min() {
            let text = format!(
                "lease {} had ended by {} (operation {}) and lived at {} (operation {})",
                lease.id, end.returned_ns, end.op, sign.invoked_ns, sign.op
            );
            return Some(Finding::new("L4", text, [end.op, sign.op]));
        }
    }
    None
}

/// L2: a lease shows no sign of life long after its TTL has run out.
fn check_ends_in_time(lease: &Lease, bounds: &Bounds) -> Option<Finding> {
    for sign in lease.signs_of_life() {
        let earlier_renewals = lease.renewals.iter().filter(|renewal| renewal.call.invoked_ns < sign.invoked_ns);
        let Some(expiry_ns) = earlier_renewals.map(|renewal| renewal.call.returned_ns + renewal.ttl_ns).max() else {
            continue;
        };
        let deadline_ns = expiry_ns.saturating_add(bounds.late_ns);
        if sign.invoked_ns <= deadline_ns || lease.is_granted_by(sign.op) {
            continue;
        }

        let last_renewal_ns = expiry_ns.saturating_sub(lease.ttl_ns());
        let may_have_new_leader = bounds.leaderless_ns.iter().any(|leaderless| {
            leaderless.start < sign.invoked_ns && leaderless.end.saturating_add(bounds.late_ns) > last_renewal_ns
        });
        if may_have_new_leader || lease.has_unconfirmed_renewal_before(sign.invoked_ns) {
            continue;
        }

        let text = format!(
            "lease {} was to end by {deadline_ns} and lived at {} (operation {})",
            lease.id, sign.invoked_ns, sign.op
        );
        return Some(Finding::new("L2", text, [sign.op]));
    }
    None
}

/// L5: the remaining time grows only with a renewal, or once with each new leader, which restarts the lease from its
/// last checkpointed TTL. The remaining time never exceeds the TTL by more than an election timeout.
fn check_remaining_time(lease: &Lease) -> Option<Finding> {
    // The first reading since the last renewal, and how often the remaining time has grown since.
    let mut baseline = lease.readings.first()?;
    let mut growths = 0;

    for (previous, current) in lease.readings.iter().zip(&lease.readings[1..]) {
        if lease.may_be_renewed_during(previous.call.invoked_ns..current.call.returned_ns) {
            baseline = current;
            growths = 0;
        } else if current.seconds > previous.seconds {
            growths += 1;

            // One growth is always allowed: a new leader's term may be known before that leader restarts the TTLs.
            let new_leaders = current.term.saturating_sub(baseline.term).max(1);
            if growths > new_leaders {
                let text = format!(
                    "what was left of lease {} grew {growths} times without a renewal, by operation {} to {} s",
                    lease.id, current.call.op, current.seconds
                );
                return Some(Finding::new("L5", text, [baseline.call.op, current.call.op]));
            }
        }

        if !lease.grants.is_empty() && current.seconds > lease.possible_ttl_seconds + ELECTION_SECONDS {
            let text = format!(
                "operation {} found {} s left of lease {}, which was granted {} s",
                current.call.op, current.seconds, lease.id, lease.possible_ttl_seconds
            );
            return Some(Finding::new("L5", text, [current.call.op]));
        }
    }
    None
}

/// L7: the id of a live lease is not granted again, and only granted ids are used.
fn check_grants(lease: &Lease) -> Vec<Finding> {
    let id = lease.id;
    let mut grants = lease.grants.clone();
    grants.sort_unstable();

    let mut findings = Vec::new();
    for (first, second) in grants.iter().zip(grants.iter().skip(1)) {
        let may_be_revoked = lease.revokes.iter().any(|revoke| revoke.overlaps(first.invoked_ns..second.returned_ns));
        let was_found_gone = lease.absences.iter().any(|absence| absence.returned_ns > first.invoked_ns);
        let may_have_expired = second.returned_ns.saturating_sub(first.returned_ns) > lease.ttl_ns();

        if !(may_be_revoked || was_found_gone || may_have_expired) {
            let text =
                format!("lease {id} was granted by operation {} and again by {}, while it lived", first.op, second.op);
            findings.push(Finding::new("L7", text, [first.op, second.op]));
        }
    }

    let was_never_granted = grants.is_empty() && !lease.has_unconfirmed_grant;
    if was_never_granted && let Some(put) = lease.puts.first() {
        let text = format!("operation {} used lease {id}, which was never granted", put.op);
        findings.push(Finding::new("L7", text, [put.op]));
    }
    findings
}

/// L7: a grant gets the id that it requests. If it requests the id 0, the server chooses one.
fn check_granted_id(pair: &Pair<'_>) -> Option<Finding> {
    let (Request::LeaseGrant(request), Response::LeaseGrant(response)) = (pair.request()?, pair.response()?) else {
        return None;
    };
    if request.id == 0 || request.id == response.id {
        return None;
    }

    let text = format!("operation {} requested lease {} and got {}", pair.id(), request.id, response.id);
    Some(Finding::new("L7", text, [pair.id()]))
}
