//! What a history shows about each lease: the operations that granted, renewed, used, or revoked it, or found it
//! missing.

use crate::history::store::{Request, Response, branch};
use crate::history::{Kind, Pair, SECOND_NS};
use crate::revision::Replay;
use crate::sightings::Sightings;
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as TxnOp;
use std::collections::BTreeMap;
use std::ops::Range;

/// An operation, and the times between which the server acted on it. Calls are ordered by their starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Call {
    pub(super) invoked_ns: u64,
    /// `u64::MAX` if the outcome is unknown.
    pub(super) returned_ns: u64,
    pub(super) op: u64,
}

impl Call {
    pub(super) fn has_returned(&self) -> bool {
        self.returned_ns != u64::MAX
    }

    /// Whether the server can have acted on the call within `period_ns`.
    pub(super) fn overlaps(&self, period_ns: Range<u64>) -> bool {
        self.returned_ns > period_ns.start && self.invoked_ns < period_ns.end
    }
}

/// A successful grant or keep-alive, which starts the TTL anew.
pub(super) struct Renewal {
    pub(super) call: Call,
    pub(super) ttl_ns: u64,
}

/// A response to a time-to-live request for a living lease.
pub(super) struct Reading {
    pub(super) call: Call,
    /// How long the lease had left.
    pub(super) seconds: i64,
    /// The raft term of the member that responded.
    pub(super) term: u64,
}

/// The evidence about one lease id. Each list has its operations in the order of their starts.
#[derive(Default)]
pub(super) struct Lease {
    pub(super) id: i64,

    /// The successful grants. An id can be granted again after its lease has ended.
    pub(super) grants: Vec<Call>,
    /// Whether a grant of unknown outcome may have created the lease.
    pub(super) has_unconfirmed_grant: bool,
    /// The longest TTL of a successful grant.
    confirmed_ttl_seconds: i64,
    /// The longest TTL of a grant that succeeded or may have.
    pub(super) possible_ttl_seconds: i64,

    pub(super) renewals: Vec<Renewal>,
    /// The start of each grant or keep-alive that may have renewed the lease without a response.
    unconfirmed_renewals_ns: Vec<u64>,
    pub(super) readings: Vec<Reading>,
    /// The successful puts that attached a key to the lease.
    pub(super) puts: Vec<Call>,

    /// The revokes that succeeded or may have.
    pub(super) revokes: Vec<Call>,
    /// The responses which show that the lease did not exist. Absences inferred from the replay's expiries are appended
    /// at the end, out of order.
    pub(super) absences: Vec<Call>,
}

impl Lease {
    /// The longest TTL of a successful grant.
    pub(super) fn ttl_ns(&self) -> u64 {
        seconds_to_ns(self.confirmed_ttl_seconds)
    }

    /// The operations that succeed only while the lease lives.
    pub(super) fn signs_of_life(&self) -> impl Iterator<Item = Call> {
        let readings = self.readings.iter().map(|reading| reading.call);
        let renewals = self.renewals.iter().map(|renewal| renewal.call);
        readings.chain(self.puts.iter().copied()).chain(renewals)
    }

    pub(super) fn is_granted_by(&self, op: u64) -> bool {
        self.grants.iter().any(|grant| grant.op == op)
    }

    pub(super) fn may_be_granted_during(&self, period_ns: Range<u64>) -> bool {
        self.has_unconfirmed_grant || self.grants.iter().any(|grant| grant.overlaps(period_ns.clone()))
    }

    pub(super) fn may_be_renewed_during(&self, period_ns: Range<u64>) -> bool {
        self.renewals.iter().any(|renewal| renewal.call.overlaps(period_ns.clone()))
            || self.has_unconfirmed_renewal_before(period_ns.end)
    }

    /// Whether a renewal without a response started before `time_ns`. It can take effect at any later time.
    pub(super) fn has_unconfirmed_renewal_before(&self, time_ns: u64) -> bool {
        self.unconfirmed_renewals_ns.iter().any(|invoked_ns| *invoked_ns < time_ns)
    }
}

/// How a request ended, as far as leases are concerned.
#[derive(Clone, Copy)]
enum Outcome<'a> {
    Success(&'a Response),
    /// The server refused the request because its lease does not exist.
    LeaseNotFound,
    /// The request has no response for another reason, and had no effect.
    Failure,
    Unknown,
}

impl<'a> Outcome<'a> {
    fn of(pair: &Pair<'a>) -> Self {
        if let Some(response) = pair.response() {
            return Self::Success(response);
        }

        let error = pair.done.error.as_deref().unwrap_or_default();
        match pair.done.kind {
            Kind::Info => Self::Unknown,
            Kind::Fail if error.contains("requested lease not found") => Self::LeaseNotFound,
            _ => Self::Failure,
        }
    }
}

/// The evidence about all leases of a history.
#[derive(Default)]
pub(super) struct Leases {
    by_id: BTreeMap<i64, Lease>,
}

impl Leases {
    /// Collects what the requests and responses show.
    pub(super) fn from_pairs(pairs: &[Pair<'_>]) -> Self {
        let mut leases = Self::default();
        for pair in pairs {
            let Some(request) = pair.request() else { continue };
            let call = Call { invoked_ns: pair.invoked_ns(), returned_ns: pair.returned_ns(), op: pair.id() };
            let outcome = Outcome::of(pair);

            match request {
                Request::LeaseGrant(grant) => leases.add_grant(grant, call, outcome),
                Request::LeaseKeepAlive(keep_alive) => leases.add_keep_alive(keep_alive.id, call, outcome),
                Request::LeaseRevoke(revoke) => leases.add_revoke(revoke.id, call, outcome),
                Request::LeaseTimeToLive(query) => {
                    let term = pair.done.raft_term.unwrap_or_default();
                    leases.add_time_to_live(query.id, call, outcome, term);
                }
                Request::Put(put) => leases.add_put(put, call, outcome),
                Request::Txn(txn) => leases.add_txn(txn, call, outcome),
                Request::Range(_) | Request::DeleteRange(_) | Request::Compaction(_) => {}
            }
        }
        leases
    }

    /// The leases in the order of their ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.by_id.values()
    }

