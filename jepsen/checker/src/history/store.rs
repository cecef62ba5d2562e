//! Requests to the whole store and their responses, and their names in a history.

use super::codec::Codec;
use crate::edn::Edn;
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as TxnOp;

/// A request to the whole store.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub enum Request {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compaction(pb::CompactionRequest),
    LeaseGrant(pb::LeaseGrantRequest),
    LeaseRevoke(pb::LeaseRevokeRequest),
    LeaseKeepAlive(pb::LeaseKeepAliveRequest),
    LeaseTimeToLive(pb::LeaseTimeToLiveRequest),
}

/// A response of the store.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub enum Response {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compaction(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseKeepAlive(pb::LeaseKeepAliveResponse),
    LeaseTimeToLive(pb::LeaseTimeToLiveResponse),
}

/// Implements the conversions between `Request` or `Response` and a line of a history.
///
/// Each variant gets the name of its function. These names must be unique across workloads, since the parser uses them
/// to choose the type of a line's value.
macro_rules! impl_history_line {
    ($type:ty) => {
        impl_history_line!($type, Range "range", Put "put", DeleteRange "delete", Txn "kv-txn", Compaction "compact",
            LeaseGrant "grant", LeaseRevoke "revoke", LeaseKeepAlive "keep-alive", LeaseTimeToLive "ttl");
    };
    ($type:ty, $($variant:ident $function:literal),*) => {
        impl $type {
            /// The function's name in a history.
            pub fn function(&self) -> &'static str {
                match self { $(Self::$variant(_) => $function,)* }
            }

            /// Converts the message to a line's value.
            pub fn to_edn(&self) -> Edn {
                match self { $(Self::$variant(message) => message.write(),)* }
            }

            /// Reads a message from a line's function and value. Returns `None` for a function of another workload.
            pub fn from_edn(function: &str, value: &Edn) -> Result<Option<Self>, String> {
                match function {
                    $($function => Ok(Some(Self::$variant(Codec::read(value)?))),)*
                    _ => Ok(None),
                }
            }
        }
    };
}

impl_history_line!(Request);
impl_history_line!(Response);

impl Request {
    /// Whether the request consists only of serializable reads, which a member answers without asking the leader.
    pub fn is_serializable(&self) -> bool {
        match self {
            Self::Range(range) => range.serializable,
            Self::Txn(txn) => both_branches(txn)
                .all(|op| matches!(&op.request, Some(TxnOp::RequestRange(range)) if range.serializable)),
            _ => false,
        }
    }

    /// Whether the request cannot change the store.
    pub fn is_read(&self) -> bool {
        match self {
            Self::Range(_) | Self::LeaseKeepAlive(_) | Self::LeaseTimeToLive(_) => true,
            Self::Txn(txn) => both_branches(txn).all(|op| matches!(&op.request, Some(TxnOp::RequestRange(_)))),
            _ => false,
        }
    }
}

impl Response {
    /// The header.
    pub fn header(&self) -> Option<&pb::ResponseHeader> {
        match self {
            Self::Range(response) => response.header.as_ref(),
            Self::Put(response) => response.header.as_ref(),
            Self::DeleteRange(response) => response.header.as_ref(),
            Self::Txn(response) => response.header.as_ref(),
            Self::Compaction(response) => response.header.as_ref(),
            Self::LeaseGrant(response) => response.header.as_ref(),
            Self::LeaseRevoke(response) => response.header.as_ref(),
            Self::LeaseKeepAlive(response) => response.header.as_ref(),
            Self::LeaseTimeToLive(response) => response.header.as_ref(),
        }
    }

    /// The header's revision, or 0 without a header.
    pub fn revision(&self) -> i64 {
        self.header().map_or(0, |header| header.revision)
    }
}

/// The operations of a transaction's `success` branch, and then those of its `failure` branch.
pub(crate) fn both_branches(txn: &pb::TxnRequest) -> impl Iterator<Item = &pb::RequestOp> {
    txn.success.iter().chain(&txn.failure)
}

/// The `success` branch of a transaction if `succeeded`, and its `failure` branch otherwise.
pub(crate) fn branch(txn: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// A header's revision, or 0 without a header.
pub fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

/// A header with only a revision.
pub fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}
