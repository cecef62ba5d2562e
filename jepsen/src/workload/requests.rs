//! Builds the requests and the values that the workloads send.

use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as TxnOp;

/// Reads one key.
pub(super) fn get(key: impl Into<Bytes>) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

/// Reads all keys with a prefix.
pub(super) fn get_prefix(prefix: &str) -> pb::RangeRequest {
    let range_end = mechi_client::prefix_end(prefix.as_bytes());
    pb::RangeRequest { key: Bytes::copy_from_slice(prefix.as_bytes()), range_end, ..Default::default() }
}

/// Reads the whole store.
pub(super) fn get_all() -> pb::RangeRequest {
    let zero = Bytes::from_static(&[0]);
    pb::RangeRequest { key: zero.clone(), range_end: zero, ..Default::default() }
}

pub(super) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

pub(super) fn delete(key: impl Into<Bytes>) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), ..Default::default() }
}

/// Holds if a key was last written at `revision`. With 0, it holds if the key does not exist.
pub(super) fn modified_at(key: impl Into<Bytes>, revision: i64) -> pb::Compare {
    equals(key, CompareTarget::Mod, TargetUnion::ModRevision(revision))
}

/// Holds if a key was created at `revision`.
pub(super) fn created_at(key: impl Into<Bytes>, revision: i64) -> pb::Compare {
    equals(key, CompareTarget::Create, TargetUnion::CreateRevision(revision))
}

/// Holds if a key does not exist.
pub(super) fn is_absent(key: impl Into<Bytes>) -> pb::Compare {
    created_at(key, 0)
}

pub(super) fn has_value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::Compare {
    equals(key, CompareTarget::Value, TargetUnion::Value(value.into()))
}

fn equals(key: impl Into<Bytes>, target: CompareTarget, operand: TargetUnion) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: target as i32,
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(operand),
    }
}

pub(super) fn op_get(get: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(TxnOp::RequestRange(get)) }
}

pub(super) fn op_put(put: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(TxnOp::RequestPut(put)) }
}

pub(super) fn op_delete(delete: pb::DeleteRangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(TxnOp::RequestDeleteRange(delete)) }
}

pub(super) fn parse_number(bytes: &[u8]) -> Option<i64> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// Reads numbers that are separated by spaces.
pub(crate) fn parse_numbers(bytes: &[u8]) -> Option<Vec<i64>> {
    std::str::from_utf8(bytes).ok()?.split_ascii_whitespace().map(|word| word.parse().ok()).collect()
}

pub(super) fn format_numbers(numbers: &[i64]) -> Bytes {
    let words: Vec<_> = numbers.iter().map(i64::to_string).collect();
    words.join(" ").into()
}
