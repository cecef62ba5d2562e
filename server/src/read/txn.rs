//! Serves a txn that only reads, as a list is served: from a pinned revision, and without a value under the lock.
//!
//! Under the state's lock, it decides all that the index can: the permission, the compares of numbers, and the
//! revisions of both branches. It then reads the values of the other compares, and the ranges of the chosen branch. All
//! ranges share one pin, so that a later one does not expire while the client reads an earlier one.

use super::ahead::ReadAhead;
use super::plan::{Delivery, Kvs, RangeReply};
use super::resources::Reads;
use super::sort::value;
use super::view::View;
use crate::admission::fair_queue::Queues;
use crate::limits::READY_BYTES_MAX;
use mechi_core::apply::evaluate::{holds_but_for_values, is_of_values, range_revision, value_satisfies};
use mechi_core::auth::Caller;
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::request_op::Request as Op;
use prost::Message;
use std::sync::Arc;

/// The response to a txn that only reads.
pub struct TxnReply {
    /// The store's revision, which the txn has seen.
    pub revision: i64,
    /// Whether all compares hold.
    pub succeeded: bool,
    /// The ranges of the chosen branch.
    pub ranges: Vec<RangeReply>,
}

impl Reads {
    /// Serves a checked txn for which `command::is_read_only` holds.
    ///
    /// # Errors
    ///
    /// Those of [`Reads::range`].
    pub async fn txn(
        &self,
        caller: &Caller,
        request: &pb::TxnRequest,
        queues: Option<&Arc<Queues>>,
        delivery: Delivery,
    ) -> Result<TxnReply, Error> {
        let (revision, view, mut succeeded, success, failure) = {
            let state = self.state.read();
            state.permit(caller, request)?;
            let revision = state.mvcc.revision();
            let holds = holds_but_for_values(&state.mvcc, &state.leases, &request.compare);
            let (success, failure) = (ranges(&state.mvcc, &request.success), ranges(&state.mvcc, &request.failure));
            let revisions = success.iter().chain(&failure).flatten().map(|(_, at)| *at);
            let view = self.views.open(revisions.min().unwrap_or(revision));
            (revision, view, holds, success, failure)
        };

        let reads = self.for_client(queues);
        for compare in request.compare.iter().filter(|compare| is_of_values(compare)) {
            succeeded = succeeded && reads.values_satisfy(compare, view.at(revision)).await?;
        }

        let chosen = if succeeded { success? } else { failure? };
        let chosen = chosen.into_iter().map(|(range, at)| (range, view.at(at))).collect();
        Ok(TxnReply { revision, succeeded, ranges: reads.replies(chosen, revision, delivery).await? })
    }

    /// Whether a compare of values holds at the revision of `view`.
    async fn values_satisfy(&self, compare: &pb::Compare, view: View) -> Result<bool, Error> {
        let range =
            pb::RangeRequest { key: compare.key.clone(), range_end: compare.range_end.clone(), ..Default::default() };
        let Some(mut reader) = self.plan(&range, view).await?.reader else { return Ok(false) };

        while let Some(chunk) = reader.next(READY_BYTES_MAX as usize).await? {
            if !chunk.kvs.iter().all(|kv| value_satisfies(compare, value(kv))) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The ranges of a branch, each with the revision that it reads at.
fn ranges<'a>(mvcc: &Mvcc, branch: &'a [pb::RequestOp]) -> Result<Vec<(&'a pb::RangeRequest, i64)>, Error> {
    let range = |op: &'a pb::RequestOp| {
        let Some(Op::RequestRange(range)) = &op.request else { unreachable!("the txn only reads") };
        Ok((range, range_revision(mvcc, range)?))
    };
    branch.iter().map(range).collect()
}

impl TxnReply {
    /// Reads the whole response into memory, for the member's own txns, whose responses are short.
    ///
    /// # Errors
    ///
    /// Those of [`super::Reader::next`].
    pub async fn into_response(self) -> Result<pb::TxnResponse, Error> {
        let header = Some(pb::ResponseHeader { revision: self.revision, ..Default::default() });
        let mut responses = Vec::new();
        for RangeReply { count, more, kvs, .. } in self.ranges {
            let mut wires = Vec::new();
            match kvs {
                Kvs::Ready(kvs) => wires = kvs,
                Kvs::Lazy(reader) => {
                    let mut list = ReadAhead::new(reader, READY_BYTES_MAX as usize);
                    while let Some(kvs) = list.next().await? {
                        wires.extend(kvs);
                    }
                }
            }

            let kvs = wires.into_iter().map(|wire| KeyValue::decode(wire).expect("a record is a key-value")).collect();
            let range = pb::RangeResponse { header, kvs, more, count };
            responses.push(pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(range)) });
        }
        Ok(pb::TxnResponse { header, succeeded: self.succeeded, responses })
    }
}
