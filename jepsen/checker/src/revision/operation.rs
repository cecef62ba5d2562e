//! One operation on the whole store, with the facts that the oracle needs about it.

use crate::history::store::{Request, Response, both_branches};
use crate::history::{Kind, Pair};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::request_op::Request as TxnOp;
use pb::response_op::Response as TxnOpResponse;

#[derive(Clone, Copy, Debug)]
pub(super) struct Operation<'a> {
    /// The index of its invocation in the history.
    pub(super) id: u64,
    pub(super) request: &'a Request,
    /// The response, which exists exactly if `kind` is `Ok`.
    pub(super) response: Option<&'a Response>,
    pub(super) kind: Kind,
    /// The error, or an empty text.
    pub(super) error: &'a str,
    pub(super) invoked_ns: u64,
    pub(super) returned_ns: u64,
    /// The response's revision, or 0 without a response.
    pub(super) revision: i64,
    /// Whether the response shows that the operation created `revision`. This is always false for a revoke, whose
    /// response does not say whether it deleted keys.
    pub(super) wrote_revision: bool,
}

/// A way in which a request can change keys.
#[derive(Clone, Copy)]
pub(super) enum Mutation<'a> {
    Put(&'a pb::PutRequest),
    /// A delete or a revoke.
    Delete,
}

impl<'a> Operation<'a> {
    /// Returns `None` for an operation of another workload.
    pub(super) fn from_pair(pair: &Pair<'a>) -> Option<Self> {
        let request = pair.request()?;
        let response = pair.response();

        // A success without the content of its response counts as an unknown outcome.
        let kind = if pair.is_ok() && response.is_none() { Kind::Info } else { pair.done.kind };

        Some(Self {
            id: pair.id(),
            request,
            response,
            kind,
            error: pair.done.error.as_deref().unwrap_or_default(),
            invoked_ns: pair.invoked_ns(),
            returned_ns: pair.returned_ns(),
            revision: response.map_or(0, Response::revision),
            wrote_revision: response.is_some_and(shows_write),
        })
    }

    /// Whether the operation succeeded and returned an up-to-date revision: one that was the store's newest at some
    /// point during the operation.
    ///
    /// This excludes serializable reads, keep-alives and time-to-live requests. They return the local revision of the
    /// member that was asked, which may lag.
    pub(super) fn has_current_revision(&self) -> bool {
        let is_local = self.request.is_serializable()
            || matches!(self.request, Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_));
        self.kind == Kind::Ok && !is_local
    }

    /// Whether the request is of a kind that can create a revision.
    pub(super) fn can_write(&self) -> bool {
        match self.request {
            Request::Put(_) | Request::DeleteRange(_) | Request::LeaseRevoke(_) => true,
            Request::Txn(_) => !self.request.is_read(),
            _ => false,
        }
    }

    /// All changes that the request can make, in whichever branch of a transaction.
    pub(super) fn mutations(&self) -> Vec<Mutation<'a>> {
        match self.request {
            Request::Put(put) => vec![Mutation::Put(put)],
            Request::DeleteRange(_) | Request::LeaseRevoke(_) => vec![Mutation::Delete],
            Request::Txn(txn) => txn_mutations(txn),
            _ => vec![],
        }
    }

    /// All versions of keys that the response shows.
    pub(super) fn versions_seen(&self) -> Vec<&'a KeyValue> {
        match self.response {
            Some(Response::Range(range)) => range.kvs.iter().collect(),
            Some(Response::Put(put)) => put.prev_kv.iter().collect(),
            Some(Response::DeleteRange(delete)) => delete.prev_kvs.iter().collect(),
            Some(Response::Txn(txn)) => txn_versions(txn),
            _ => vec![],
        }
    }
}

fn shows_write(response: &Response) -> bool {
    match response {
        Response::Put(_) => true,
        Response::DeleteRange(delete) => delete.deleted > 0,
        Response::Txn(txn) => txn_shows_write(txn),
        _ => false,
    }
}

fn txn_shows_write(txn: &pb::TxnResponse) -> bool {
    txn.responses.iter().any(|op| match &op.response {
        Some(TxnOpResponse::ResponsePut(_)) => true,
        Some(TxnOpResponse::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(TxnOpResponse::ResponseTxn(nested)) => txn_shows_write(nested),
        Some(TxnOpResponse::ResponseRange(_)) | None => false,
    })
}

fn txn_mutations(txn: &pb::TxnRequest) -> Vec<Mutation<'_>> {
    let mut mutations = Vec::new();
    for op in both_branches(txn) {
        match &op.request {
            Some(TxnOp::RequestPut(put)) => mutations.push(Mutation::Put(put)),
            Some(TxnOp::RequestDeleteRange(_)) => mutations.push(Mutation::Delete),
            Some(TxnOp::RequestTxn(nested)) => mutations.extend(txn_mutations(nested)),
            Some(TxnOp::RequestRange(_)) | None => {}
        }
    }
    mutations
}

fn txn_versions(txn: &pb::TxnResponse) -> Vec<&KeyValue> {
    let mut versions = Vec::new();
    for op in &txn.responses {
        match &op.response {
            Some(TxnOpResponse::ResponseRange(range)) => versions.extend(&range.kvs),
            Some(TxnOpResponse::ResponsePut(put)) => versions.extend(&put.prev_kv),
            Some(TxnOpResponse::ResponseDeleteRange(delete)) => versions.extend(&delete.prev_kvs),
            Some(TxnOpResponse::ResponseTxn(nested)) => versions.extend(txn_versions(nested)),
            None => {}
        }
    }
    versions
}
