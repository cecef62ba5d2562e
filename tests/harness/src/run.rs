//! Sends a generated request, and normalizes the response so that the responses of two servers can be compared.

use crate::client::Client;
use crate::generate::{Known, Op};
use mechi_proto::etcdserverpb as pb;
use tonic::Status;

/// A response without ids, terms and remaining TTLs.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub enum Answer {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    Grant(pb::LeaseGrantResponse),
    Revoke(pb::LeaseRevokeResponse),
    TimeToLive(pb::LeaseTimeToLiveResponse),
    Leases(pb::LeaseLeasesResponse),
    HashKv(pb::HashKvResponse),
    /// gRPC code and message.
    Refused(i32, String),
}

impl Answer {
    /// Updates the generator's newest revision and compact revision in `known` from this response to `op`.
    pub fn update_known(&self, op: &Op, known: &mut Known) {
        let header = match self {
            Self::Range(answer) => &answer.header,
            Self::Put(answer) => &answer.header,
            Self::DeleteRange(answer) => &answer.header,
            Self::Txn(answer) => &answer.header,
            Self::Compact(answer) => &answer.header,
            Self::Revoke(answer) => &answer.header,
            _ => &None,
        };
        if let Some(header) = header {
            known.revision = known.revision.max(header.revision);
        }
        if let (Self::Compact(_), Op::Compact(request)) = (self, op) {
            known.compacted = request.revision;
        }
    }
}

/// Sends `op` and returns its response.
pub async fn run(client: &mut Client, op: &Op) -> Answer {
    match send(client, op.clone()).await {
        Ok(mut answer) => {
            normalize(&mut answer);
            answer
        }
        Err(status) => Answer::Refused(status.code() as i32, status.message().to_owned()),
    }
}

async fn send(client: &mut Client, op: Op) -> Result<Answer, Status> {
    Ok(match op {
        Op::Range(request) => Answer::Range(client.kv.range(request).await?.into_inner()),
        Op::Put(request) => Answer::Put(client.kv.put(request).await?.into_inner()),
        Op::DeleteRange(request) => Answer::DeleteRange(client.kv.delete_range(request).await?.into_inner()),
        Op::Txn(request) => Answer::Txn(client.kv.txn(request).await?.into_inner()),
        Op::Compact(request) => Answer::Compact(client.kv.compact(request).await?.into_inner()),
        Op::Grant(request) => Answer::Grant(client.lease.lease_grant(request).await?.into_inner()),
        Op::Revoke(request) => Answer::Revoke(client.lease.lease_revoke(request).await?.into_inner()),
        Op::TimeToLive(request) => Answer::TimeToLive(client.lease.lease_time_to_live(request).await?.into_inner()),
        Op::Leases => Answer::Leases(client.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner()),
        Op::HashKv(request) => Answer::HashKv(client.maintenance.hash_kv(request).await?.into_inner()),
    })
}

/// Removes what may differ between two correct servers.
fn normalize(answer: &mut Answer) {
    match answer {
        Answer::Range(response) => keep_only_revision(&mut response.header),
        Answer::Put(response) => keep_only_revision(&mut response.header),
        Answer::DeleteRange(response) => keep_only_revision(&mut response.header),
        Answer::Txn(response) => keep_only_revision(&mut response.header),
        Answer::Compact(response) => keep_only_revision(&mut response.header),
        Answer::Grant(response) => keep_only_revision(&mut response.header),
        Answer::Revoke(response) => keep_only_revision(&mut response.header),
        Answer::TimeToLive(response) => {
            keep_only_revision(&mut response.header);
            // Keep only the sign: two servers may report different remaining times, but must agree on whether the lease
            // exists.
            response.ttl = response.ttl.signum();
            response.keys.sort();
        }
        Answer::Leases(response) => {
            keep_only_revision(&mut response.header);
            response.leases.sort_by_key(|lease| lease.id);
        }
        Answer::HashKv(response) => keep_only_revision(&mut response.header),
        Answer::Refused(..) => {}
    }
}

fn keep_only_revision(header: &mut Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        *header = pb::ResponseHeader { revision: header.revision, ..Default::default() };
    }
}
