//! Serves a txn that only reads, as a list is served: from a pinned revision, and without a value under the lock.
//!
//! Under the state's lock, it decides all that the index can: the permission, the compares of numbers, and the revisions
//! of both branches. It then reads the values of the other compares, and the ranges of the chosen branch.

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
        let (view, mut succeeded, success, failure) = {
            let state = self.state.read();
            state.permit(caller, request)?;
            let mvcc = &state.mvcc;
            let holds = holds_but_for_values(mvcc, &state.leases, &request.compare);
            (
                self.views.open(mvcc.revision()),
                holds,
                self.pin(mvcc, &request.success),
                self.pin(mvcc, &request.failure),
            )
        };

        let reads = self.for_client(queues);
        for compare in request.compare.iter().filter(|compare| is_of_values(compare)) {
            succeeded = succeeded && reads.values_satisfy(compare, &view).await?;
        }

        let ranges = if succeeded { success? } else { failure? };
        let ranges = reads.replies(ranges, view.revision, delivery).await?;
        Ok(TxnReply { revision: view.revision, succeeded, ranges })
    }

    /// Pins the revision of each range in a branch.
    fn pin<'a>(&self, mvcc: &Mvcc, branch: &'a [pb::RequestOp]) -> Result<Vec<(&'a pb::RangeRequest, View)>, Error> {
        let pin = |op: &'a pb::RequestOp| {
            let Some(Op::RequestRange(range)) = &op.request else { unreachable!("the txn only reads") };
            Ok((range, self.views.open(range_revision(mvcc, range)?)))
        };
        branch.iter().map(pin).collect()
    }

    /// Whether a compare of values holds at the revision of `view`.
    async fn values_satisfy(&self, compare: &pb::Compare, view: &View) -> Result<bool, Error> {
        let range =
            pb::RangeRequest { key: compare.key.clone(), range_end: compare.range_end.clone(), ..Default::default() };
        let own_view = self.views.open(view.revision);
        view.touch()?;
        let Some(mut reader) = self.plan(&range, own_view).await?.reader else { return Ok(false) };

        while let Some(chunk) = reader.next(READY_BYTES_MAX as usize).await? {
            if !chunk.kvs.iter().all(|kv| value_satisfies(compare, value(kv))) {
                return Ok(false);
            }
        }
        Ok(true)
    }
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
