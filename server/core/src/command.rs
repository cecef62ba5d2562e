//! Commands before the log: their encoding in an entry, and the checks of a request before it is proposed.
//!
//! The checks are etcd's, in etcd's order, since the client gets the first error.

mod foreign;
mod intervals;

pub use foreign::{Unfit, check_foreign};

use crate::feature;
use crate::feature::{auth_request, cluster_request};
use crate::limits::{AUTH_NAME_BYTES_MAX, REQUEST_BYTES_MAX, TXN_DEPTH_MAX, TXN_OPS_MAX};
use crate::limits::{QUOTA_DEPTH_MAX, QUOTA_PREFIX_BYTES_MAX};
use crate::outcome::{Error, Fatal};
use bytes::{BufMut, Bytes};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::QuotaRule;
use mechi_proto::mechipb::{Batch, Command, command::Request};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use prost::Message;

/// The first byte of a normal entry's data.
pub const ENTRY_VERSION: u8 = 1;

/// The same for an entry with a command that needs a feature level above 0: versions without levels stop at it.
pub const ENTRY_VERSION_LEVELS: u8 = 2;

/// Bytes that a put counts against the quota beside its key and value (etcd `storage/quota.go`).
pub const PUT_OVERHEAD_BYTES: u64 = 256;

/// Bytes that a lease counts against the quota (etcd `storage/quota.go`).
pub const LEASE_BYTES: u64 = 64;

/// Encodes a batch as the data of one entry: the version byte, then the `mechipb.Batch`.
pub fn encode(batch: &Batch) -> Bytes {
    let mut data = Vec::with_capacity(1 + batch.encoded_len());
    let needs_level = |command: &Command| command.request.as_ref().is_some_and(|request| feature::needed(request) > 0);
    data.put_u8(if batch.commands.iter().any(needs_level) { ENTRY_VERSION_LEVELS } else { ENTRY_VERSION });
    batch.encode_raw(&mut data);
    data.into()
}

/// Decodes an entry's data; the batch's keys and values are slices of `data`.
///
/// - Errors: [`Fatal::Bug`] on an unknown version or a malformed batch. The log's checksums were right, so a newer
///   Mechi or a bug wrote it, and a member that cannot apply an entry must stop.
pub fn decode(data: &Bytes) -> Result<Batch, Fatal> {
    match data.first() {
        Some(&(ENTRY_VERSION | ENTRY_VERSION_LEVELS)) => {
            Batch::decode(data.slice(1..)).map_err(|error| Fatal::Bug(format!("entry holds no batch: {error}")))
        }
        Some(version) => Err(Fatal::Bug(format!(
            "entry format {version} is unknown, this version reads up to {ENTRY_VERSION_LEVELS}: it was written by a newer mechi"
        ))),
        None => Err(Fatal::Bug("entry is empty and holds no batch".into())),
    }
}

/// Identifies a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchId {
    /// The member that made it.
    pub member: u64,
    /// The boot counter of that member.
    pub boot: u64,
    /// Counts up from 1 within that boot.
    pub number: u64,
}

/// Reads the id of an entry's batch from the first bytes, without decoding the rest; `None` if there is no batch.
///
/// - Shape: prost writes fields in the order of their numbers, and none of these is ever 0.
pub fn peek(data: &[u8]) -> Option<BatchId> {
    let (&(ENTRY_VERSION | ENTRY_VERSION_LEVELS), mut rest) = data.split_first()? else { return None };
    let mut field = |tag: u8| {
        let (found, mut value) = rest.split_first()?;
        let number = (*found == tag).then(|| prost::encoding::decode_varint(&mut value).ok())?;
        rest = value;
        number
    };
    // A varint's tag is the field's number, shifted by the three bits of the wire type 0.
    Some(BatchId { member: field(1 << 3)?, boot: field(2 << 3)?, number: field(3 << 3)? })
}

/// Bytes that `command` takes in an entry, its tag and length included.
pub fn entry_bytes(command: &Command) -> usize {
    let len = command.encoded_len();
    1 + prost::length_delimiter_len(len) + len
}

