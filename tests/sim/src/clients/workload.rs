//! Draws the requests of clients.
//!
//! All clients share a few keys, so that their requests conflict. The generator learns revisions and leases from the
//! answers, so that most compactions, comparisons and keep-alives refer to something that exists.

use super::operation::{ClientRequest, Outcome};
use crate::config::options::Options;
use crate::tested_core::outcome::{Error, Response};
use crate::tested_core::types::LeaseId;
use bytes::Bytes;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::{QuotaDeleteRequest, QuotaRule, QuotaSetRequest};
use mechi_proto::mechipb::command::Request;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request::{RequestPut, RequestRange};
use std::collections::BTreeSet;

/// Clients use only this many of the newest leases, since older ones have probably expired.
const RECENT_LEASES: usize = 6;

/// The generator of requests, shared by all clients. It learns from every client's answers.
#[derive(Debug)]
pub(crate) struct Workload {
    rng: Rng,
    keys: u64,
    value_bytes: u64,
    ttl_seconds_max: u64,
    sets_quotas: bool,
    /// The newest revision in an answer.
    pub(crate) revision: i64,
    /// The revision of the newest requested compaction.
    compacted: i64,
    /// The leases that may exist.
    leases: BTreeSet<i64>,
    next_lease: i64,
    favoured_lease: Option<i64>,
}

impl Workload {
    pub(crate) fn new(options: &Options, rng: Rng) -> Self {
        Self {
            rng,
            keys: options.keys,
            value_bytes: options.value_bytes,
            ttl_seconds_max: options.ttl_seconds_max,
            sets_quotas: options.has_kubernetes_features,
            revision: 1,
            compacted: 0,
            leases: BTreeSet::new(),
            next_lease: 1,
            favoured_lease: None,
        }
    }

    /// Updates the clients' view of the store from the outcome of a request.
    pub(crate) fn observe(&mut self, request: &ClientRequest, outcome: &Outcome) {
        use ClientRequest::{KeepAlive, Write};

        match (request, outcome) {
            (_, Outcome::Read { revision, .. }) => self.revision = self.revision.max(*revision),
            (Write(Request::LeaseGrant(grant)), Outcome::Answer { result: Ok(_), .. } | Outcome::Unknown) => {
                self.leases.insert(grant.id);
            }
            (Write(Request::LeaseRevoke(revoke)), Outcome::Answer { .. }) => {
                self.leases.remove(&revoke.id);
            }
            (KeepAlive(id), Outcome::Renewed(0)) => {
                self.leases.remove(&id.0);
            }
            (Write(Request::Put(put)), Outcome::Answer { result: Err(Error::LeaseNotFound), .. }) => {
                self.leases.remove(&put.lease);
            }
            (_, Outcome::Answer { result: Ok(response), .. }) => {
                self.revision = self.revision.max(written_revision(response).unwrap_or(0));
            }
            _ => {}
        }
    }

    /// Makes clients use this lease more often than the others.
    pub(crate) fn favour_lease(&mut self, lease: i64) {
        self.favoured_lease = Some(lease);
    }

