//! Random histories of KV, Txn, Lease and Compact requests, including unusual and invalid ones.
//!
//! The keys, range ends and values come from short lists, so that requests often touch the same keys. A history is
//! determined by its seed, so reordering the random draws changes every history.

use crate::rng::Rng;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;

/// One request of a client.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Op {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
    HashKv(pb::HashKvRequest),
}

/// What the generator knows about the store. It draws the revisions of requests from around these values.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known {
    /// The newest revision in a response.
    pub revision: i64,
    /// The newest successful compaction.
    pub compacted: i64,
}

/// Number of leases in a history; their TTLs are too long for them to expire.
const LEASES: u64 = 8;

const KEYS: [&[u8]; 18] = [
    b"a",
    b"a/",
    b"a/1",
    b"a/2",
    b"a/2/x",
    b"a/3",
    b"a0",
    b"b",
    b"b/1",
    b"b/2",
    b"c",
    b"c\0",
    b"c\0\0",
    b"d\xff",
    b"d\xff\xff",
    b"\xfd",
    b"\0",
    b"z",
];
const ENDS: [&[u8]; 9] = [b"", b"", b"\0", b"a0", b"b", b"b0", b"c\0", b"\xff", b"a"];
const VALUES: [&[u8]; 6] = [b"", b"0", b"1", b"22", b"a longer value, to vary the lengths", &LONG];
/// Long enough to be evicted from memory.
const LONG: [u8; 300] = [b'v'; 300];

fn key(rng: &mut Rng) -> Bytes {
    if rng.chance(1) { Bytes::new() } else { Bytes::from_static(rng.pick::<&[u8]>(&KEYS[..])) }
}

fn end(rng: &mut Rng) -> Bytes {
    Bytes::from_static(rng.pick::<&[u8]>(&ENDS[..]))
}

fn value(rng: &mut Rng) -> Bytes {
    Bytes::from_static(rng.pick::<&[u8]>(&VALUES[..]))
}

/// Usually the current revision, often an older one, rarely a compacted, future or negative one.
fn revision(rng: &mut Rng, known: Known) -> i64 {
    match rng.below(20) {
        0..=11 => 0,
        12..=16 => known.compacted + rng.below((known.revision - known.compacted).max(1) as u64 + 1) as i64,
        17 => known.compacted - rng.below(3) as i64,
        18 => known.revision + rng.below(3) as i64,
        _ => -1,
    }
}

fn range(rng: &mut Rng, known: Known) -> pb::RangeRequest {
    let sorted = rng.chance(35);
    let filtered = rng.chance(15);
    let bound =
        |rng: &mut Rng| if filtered && rng.chance(50) { rng.below(known.revision as u64 + 2) as i64 } else { 0 };
    pb::RangeRequest {
        key: key(rng),
        range_end: end(rng),
        limit: if rng.chance(40) { rng.below(6) as i64 } else { 0 },
        revision: revision(rng, known),
        sort_order: if sorted { rng.below(3) as i32 } else { SortOrder::None as i32 },
        sort_target: if sorted { rng.below(5) as i32 } else { SortTarget::Key as i32 },
        serializable: rng.chance(20),
        keys_only: rng.chance(10),
        count_only: rng.chance(10),
        min_mod_revision: bound(rng),
        max_mod_revision: bound(rng),
        min_create_revision: bound(rng),
        max_create_revision: bound(rng),
    }
}

fn put(rng: &mut Rng) -> pb::PutRequest {
    let ignore_value = rng.chance(8);
    let ignore_lease = rng.chance(8);
    pb::PutRequest {
        key: key(rng),
        value: if ignore_value && rng.chance(80) { Bytes::new() } else { value(rng) },
        lease: if rng.chance(25) && !(ignore_lease && rng.chance(80)) { rng.below(LEASES + 1) as i64 } else { 0 },
        prev_kv: rng.chance(30),
        ignore_value,
        ignore_lease,
    }
}

fn delete(rng: &mut Rng) -> pb::DeleteRangeRequest {
    let range_end = if rng.chance(60) { Bytes::new() } else { end(rng) };
    pb::DeleteRangeRequest { key: key(rng), range_end, prev_kv: rng.chance(40) }
}