/// Bounds of a request that flags can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Operations in one branch of a txn, shared with its nested txns.
    pub txn_ops_max: usize,
    /// Bytes of the command in its log form.
    pub request_bytes_max: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self { txn_ops_max: TXN_OPS_MAX, request_bytes_max: REQUEST_BYTES_MAX }
    }
}

/// Checks a request before it is proposed.
///
/// - Errors: those of `check_put`, `check_delete` and `check_txn`; [`Error::RequestTooLarge`] on the marshalled
///   request, which etcd measures last.
pub fn check(request: &Request, limits: &RequestLimits) -> Result<(), Error> {
    match request {
        Request::Put(put) => check_put(put)?,
        Request::DeleteRange(delete) => check_delete(delete)?,
        Request::Txn(txn) => check_txn(txn, limits.txn_ops_max)?,
        Request::UserAdd(user) => check_user(&user.name, &user.password)?,
        Request::UserChangePassword(user) => check_user(&user.name, &user.password)?,
        Request::RoleAdd(role) => check_name(&role.name)?,
        Request::QuotaSet(set) => check_rule(set.rule.as_ref().ok_or(Error::InvalidQuotaRule)?)?,
        #[allow(unreachable_patterns)]
        auth_request!() | cluster_request!() | Request::Compaction(_) | Request::Alarm(_) => {}
        Request::LeaseGrant(_) | Request::LeaseRevoke(_) | Request::LeaseExpire(_) | Request::LeaseCheckpoint(_) => {}
    }
    if request.encoded_len() > limits.request_bytes_max.min(crate::limits::REPLICATED_REQUEST_BYTES_MAX) {
        return Err(Error::RequestTooLarge);
    }
    Ok(())
}

/// Checks that no password reaches the log: only its hash may.
fn check_user(name: &str, password: &str) -> Result<(), Error> {
    if password.is_empty() { check_name(name) } else { Err(Error::InvalidAuthManagement) }
}

fn check_name(name: &str) -> Result<(), Error> {
    if name.len() > AUTH_NAME_BYTES_MAX { Err(Error::RequestTooLarge) } else { Ok(()) }
}

fn check_rule(QuotaRule { prefix, depth, keys, bytes, write_rate, .. }: &QuotaRule) -> Result<(), Error> {
    let has_scope = match depth {
        0 => !prefix.is_empty(),
        _ => *depth <= QUOTA_DEPTH_MAX && prefix.last().is_none_or(|last| *last == b'/'),
    };
    let is_valid = has_scope && prefix.len() <= QUOTA_PREFIX_BYTES_MAX && keys | bytes | write_rate > 0;
    if is_valid { Ok(()) } else { Err(Error::InvalidQuotaRule) }
}

