//! Random requests of every kind, including nested transactions and invalid ones.

use super::{Counter, Work};
use crate::client::Client;
use bytes::Bytes;
use mechi_checker::history::store::Request;
use mechi_harness::generate::{self, Known, Op};
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as TxnOp;
use std::sync::atomic::{AtomicI64, Ordering};

#[derive(Default)]
pub(super) struct RandomRequests {
    values: Counter,
    /// The highest revision of a successful compaction. The generator uses it to read near the compaction boundary.
    compact_revision: AtomicI64,
}

impl Work for RandomRequests {
    async fn step(&self, client: &mut Client) -> bool {
        let Some(request) = self.generate(client) else { return true };
        let outcome = client.send(request.clone()).await;

        if let (Request::Compaction(compaction), Ok(_)) = (&request, &outcome) {
            self.compact_revision.fetch_max(compaction.revision, Ordering::Relaxed);
        }
        match outcome {
            Ok(_) => true,
            // Many requests are invalid on purpose.
            Err(failure) => failure.is_refusal_with("etcdserver"),
        }
    }
}

impl RandomRequests {
    /// Draws a request. Returns `None` if it is of a kind that a history cannot record.
    fn generate(&self, client: &mut Client) -> Option<Request> {
        let known = Known {
            revision: client.recorder().watchers.newest_revision().max(1),
            compacted: self.compact_revision.load(Ordering::Relaxed),
        };

        Some(match generate::op(client.rng(), known) {
            Op::Range(range) => Request::Range(range),
            Op::Put(mut put) => {
                self.make_value_unique(&mut put);
                Request::Put(put)
            }
            Op::DeleteRange(delete) => Request::DeleteRange(delete),
            Op::Txn(mut txn) => {
                self.make_values_unique(&mut txn);
                Request::Txn(txn)
            }
            Op::Compact(compaction) => Request::Compaction(compaction),
            Op::Grant(grant) => Request::LeaseGrant(grant),
            Op::Revoke(revoke) => Request::LeaseRevoke(revoke),
            Op::TimeToLive(query) => Request::LeaseTimeToLive(query),
            Op::Leases | Op::HashKv(_) => return None,
        })
    }

    /// Appends a number to the value of a put, so that the value identifies its writer.
    fn make_value_unique(&self, put: &mut pb::PutRequest) {
        if !put.ignore_value {
            let suffix = format!("#{}", self.values.next());
            put.value = Bytes::from([&put.value[..], suffix.as_bytes()].concat());
        }
    }

    fn make_values_unique(&self, txn: &mut pb::TxnRequest) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(TxnOp::RequestPut(put)) => self.make_value_unique(put),
                Some(TxnOp::RequestTxn(nested)) => self.make_values_unique(nested),
                _ => {}
            }
        }
    }
}