    fn lease(&mut self, id: i64) -> &mut Lease {
        self.by_id.entry(id).or_insert_with(|| Lease { id, ..Lease::default() })
    }

    fn add_grant(&mut self, request: &pb::LeaseGrantRequest, call: Call, outcome: Outcome<'_>) {
        match outcome {
            Outcome::Success(Response::LeaseGrant(response)) => {
                let lease = self.lease(response.id);
                lease.grants.push(call);
                lease.renewals.push(Renewal { call, ttl_ns: seconds_to_ns(response.ttl) });
                lease.confirmed_ttl_seconds = lease.confirmed_ttl_seconds.max(response.ttl);
                lease.possible_ttl_seconds = lease.possible_ttl_seconds.max(response.ttl);
            }
            Outcome::Unknown => {
                let lease = self.lease(request.id);
                lease.has_unconfirmed_grant = true;
                lease.unconfirmed_renewals_ns.push(call.invoked_ns);
                lease.possible_ttl_seconds = lease.possible_ttl_seconds.max(request.ttl);
            }
            _ => {}
        }
    }

    fn add_keep_alive(&mut self, id: i64, call: Call, outcome: Outcome<'_>) {
        let lease = self.lease(id);
        match outcome {
            Outcome::Success(Response::LeaseKeepAlive(response)) if response.ttl > 0 => {
                lease.renewals.push(Renewal { call, ttl_ns: seconds_to_ns(response.ttl) });
            }
            // The server reports a missing lease with a TTL of 0.
            Outcome::Success(_) | Outcome::LeaseNotFound => lease.absences.push(call),
            // Clients record a keep-alive without a response as failed, but it may still have renewed the lease.
            Outcome::Failure | Outcome::Unknown => lease.unconfirmed_renewals_ns.push(call.invoked_ns),
        }
    }

    fn add_revoke(&mut self, id: i64, call: Call, outcome: Outcome<'_>) {
        let lease = self.lease(id);
        match outcome {
            Outcome::Success(_) | Outcome::Unknown => lease.revokes.push(call),
            Outcome::LeaseNotFound => lease.absences.push(call),
            Outcome::Failure => {}
        }
    }

    fn add_time_to_live(&mut self, id: i64, call: Call, outcome: Outcome<'_>, term: u64) {
        let Outcome::Success(Response::LeaseTimeToLive(response)) = outcome else { return };

        // The server reports a missing lease with a TTL of -1.
        let lease = self.lease(id);
        if response.ttl < 0 {
            lease.absences.push(call);
        } else {
            lease.readings.push(Reading { call, seconds: response.ttl, term });
        }
    }

    fn add_put(&mut self, put: &pb::PutRequest, call: Call, outcome: Outcome<'_>) {
        if put.lease == 0 {
            return;
        }

        let lease = self.lease(put.lease);
        match outcome {
            Outcome::Success(_) => lease.puts.push(call),
            Outcome::LeaseNotFound => lease.absences.push(call),
            Outcome::Failure | Outcome::Unknown => {}
        }
    }

    /// Adds the puts of the branch that a successful transaction took, except those in nested transactions.
    fn add_txn(&mut self, txn: &pb::TxnRequest, call: Call, outcome: Outcome<'_>) {
        let Outcome::Success(Response::Txn(response)) = outcome else { return };

        for op in branch(txn, response.succeeded) {
            if let Some(TxnOp::RequestPut(put)) = &op.request {
                self.add_put(put, call, outcome);
            }
        }
    }

    /// Adds the expiries that the replay shows: revisions that delete the keys of a lease, and that no client wrote.
    ///
    /// The lease ended at some point between two times: the latest start of any earlier revision's writer, and the
    /// first response that names the expiry's revision or a later one.
    pub(super) fn add_expiries(&mut self, pairs: &[Pair<'_>], replay: &Replay) {
        let sightings = Sightings::from_pairs(pairs);
        let invoked_ns_by_op: BTreeMap<u64, u64> = pairs.iter().map(|pair| (pair.id(), pair.invoked_ns())).collect();

        let mut latest_writer_start_ns = 0;
        // Stop at `replay.certain_through`. After it, the replay has guessed writers, so a revision that looks like an
        // expiry may have had another cause.
        for revision in 1..=replay.certain_through {
            if let Some(writer) = replay.writers.get(&revision) {
                latest_writer_start_ns = latest_writer_start_ns.max(invoked_ns_by_op[writer]);
                continue;
            }
            let Some(sighting) = sightings.first(revision) else { continue };

            let invoked_ns = latest_writer_start_ns.min(sighting.at_ns);
            let absence = Call { invoked_ns, returned_ns: sighting.at_ns, op: sighting.op };
            for change in replay.model.changes(revision) {
                let lease_id = change.before.map_or(0, |before| before.lease);
                if change.now.is_none() && lease_id != 0 {
                    self.lease(lease_id).absences.push(absence);
                }
            }
        }
    }
}

fn seconds_to_ns(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(SECOND_NS)
}