/// Checks a range: its key, then its sort options.
pub fn check_range(range: &pb::RangeRequest) -> Result<(), Error> {
    if range.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if SortOrder::try_from(range.sort_order).is_err() || SortTarget::try_from(range.sort_target).is_err() {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// Checks a put: its key, and that it sets no value with `ignore_value` and no lease with `ignore_lease`.
pub fn check_put(put: &pb::PutRequest) -> Result<(), Error> {
    if put.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if put.ignore_value && !put.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Checks a delete: its key.
pub fn check_delete(delete: &pb::DeleteRangeRequest) -> Result<(), Error> {
    if delete.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Checks a txn and its nested txns, read-only ones too.
///
/// - Shape: a level counts the longest of its compares and its two branches; the rest of `ops_max` is the bound for
///   each txn nested in it. At most `TXN_DEPTH_MAX` levels, which etcd does not bound: entries are decoded with bounded
///   recursion.
/// - Errors: [`Error::TooManyOps`], then those of the single requests, [`Error::KeyNotFound`] for an operation without
///   a request, and last [`Error::DuplicateKey`].
/// - Source: etcd `v3rpc/key.go`, `checkTxnRequest` and `checkIntervals`.
pub fn check_txn(txn: &pb::TxnRequest, ops_max: usize) -> Result<(), Error> {
    check_txn_ops(txn, ops_max, TXN_DEPTH_MAX)?;
    intervals::check(&txn.success)?;
    intervals::check(&txn.failure)
}

fn check_txn_ops(txn: &pb::TxnRequest, ops_max: usize, levels_max: usize) -> Result<(), Error> {
    let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let (Some(left), Some(levels_left)) = (ops_max.checked_sub(count), levels_max.checked_sub(1)) else {
        return Err(Error::TooManyOps);
    };
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestRange(range)) => check_range(range)?,
            Some(Op::RequestPut(put)) => check_put(put)?,
            Some(Op::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Op::RequestTxn(nested)) => check_txn_ops(nested, left, levels_left)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

fn ops(txn: &pb::TxnRequest) -> impl Iterator<Item = Option<&Op>> {
    txn.success.iter().chain(&txn.failure).map(|op| op.request.as_ref())
}

/// Whether a batch holds only puts, deletes and txns of single keys at the newest revision: the time to apply it then
/// depends on its size alone.
pub fn writes_single_keys(data: &Bytes) -> bool {
    let is_single = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestRange(range)) => range.range_end.is_empty() && range.revision == 0,
        Some(Op::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
        Some(Op::RequestTxn(_)) | None => false,
    };
    decode(data).is_ok_and(|batch| {
        batch.commands.iter().all(|command| match &command.request {
            Some(Request::Put(_)) => true,
            Some(Request::DeleteRange(delete)) => delete.range_end.is_empty(),
            Some(Request::Txn(txn)) => {
                txn.compare.iter().all(|compare| compare.range_end.is_empty())
                    && txn.success.iter().chain(&txn.failure).all(is_single)
            }
            _ => false,
        })
    })
}

/// Whether a txn is served without the log: all its operations are ranges, or it has none.
///
/// A txn with a nested one goes through the log even if both only read, as in etcd.
pub fn is_read_only(txn: &pb::TxnRequest) -> bool {
    ops(txn).all(|op| matches!(op, Some(Op::RequestRange(_))))
}

/// Whether a read-only txn needs no read point: all its ranges are serializable, or it has none.
pub fn is_serializable(txn: &pb::TxnRequest) -> bool {
    ops(txn).all(|op| matches!(op, Some(Op::RequestRange(range)) if range.serializable))
}

/// Bytes that a request counts against the quota at most; 0 if it cannot grow the store.
///
/// - Source: etcd `storage/quota.go`: a put costs its key and value and [`PUT_OVERHEAD_BYTES`], a txn its costlier
///   branch, a lease [`LEASE_BYTES`].
pub fn quota_cost(request: &Request) -> u64 {
    match request {
        Request::Put(put) => put_cost(put),
        Request::Txn(txn) => txn_cost(txn),
        Request::LeaseGrant(_) => LEASE_BYTES,
        // Users and roles have a bound of their own.
        auth_request!() => 0,
        cluster_request!() | Request::DeleteRange(_) | Request::Compaction(_) | Request::Alarm(_) => 0,
        Request::LeaseRevoke(_) | Request::LeaseExpire(_) | Request::LeaseCheckpoint(_) => 0,
    }
}

fn put_cost(put: &pb::PutRequest) -> u64 {
    PUT_OVERHEAD_BYTES + put.key.len() as u64 + put.value.len() as u64
}

fn txn_cost(txn: &pb::TxnRequest) -> u64 {
    let branch = |ops: &[pb::RequestOp]| -> u64 {
        ops.iter()
            .map(|op| match &op.request {
                Some(Op::RequestPut(put)) => put_cost(put),
                Some(Op::RequestTxn(nested)) => txn_cost(nested),
                Some(Op::RequestRange(_) | Op::RequestDeleteRange(_)) | None => 0,
            })
            .sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

#[cfg(test)]
mod tests;
