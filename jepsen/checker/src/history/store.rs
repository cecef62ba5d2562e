//! Requests to the whole store and their responses, and their names in a history.

use super::codec::Codec;
use crate::edn::Edn;
use mechi_proto::etcdserverpb as pb;
use pb::request_op::Request as AskOp;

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

/// Gives each variant the name of its function in a history, which no other workload uses.
macro_rules! functions {
    ($($type:ty),*) => {$(
        functions!(@ $type: Range "range", Put "put", DeleteRange "delete", Txn "kv-txn", Compaction "compact",
            LeaseGrant "grant", LeaseRevoke "revoke", LeaseKeepAlive "keep-alive", LeaseTimeToLive "ttl");
    )*};
    (@ $type:ty: $($variant:ident $f:literal),*) => {
        impl $type {
            /// The function's name in a history.
            pub fn f(&self) -> &'static str {
                match self { $(Self::$variant(_) => $f,)* }
            }

            /// Converts it to a line's value.
            pub fn to_edn(&self) -> Edn {
                match self { $(Self::$variant(it) => it.write(),)* }
            }

            /// Reads it from a line's function and value; `None` for a function of another workload.
            pub fn from_edn(f: &str, edn: &Edn) -> Option<Result<Self, String>> {
                match f {
                    $($f => Some(Codec::read(edn).map(Self::$variant)),)*
                    _ => None,
                }
            }
        }
    };
}

functions!(Request, Response);

impl Request {
    /// Whether all its reads are serializable.
    pub fn is_serializable(&self) -> bool {
        let serializable =
            |op: &pb::RequestOp| matches!(&op.request, Some(AskOp::RequestRange(range)) if range.serializable);
        match self {
            Self::Range(range) => range.serializable,
            Self::Txn(txn) => txn.success.iter().chain(&txn.failure).all(serializable),
            _ => false,
        }
    }

    /// Whether it cannot change the store.
    pub fn is_read(&self) -> bool {
        let reads = |op: &pb::RequestOp| matches!(&op.request, Some(AskOp::RequestRange(_)));
        match self {
            Self::Range(_) | Self::LeaseKeepAlive(_) | Self::LeaseTimeToLive(_) => true,
            Self::Txn(txn) => txn.success.iter().chain(&txn.failure).all(reads),
            _ => false,
        }
    }
}

impl Response {
    /// The header's revision; 0 if there is none.
    pub fn revision(&self) -> i64 {
        let header = match self {
            Self::Range(it) => &it.header,
            Self::Put(it) => &it.header,
            Self::DeleteRange(it) => &it.header,
            Self::Txn(it) => &it.header,
            Self::Compaction(it) => &it.header,
            Self::LeaseGrant(it) => &it.header,
            Self::LeaseRevoke(it) => &it.header,
            Self::LeaseKeepAlive(it) => &it.header,
            Self::LeaseTimeToLive(it) => &it.header,
        };
        revision(header)
    }
}

/// A header's revision; 0 without a header.
pub fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

/// A header with only a revision.
pub fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}
