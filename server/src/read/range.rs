//! Serves a range request. One key whose value is in memory takes one lookup. Any other range needs a view and a plan.
//!
//! Both check the permission and choose the revision without releasing the state's lock in between.

use super::plan::{Delivery, Kvs, RangeReply, is_unfiltered_key_order};
use super::resources::Reads;
use crate::admission::fair_queue::Queues;
use crate::limits;
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb::RangeRequest;
use std::sync::Arc;

impl Reads {
    /// Serves a checked request from the current state. For a linearizable read, the caller first awaits a read index.
    ///
    /// # Errors
    ///
    /// `Compacted`, `FutureRevision`, and those of `mechi_core::auth::permit`. `Stopped` if the store has failed, which
    /// also ends the member.
    pub async fn range(
        &self,
        caller: &Caller,
        request: &RangeRequest,
        queues: Option<&Arc<Queues>>,
    ) -> Result<RangeReply, Error> {
        if let Some(reply) = self.get_resident(caller, request)? {
            return Ok(reply);
        }

        // Box the large future of a list. It would otherwise enlarge the future of every single-key read, which is far
        // more common.
        Box::pin(self.list(caller, request, queues, Delivery::Gathered)).await
    }

    /// Like [`Reads::range`], but always under a view.
    pub async fn list(
        &self,
        caller: &Caller,
        request: &RangeRequest,
        queues: Option<&Arc<Queues>>,
        delivery: Delivery,
    ) -> Result<RangeReply, Error> {
        let (revision, view) = {
            let state = self.state.read();
            state.permit(caller, request)?;
            (state.mvcc.revision(), self.views.open(state.mvcc.readable(request.revision)?))
        };
        let mut replies = self.for_client(queues).replies(vec![(request, view)], revision, delivery).await?;
        Ok(replies.pop().expect("each range has a reply"))
    }

    /// Reads one key with one lookup; `None` if the request asks for more than that, or the value is not in memory.
    fn get_resident(&self, caller: &Caller, request: &RangeRequest) -> Result<Option<RangeReply>, Error> {
        let wants_one_value = request.range_end.is_empty() && !request.count_only && !request.keys_only;
        if !wants_one_value || !is_unfiltered_key_order(request) {
            return Ok(None);
        }

        let state = self.state.read();
        state.permit(caller, request)?;
        let read_revision = state.mvcc.readable(request.revision)?;

        let mut kvs = Vec::new();
        if let Some(item) = state.mvcc.get(&request.key, read_revision) {
            // This also touches a stub, so a get caches its value the first time.
            item.head.touch();
            if !item.resident || u64::from(item.wire_len) > limits::READY_BYTES_MAX {
                return Ok(None);
            }
            kvs = vec![item.head.to_bytes()];
        }
        Ok(Some(RangeReply {
            revision: state.mvcc.revision(),
            count: kvs.len() as i64,
            more: false,
            kvs: Kvs::Ready(kvs),
        }))
    }
}