    /// Draws the request of operation `op`.
    pub(crate) fn next_request(&mut self, op: u64) -> ClientRequest {
        use ClientRequest::{KeepAlive, Range, Write};

        match self.rng.below(100) {
            0..=1 if self.sets_quotas => Write(self.quota_change()),
            0..=33 => Write(Request::Put(self.put(op))),
            34..=45 => Write(Request::Txn(self.txn(op))),
            46..=51 => Write(Request::DeleteRange(self.delete_range())),
            52..=71 => Range(self.range()),
            72..=79 => Range(pb::RangeRequest { serializable: true, ..self.range() }),
            80..=81 => Write(Request::Compaction(self.compaction())),
            82..=86 => Write(Request::LeaseGrant(self.lease_grant())),
            87 => match self.lease() {
                Some(id) => Write(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })),
                None => Range(self.range()),
            },
            _ => match self.lease() {
                Some(id) => KeepAlive(LeaseId(id)),
                None => Range(self.range()),
            },
        }
    }

    /// Draws a put. Its value names its operation, so that a read shows which write it has seen.
    pub(crate) fn put(&mut self, op: u64) -> pb::PutRequest {
        let mut value = format!("v{op}").into_bytes();
        let length = self.rng.below(self.value_bytes) as usize;
        value.resize(value.len().max(length), b'.');

        let lease = if self.rng.chance(20) { self.lease().unwrap_or(0) } else { 0 };
        let key = self.key();
        let prev_kv = self.rng.chance(30);
        pb::PutRequest { key, value: value.into(), lease, prev_kv, ..Default::default() }
    }

    /// Draws a transaction that compares a key, writes it on success, and reads it in both branches.
    fn txn(&mut self, op: u64) -> pb::TxnRequest {
        let request_op = |request| pb::RequestOp { request: Some(request) };
        let key = self.key();
        let compare = self.compare(key.clone());

        let mut success = vec![request_op(RequestPut(pb::PutRequest { key: key.clone(), ..self.put(op) }))];
        if self.rng.chance(40) {
            let second_key = format!("{}+", String::from_utf8_lossy(&key));
            success.push(request_op(RequestPut(pb::PutRequest { key: second_key.into(), ..self.put(op) })));
        }

        let read = request_op(RequestRange(pb::RangeRequest { key, ..Default::default() }));
        success.push(read.clone());
        pb::TxnRequest { compare: vec![compare], success, failure: vec![read] }
    }

    fn compare(&mut self, key: Bytes) -> pb::Compare {
        let (target, operand) = match self.rng.below(3) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.rng.below(4) as i64)),
            1 => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
            _ => (CompareTarget::Mod, TargetUnion::ModRevision(self.recent_revision(20).max(0))),
        };
        let result = *self.rng.pick(&[CompareResult::Equal, CompareResult::Greater, CompareResult::Less]) as i32;
        pb::Compare { result, target: target as i32, key, target_union: Some(operand), ..Default::default() }
    }

    fn delete_range(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.key_range(60);
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.rng.chance(30) }
    }

    /// Draws a linearizable read: usually of the current revision, sometimes of one that may be compacted.
    fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.key_range(50);
        let revision = if self.rng.chance(12) { self.recent_revision(12).max(1) } else { 0 };
        let limit = if self.rng.chance(15) { 1 + self.rng.below(3) as i64 } else { 0 };
        pb::RangeRequest { key, range_end, revision, limit, ..Default::default() }
    }

    fn compaction(&mut self) -> pb::CompactionRequest {
        self.compacted = self.recent_revision(30).max(self.compacted + 1);
        pb::CompactionRequest { revision: self.compacted, physical: false }
    }

    fn lease_grant(&mut self) -> pb::LeaseGrantRequest {
        let id = self.next_lease;
        self.next_lease += 1;
        pb::LeaseGrantRequest { id, ttl: 1 + self.rng.below(self.ttl_seconds_max) as i64 }
    }

    fn quota_change(&mut self) -> Request {
        let prefix = Bytes::from(*self.rng.pick(&["k", "k0", "k01"]));
        if self.rng.chance(40) {
            return Request::QuotaDelete(QuotaDeleteRequest { prefix, depth: 0 });
        }

        let keys = self.rng.below(self.keys);
        let bytes = 1 + self.rng.below(self.keys * self.value_bytes * 2);
        let rule = QuotaRule { prefix, keys, bytes, only_reports: self.rng.chance(20), ..QuotaRule::default() };
        Request::QuotaSet(QuotaSetRequest { rule: Some(rule) })
    }

    fn key(&mut self) -> Bytes {
        numbered_key(self.rng.below(self.keys))
    }

    /// Draws the `key` and the `range_end` of a request.
    fn key_range(&mut self, single_key_percent: u64) -> (Bytes, Bytes) {
        if self.rng.chance(single_key_percent) {
            return (self.key(), Bytes::new());
        }

        let one = self.rng.below(self.keys);
        let other = self.rng.below(self.keys);
        (numbered_key(one.min(other)), numbered_key(one.max(other) + 1))
    }

    /// Draws one of the newest `count` revisions. Early in a run, the result may be below 1.
    fn recent_revision(&mut self, count: u64) -> i64 {
        self.revision - self.rng.below(count) as i64
    }

    /// Draws a lease that may still exist.
    fn lease(&mut self) -> Option<i64> {
        let favoured = self.favoured_lease.filter(|lease| self.leases.contains(lease));
        if favoured.is_some() && self.rng.chance(50) {
            return favoured;
        }

        let recent: Vec<i64> = self.leases.iter().rev().take(RECENT_LEASES).copied().collect();
        if recent.is_empty() { None } else { Some(*self.rng.pick(&recent)) }
    }
}

pub(super) fn numbered_key(number: u64) -> Bytes {
    format!("k{number:02}").into()
}

/// The revision in the response to a write of keys.
fn written_revision(response: &Response) -> Option<i64> {
    let header = match response {
        Response::Put(put) => &put.header,
        Response::DeleteRange(delete) => &delete.header,
        Response::Txn(txn) => &txn.header,
        _ => return None,
    };
    header.as_ref().map(|header| header.revision)
}
