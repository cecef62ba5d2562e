//! Commands before the log: their encoding in an entry, and the checks of a request before it is proposed.
//!
//! The checks are etcd's, in etcd's order, since the client gets the first error.

mod forwarded_batch;
mod duplicate_keys;

pub use forwarded_batch::{Unfit, check_forwarded};

use crate::feature_level;
use crate::feature_level::{auth_request, cluster_request};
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

/// The first byte if a command in the entry needs a feature level above 0. A version of Mechi that predates feature
/// levels stops at such an entry, instead of misreading it.
pub const ENTRY_VERSION_LEVELS: u8 = 2;

/// Bytes that a put counts against the quota in addition to its key and value (etcd `storage/quota.go`).
pub const PUT_OVERHEAD_BYTES: u64 = 256;

/// Bytes that a lease counts against the quota (etcd `storage/quota.go`).
pub const LEASE_BYTES: u64 = 64;

/// Encodes a batch as the data of one entry: the version byte, then the `mechipb.Batch`.
pub fn encode(batch: &Batch) -> Bytes {
    let mut requests = batch.commands.iter().filter_map(|command| command.request.as_ref());
    let needs_level = requests.any(|request| feature_level::needed(request) > 0);

    let mut data = Vec::with_capacity(1 + batch.encoded_len());
    data.put_u8(if needs_level { ENTRY_VERSION_LEVELS } else { ENTRY_VERSION });
    batch.encode_raw(&mut data);
    data.into()
}

