//! Generates valid histories for this crate's tests, with concurrent operations, refusals and unknown outcomes.
//!
//! The generator runs random requests in the model, one every [`STEP_NS`]. It then stretches each operation around the
//! moment of its effect, so that operations overlap and the history is still linearizable.

use crate::history::store::{Request, Response};
use crate::history::value::Value;
use crate::history::{History, Kind, Op, Process};
use crate::model::{Error, FIRST_WRITE_REVISION, Model};
use crate::revision::Logged;
use bytes::Bytes;
use mechi_harness::rng::Rng;
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as TxnOp;

/// The time between the effects of two operations.
const STEP_NS: u64 = 10;

/// The parameters of a history.
pub(crate) struct Shape {
    pub(crate) operations: u64,
    pub(crate) clients: u64,
    pub(crate) keys: u64,
    pub(crate) unknown_percent: u64,
}

/// One thread of a client.
struct Thread {
    process: u64,
    /// When its last operation has returned.
    free_ns: u64,
}

/// A valid history, and the members' merged log.
pub(crate) fn store(seed: u64, shape: &Shape) -> (History, Vec<Logged>) {
    let mut rng = Rng::new(seed);
    let mut model = Model::default();
    let mut threads: Vec<Thread> = (0..shape.clients).map(|process| Thread { process, free_ns: 0 }).collect();
    let mut next_process = shape.clients;

    let mut ops = Vec::new();
    for number in 1..=shape.operations {
        let (position, thread) =
            threads.iter_mut().enumerate().min_by_key(|(_, thread)| thread.free_ns).expect("there are clients");
        let effect_ns = number * STEP_NS;
        let invoked_ns = thread.free_ns.max(effect_ns.saturating_sub(1 + rng.below(STEP_NS * shape.clients)));
        let returned_ns = effect_ns + 1 + rng.below(STEP_NS * shape.clients);
        if invoked_ns >= effect_ns {
            continue;
        }

        let request = random_request(&mut rng, &model, number, shape.keys);
        let invoke =
            Op::new(invoked_ns, Kind::Invoke, Process::Client(thread.process), Value::Request(request.clone()));

        let mut done = Op { time_ns: returned_ns, node: Some(format!("n{}", 1 + position % 3)), ..invoke.clone() };
        if rng.chance(shape.unknown_percent) {
            if rng.chance(50) {
                model.respond(&request);
            }
            done.kind = Kind::Info;
            thread.process = next_process;
            next_process += 1;
        } else {
            complete(&mut done, model.respond(&request).expect("no request depends on a clock"));
        }

        thread.free_ns = returned_ns + 1;
        ops.extend([invoke, done]);
    }

    ops.sort_by_key(|op| op.time_ns);
    let mut history = History::default();
    for op in ops {
        history.push(op);
    }

    let log = (FIRST_WRITE_REVISION..=model.revision()).map(|revision| Logged::from_model(&model, revision));
    (history, log.collect())
}

fn complete(done: &mut Op, result: Result<Response, Error>) {
    match result {
        Ok(response) => {
            done.kind = Kind::Ok;
            done.revision = Some(response.revision());
            done.value = Value::Response(response);
        }
        Err(error) => {
            done.kind = Kind::Fail;
            done.error = Some(error.to_string());
        }
    }
}

pub(crate) fn key(number: u64) -> Bytes {
    Bytes::from(format!("k{number:04}"))
}

pub(crate) fn put(key: Bytes, value: impl Into<Bytes>) -> Request {
    Request::Put(pb::PutRequest { key, value: value.into(), ..Default::default() })
}

pub(crate) fn get(key: Bytes) -> Request {
    Request::Range(pb::RangeRequest { key, ..Default::default() })
}

/// Draws the request of operation `number`. `keys` is the number of keys to choose from. Each put has a unique value.
fn random_request(rng: &mut Rng, model: &Model, number: u64, keys: u64) -> Request {
    let key = key(rng.below(keys));
    let range = pb::RangeRequest {
        key: key.clone(),
        revision: if rng.chance(30) { 1 + rng.below(model.revision() as u64 + 2) as i64 } else { 0 },
        range_end: if rng.chance(30) { Bytes::from_static(b"k0003") } else { Bytes::new() },
        limit: rng.below(4) as i64,
        ..Default::default()
    };
    let value = Bytes::from(format!("v{number}"));
    let put = pb::PutRequest { key: key.clone(), value, prev_kv: rng.chance(30), ..Default::default() };
    let oldest_lease = model.leases().keys().next().copied();

    match rng.below(20) {
        0..=4 => Request::Put(put),
        5..=8 => Request::Range(range),
        9 => Request::DeleteRange(pb::DeleteRangeRequest { key, range_end: Bytes::new(), prev_kv: true }),
        10..=14 => {
            let current = model.get(&key).map_or(0, |kv| kv.mod_revision);
            let expected = if rng.chance(30) { current - 1 } else { current };
            guarded_put(put, expected, pb::RangeRequest { revision: 0, ..range })
        }
        15 | 16 => Request::Put(pb::PutRequest { lease: oldest_lease.unwrap_or(0), ..put }),
        17 => Request::LeaseGrant(pb::LeaseGrantRequest { id: number as i64, ttl: 10 }),
        18 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: oldest_lease.unwrap_or(99) }),
        _ => {
            let revision = (model.revision() - rng.below(5) as i64).max(1);
            Request::Compaction(pb::CompactionRequest { revision, physical: false })
        }
    }
}

/// A transaction that runs `put` if the key was last written at `mod_revision`, and runs `read` in both branches.
fn guarded_put(put: pb::PutRequest, mod_revision: i64, read: pb::RangeRequest) -> Request {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: put.key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
    };
    let put = pb::RequestOp { request: Some(TxnOp::RequestPut(put)) };
    let read = pb::RequestOp { request: Some(TxnOp::RequestRange(read)) };
    Request::Txn(pb::TxnRequest { compare: vec![compare], success: vec![put, read.clone()], failure: vec![read] })
}