fn compare(rng: &mut Rng, known: Known) -> pb::Compare {
    let target = rng.below(5) as i32;
    let number = if rng.chance(30) { 0 } else { rng.below(known.revision as u64 + 1) as i64 };
    let union = match CompareTarget::try_from(target).expect("below 5") {
        CompareTarget::Version => TargetUnion::Version(rng.below(4) as i64),
        CompareTarget::Create => TargetUnion::CreateRevision(number),
        CompareTarget::Mod => TargetUnion::ModRevision(number),
        CompareTarget::Value => TargetUnion::Value(value(rng)),
        CompareTarget::Lease => TargetUnion::Lease(rng.below(LEASES) as i64),
    };
    pb::Compare {
        result: *rng.pick(&[
            CompareResult::Equal as i32,
            CompareResult::Greater as i32,
            CompareResult::Less as i32,
            CompareResult::NotEqual as i32,
        ]),
        target,
        key: key(rng),
        target_union: (!rng.chance(5)).then_some(union),
        range_end: if rng.chance(80) { Bytes::new() } else { end(rng) },
    }
}

fn operation(rng: &mut Rng, known: Known, depth: u32) -> pb::RequestOp {
    let request = match rng.below(100) {
        0..=34 => Some(Request::RequestPut(put(rng))),
        35..=64 => Some(Request::RequestRange(range(rng, known))),
        65..=84 => Some(Request::RequestDeleteRange(delete(rng))),
        85..=98 if depth < 2 => Some(Request::RequestTxn(txn(rng, known, depth + 1))),
        85..=98 => Some(Request::RequestRange(range(rng, known))),
        _ => None,
    };
    pb::RequestOp { request }
}

fn txn(rng: &mut Rng, known: Known, depth: u32) -> pb::TxnRequest {
    let compare_count = rng.below(3);
    let compare = (0..compare_count).map(|_| compare(rng, known)).collect();

    let success_count = rng.below(4);
    let success = (0..success_count).map(|_| operation(rng, known, depth)).collect();

    let failure_count = rng.below(3);
    let failure = (0..failure_count).map(|_| operation(rng, known, depth)).collect();

    pb::TxnRequest { compare, success, failure }
}

/// Whether `op` may crash a real etcd (3.5.1 to 3.7.1). A put that keeps the old value or lease needs an existing key,
/// but etcd checks that only before the transaction. If an earlier step of the transaction deletes the key, every
/// member panics.
pub fn may_crash_etcd(op: &Op) -> bool {
    let Op::Txn(txn) = op else { return false };
    reuses_key_after_delete(&txn.success, &mut false) || reuses_key_after_delete(&txn.failure, &mut false)
}

/// Whether a put that keeps its key's value or lease may follow a delete. `has_deleted` says whether a delete may have
/// run before these steps, and is set if one of them is a delete.
fn reuses_key_after_delete(steps: &[pb::RequestOp], has_deleted: &mut bool) -> bool {
    for step in steps {
        match &step.request {
            Some(Request::RequestPut(put)) if *has_deleted && (put.ignore_value || put.ignore_lease) => return true,
            Some(Request::RequestDeleteRange(_)) => *has_deleted = true,
            Some(Request::RequestTxn(txn)) => {
                let mut has_deleted_on_failure = *has_deleted;
                if reuses_key_after_delete(&txn.success, has_deleted)
                    || reuses_key_after_delete(&txn.failure, &mut has_deleted_on_failure)
                {
                    return true;
                }
                // Either branch may run, so the deletes of both count for the later steps.
                *has_deleted |= has_deleted_on_failure;
            }
            Some(Request::RequestPut(_) | Request::RequestRange(_)) | None => {}
        }
    }
    false
}

/// The next operation of a history.
pub fn op(rng: &mut Rng, known: Known) -> Op {
    let lease = rng.below(LEASES + 1) as i64;
    match rng.below(1000) {
        0..=299 => Op::Put(put(rng)),
        300..=549 => Op::Range(range(rng, known)),
        550..=669 => Op::DeleteRange(delete(rng)),
        670..=899 => Op::Txn(txn(rng, known, 0)),
        900..=909 => Op::Compact(pb::CompactionRequest { revision: compaction(rng, known), physical: rng.chance(70) }),
        // Avoid the id 0: each server would choose its own id, and their responses could not be compared.
        910..=940 => Op::Grant(pb::LeaseGrantRequest { id: lease.max(1), ttl: 100_000 + rng.below(9) as i64 }),
        941..=959 => Op::Revoke(pb::LeaseRevokeRequest { id: lease }),
        960..=979 => Op::TimeToLive(pb::LeaseTimeToLiveRequest { id: lease, keys: rng.chance(70) }),
        980..=984 => Op::Leases,
        _ => Op::HashKv(pb::HashKvRequest { revision: revision(rng, known).max(0) }),
    }
}

/// Usually a revision that can be compacted, sometimes one at or beyond the ends of that range.
fn compaction(rng: &mut Rng, known: Known) -> i64 {
    match rng.below(10) {
        0 => known.revision,
        1 => known.revision + 1,
        2 => known.compacted,
        3 => rng.below(3) as i64 - 1,
        _ => known.compacted + rng.below((known.revision - known.compacted).max(1) as u64) as i64,
    }
}