/// Decodes an entry's data; the batch's keys and values are slices of `data`.
///
/// # Errors
///
/// [`Fatal::Bug`] for an unknown version or a malformed batch. The log's checksums were right, so a newer Mechi or a
/// bug wrote it, and a member that cannot apply an entry must stop.
pub fn decode(data: &Bytes) -> Result<Batch, Fatal> {
    match data.first() {
        Some(&(ENTRY_VERSION | ENTRY_VERSION_LEVELS)) => {
            Batch::decode(data.slice(1..)).map_err(|error| Fatal::Bug(format!("entry holds no batch: {error}")))
        }
        Some(version) => Err(Fatal::Bug(format!(
            "entry format {version} is unknown, this version reads up to {ENTRY_VERSION_LEVELS}: it was written by \
             a newer mechi"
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
/// The id is in the batch's first three fields. They are always there, in this order: prost writes fields in the order
/// of their numbers, and omits a field only if it is 0. No part of an id is ever 0.
pub fn peek(data: &[u8]) -> Option<BatchId> {
    let (&version, mut rest) = data.split_first()?;
    if version != ENTRY_VERSION && version != ENTRY_VERSION_LEVELS {
        return None;
    }

    let member = take_varint_field(&mut rest, 1)?;
    let boot = take_varint_field(&mut rest, 2)?;
    let number = take_varint_field(&mut rest, 3)?;
    Some(BatchId { member, boot, number })
}

/// Takes the next protobuf field off the front of `rest`, if it is a varint with this `field_number`.
fn take_varint_field(rest: &mut &[u8], field_number: u8) -> Option<u64> {
    // A tag is the field's number, followed by three bits for the wire type, which is 0 for a varint.
    *rest = rest.strip_prefix(&[field_number << 3])?;
    prost::encoding::decode_varint(rest).ok()
}

/// Bytes that `command` takes in an entry, its tag and length included.
pub fn entry_bytes(command: &Command) -> usize {
    let len = command.encoded_len();
    1 + prost::length_delimiter_len(len) + len
}

/// Bounds of a request that flags can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// The maximum number of operations in one branch of a txn. Nested txns use up the same allowance.
    pub txn_ops_max: usize,
    /// The maximum size of an encoded request.
    pub request_bytes_max: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self { txn_ops_max: TXN_OPS_MAX, request_bytes_max: REQUEST_BYTES_MAX }
    }
}

/// Checks a request before it is proposed.
///
/// # Errors
///
/// The errors specific to the kind of request come first; see [`check_put`], [`check_delete`] and [`check_txn`].
/// [`Error::RequestTooLarge`] comes last, as in etcd.
pub fn check(request: &Request, limits: &RequestLimits) -> Result<(), Error> {
    match request {
        Request::Put(put) => check_put(put)?,
        Request::DeleteRange(delete) => check_delete(delete)?,
        Request::Txn(txn) => check_txn(txn, limits.txn_ops_max)?,
        Request::UserAdd(user) => check_user(&user.name, &user.password)?,
        Request::UserChangePassword(user) => check_user(&user.name, &user.password)?,
        Request::RoleAdd(role) => check_name(&role.name)?,
        Request::QuotaSet(set) => check_rule(set.rule.as_ref().ok_or(Error::InvalidQuotaRule)?)?,
        // The two macros also name some of the requests above.
        #[allow(unreachable_patterns)]
        auth_request!() | cluster_request!() | Request::Compaction(_) | Request::Alarm(_) => {}
        Request::LeaseGrant(_) | Request::LeaseRevoke(_) | Request::LeaseExpire(_) | Request::LeaseCheckpoint(_) => {}
    }

    let bytes_max = limits.request_bytes_max.min(crate::limits::REPLICATED_REQUEST_BYTES_MAX);
    if request.encoded_len() > bytes_max {
        return Err(Error::RequestTooLarge);
    }
    Ok(())
}

/// Checks a user's name, and that the plaintext password was cleared: only its hash may reach the log.
fn check_user(name: &str, password: &str) -> Result<(), Error> {
    if !password.is_empty() {
        return Err(Error::InvalidAuthManagement);
    }
    check_name(name)
}

fn check_name(name: &str) -> Result<(), Error> {
    if name.len() > AUTH_NAME_BYTES_MAX { Err(Error::RequestTooLarge) } else { Ok(()) }
}

fn check_rule(rule: &QuotaRule) -> Result<(), Error> {
    let has_limit = rule.keys > 0 || rule.bytes > 0 || rule.write_rate > 0;
    let is_within_bounds = rule.prefix.len() <= QUOTA_PREFIX_BYTES_MAX && rule.depth <= QUOTA_DEPTH_MAX;

    // A rule with a depth applies to each folder at that depth below its prefix, so the prefix must itself be a folder
    // (ending in `/`) or empty.
    let has_valid_prefix =
        if rule.depth == 0 { !rule.prefix.is_empty() } else { rule.prefix.is_empty() || rule.prefix.ends_with(b"/") };

    if has_limit && is_within_bounds && has_valid_prefix { Ok(()) } else { Err(Error::InvalidQuotaRule) }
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
/// The rules are those of `checkTxnRequest` and `checkIntervals` in etcd's `v3rpc/key.go`. A txn's size is the length
/// of its longest list: the compares, or one of the two branches. The sizes of a nested txn and of all enclosing txns
/// must add up to at most `ops_max`. Unlike in etcd, nesting ends at [`TXN_DEPTH_MAX`] levels, because entries are
/// decoded with bounded recursion.
///
/// # Errors
///
/// In this order: [`Error::TooManyOps`]; the errors of the individual operations, with [`Error::KeyNotFound`] for an
/// operation without a request; and [`Error::DuplicateKey`].
pub fn check_txn(txn: &pb::TxnRequest, ops_max: usize) -> Result<(), Error> {
    check_txn_ops(txn, ops_max, TXN_DEPTH_MAX)?;
    duplicate_keys::check(&txn.success)?;
    duplicate_keys::check(&txn.failure)
}

fn check_txn_ops(txn: &pb::TxnRequest, ops_max: usize, levels_max: usize) -> Result<(), Error> {
    let size = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if size > ops_max || levels_max == 0 {
        return Err(Error::TooManyOps);
    }
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }

    for op in ops_of_both_branches(txn) {
        match op {
            Some(Op::RequestRange(range)) => check_range(range)?,
            Some(Op::RequestPut(put)) => check_put(put)?,
            Some(Op::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Op::RequestTxn(nested)) => check_txn_ops(nested, ops_max - size, levels_max - 1)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// The requests in both branches of a txn; `None` for an operation without one.
fn ops_of_both_branches(txn: &pb::TxnRequest) -> impl Iterator<Item = Option<&Op>> {
    txn.success.iter().chain(&txn.failure).map(|op| op.request.as_ref())
}

/// Whether an entry's `data` is a batch that contains only puts, deletes, txns and grants of leases, none of which
/// accesses a key range or an old revision. The time to apply such a batch depends on its size alone.
pub fn writes_single_keys(data: &Bytes) -> bool {
    let Ok(batch) = decode(data) else { return false };
    batch.commands.iter().all(|command| match &command.request {
        Some(Request::Put(_) | Request::LeaseGrant(_)) => true,
        Some(Request::DeleteRange(delete)) => delete.range_end.is_empty(),
        Some(Request::Txn(txn)) => is_txn_of_single_keys(txn),
        _ => false,
    })
}

fn is_txn_of_single_keys(txn: &pb::TxnRequest) -> bool {
    if txn.compare.iter().any(|compare| !compare.range_end.is_empty()) {
        return false;
    }

    ops_of_both_branches(txn).all(|op| match op {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestRange(range)) => range.range_end.is_empty() && range.revision == 0,
        Some(Op::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
        Some(Op::RequestTxn(_)) | None => false,
    })
}

/// Whether a txn is served without the log: all its operations are ranges, or it has none.
///
/// A txn with a nested one goes through the log even if both only read, as in etcd.
pub fn is_read_only(txn: &pb::TxnRequest) -> bool {
    ops_of_both_branches(txn).all(|op| matches!(op, Some(Op::RequestRange(_))))
}

/// Whether a read-only txn reads or compares a range of keys.
pub fn reads_list(txn: &pb::TxnRequest) -> bool {
    txn.compare.iter().any(|compare| !compare.range_end.is_empty())
        || ops_of_both_branches(txn)
            .any(|op| matches!(op, Some(Op::RequestRange(range)) if !range.range_end.is_empty()))
}

/// Whether a read-only txn can be served without a read index: all its ranges are serializable, or it has none.
pub fn is_serializable(txn: &pb::TxnRequest) -> bool {
    ops_of_both_branches(txn).all(|op| matches!(op, Some(Op::RequestRange(range)) if range.serializable))
}

/// The most bytes that a request can count against the quota; 0 if it cannot grow the store.
///
/// As in etcd's `storage/quota.go`, a put costs its key, its value and [`PUT_OVERHEAD_BYTES`]. A txn costs its costlier
/// branch, and a lease [`LEASE_BYTES`].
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

/// Whether a command can grow the store.
pub fn is_growth(command: &Command) -> bool {
    command.request.as_ref().is_some_and(|request| quota_cost(request) > 0)
}

/// Whether an entry's `data` is a batch with a command that can grow the store.
pub fn has_growth(data: &Bytes) -> bool {
    decode(data).is_ok_and(|batch| batch.commands.iter().any(is_growth))
}

/// Whether an entry's `data` is a batch with the recovery that gives the cluster the id `cluster_id`.
pub fn resets_cluster_to(data: &Bytes, cluster_id: u64) -> bool {
    let is_reset =
        |command: &Command| matches!(&command.request, Some(Request::ClusterReset(to)) if to.cluster_id == cluster_id);
    decode(data).is_ok_and(|batch| batch.commands.iter().any(is_reset))
}

fn put_cost(put: &pb::PutRequest) -> u64 {
    PUT_OVERHEAD_BYTES + put.key.len() as u64 + put.value.len() as u64
}

fn txn_cost(txn: &pb::TxnRequest) -> u64 {
    branch_cost(&txn.success).max(branch_cost(&txn.failure))
}

fn branch_cost(branch: &[pb::RequestOp]) -> u64 {
    let op_cost = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestPut(put)) => put_cost(put),
        Some(Op::RequestTxn(nested)) => txn_cost(nested),
        Some(Op::RequestRange(_) | Op::RequestDeleteRange(_)) | None => 0,
    };
    branch.iter().map(op_cost).sum()
}

#[cfg(test)]
mod tests;
