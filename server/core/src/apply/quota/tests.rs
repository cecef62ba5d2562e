//! No sequence of writes takes a prefix beyond the bounds of `docs/operate/quotas.md`, whatever its values claim.

use super::*;
use crate::apply::{AnswerTo, Outcomes, apply};
use crate::command::{self, RequestLimits};
use crate::mvcc::Totals;
use crate::quota::write_rate::Meter;
use crate::types::entry::Entry;
use bytes::Bytes;
use mechi_proto::mechi::v1::QuotaRule;
use mechi_proto::mechipb::{Batch, Command};
use pb::compare::{CompareTarget, TargetUnion};
use proptest::prelude::*;

const ME: AnswerTo = AnswerTo { member: 1, boot: 1 };
const PREFIX: &str = "/p/";

/// The manual's figures.
const BURST_SECONDS: u64 = 60;
const RESERVE_SECONDS: u64 = 1_800;
const RESERVE_BYTES_MIN: u64 = 8 << 20;
const KEY_OVERDRAFT_BYTES: u64 = 2_048;
const REWRITE_BYTES: u64 = 1_024;
const PUT_OVERHEAD_BYTES: u64 = 32;

/// What the revisions and the lease of a key can add to it without a check.
const KEY_DRIFT_BYTES: u64 = 16;

const ENCRYPTED: &str = "k8s:enc:aescbc:v1:key:";
const TERMINATING: &str = r#"{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"},"data":""#;

/// A member that checks and applies writes as the server does.
struct Member {
    state: State,
    meter: Meter,
    now: i64,
    /// Key, value and overhead of all puts under the prefix.
    written_bytes: u64,
    bytes_limit: u64,
    /// The most keys that the prefix has had within that limit.
    keys_within: u64,
}

impl Member {
    fn new(rule: QuotaRule) -> Self {
        let mut state = State::empty();
        state.quotas.set(&QuotaRule { prefix: PREFIX.into(), ..rule }).unwrap();
        Self { state, meter: Meter::default(), now: 0, written_bytes: 0, bytes_limit: rule.bytes, keys_within: 0 }
    }

    /// Checks all `requests` on one state, as if they were in flight together, and then applies those that pass.
    fn write(&mut self, requests: Vec<Request>) -> Vec<Result<Response, Error>> {
        let checked: Vec<_> = requests.into_iter().map(|request| self.precheck(request)).collect();
        let mut outcomes = Vec::new();
        for checked in checked {
            outcomes.push(checked.and_then(|(request, removed)| {
                let response = self.apply(request)?;
                match removed {
                    Some(removed) if removed.was_chosen(&response) => Err(refused(removed.refusal)),
                    _ => Ok(response),
                }
            }));
        }
        outcomes
    }

    fn passes(&mut self, request: Request) -> bool {
        self.write(vec![request])[0].is_ok()
    }

    fn precheck(&mut self, mut request: Request) -> Result<(Request, Option<RemovedBranch>), Error> {
        command::check(&request, &RequestLimits::default())?;
        if !self.meter.needs_precheck(self.now) {
            return Ok((request, None));
        }
        let removed = remove_refused_branch(&self.state, &mut request, |events| self.meter.refusal(events, self.now));
        match self.meter.refusal(predict(&self.state, &request), self.now) {
            Some(refusal) => Err(refused(refusal)),
            None => Ok((request, removed)),
        }
    }

    fn apply(&mut self, request: Request) -> Result<Response, Error> {
        let index = self.state.applied_index + 1;
        let commands = vec![Command { id: index, request: Some(request), ..Command::default() }];
        let batch = Batch { member: 1, boot: 1, number: index, wall_ms: 0, commands };
        let entry = Entry { index, term: 1, data: command::encode(&batch), ..Entry::default() };
        let before = self.state.mvcc.revision();
        let mut out = Outcomes::default();
        apply(&mut self.state, &entry, ME, &AllInMemory, &mut out).unwrap();

        for seen in out.quota_events {
            self.meter.applied(seen.event, self.now);
        }
        for change in self.state.mvcc.changes(before + 1) {
            if !change.tombstone && change.key().starts_with(PREFIX.as_bytes()) {
                let value = change.head.fields().unwrap().value;
                self.written_bytes += (change.key().len() + value.len()) as u64 + PUT_OVERHEAD_BYTES;
            }
        }
        let used = self.used();
        if used.framed_bytes <= self.bytes_limit + used.keys * KEY_DRIFT_BYTES {
            self.keys_within = self.keys_within.max(used.keys);
        }
        out.answers.pop().unwrap().1
    }

    fn used(&self) -> Totals {
        self.state.mvcc.totals(&KeyRange::prefix(PREFIX.into()))
    }

    /// The bytes of a key's value; `None` if there is no such key.
    fn value_bytes(&self, key: &str) -> Option<usize> {
        let item = self.state.mvcc.get(key.as_bytes(), self.state.mvcc.revision())?;
        Some(item.head.fields().unwrap().value.len())
    }
}

fn refused((_, excess): Refusal) -> Error {
    Error::QuotaExceeded(Box::new(excess))
}

fn put_of(key: &str, head: &str, bytes: usize) -> pb::PutRequest {
    let mut value = head.as_bytes().to_vec();
    value.resize(bytes.max(head.len()), b'x');
    pb::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

fn put(key: &str, head: &str, bytes: usize) -> Request {
    Request::Put(put_of(key, head, bytes))
}

fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn delete(key: &str) -> Op {
    Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() })
}

fn txn(compare: Vec<pb::Compare>, success: Vec<Op>, failure: Vec<Op>) -> pb::TxnRequest {
    let [success, failure] = [success, failure].map(|ops| ops.into_iter().map(op).collect());
    pb::TxnRequest { compare, success, failure }
}

/// Holds once the key `switch` has been written `version` times.
fn switch_has(version: i64) -> pb::Compare {
    let target_union = Some(TargetUnion::Version(version));
    pb::Compare { key: "switch".into(), target: CompareTarget::Version.into(), target_union, ..Default::default() }
}

#[test]
fn a_secret_that_shrinks_with_each_rewrite_is_stopped_and_it_and_others_can_still_be_deleted() {
    let mut member = Member::new(QuotaRule { write_rate: 1_000, ..QuotaRule::default() });
    assert!(member.passes(put("/p/other", ENCRYPTED, 500)));

    let passed = (0..400).take_while(|n| member.passes(put("/p/queue", ENCRYPTED, 300_000 - 40 * n))).count();
    assert_eq!(passed, 8);

    for (key, bytes) in [("/p/other", 540), ("/p/other", 520), ("/p/queue", 299_760)] {
        assert!(member.passes(put(key, ENCRYPTED, bytes)), "{key} with {bytes} bytes");
    }
}

#[test]
fn a_value_that_claims_a_deletion_stops_growing_until_the_rule_is_set_again_and_others_can_be_deleted() {
    let rule = QuotaRule { prefix: PREFIX.into(), bytes: 1_000, ..QuotaRule::default() };
    let mut member = Member::new(rule.clone());
    assert!(member.passes(put("/p/other", ENCRYPTED, 100)));
    let passed = (0..100).take_while(|n| member.passes(put("/p/k", TERMINATING, 500 + 1_000 * n))).count();
    assert_eq!(passed, 4);
    assert!(member.passes(put("/p/k", TERMINATING, 3_500)), "a rewrite of the same size passes");
    assert!(member.passes(put("/p/other", ENCRYPTED, 140)));

    member.state.quotas.set(&rule).unwrap();
    member.meter.review(&member.state.quotas, &member.state.mvcc);
    assert!(!member.meter.needs_precheck(i64::MAX));
    assert!(member.passes(put("/p/k", TERMINATING, 3_540)));
}

#[test]
fn trading_bytes_for_keys_does_not_raise_the_ceiling() {
    let mut member = Member::new(QuotaRule { bytes: 1_000, ..QuotaRule::default() });
    assert!(member.passes(put("/p/big", "", 900)));
    for round in 0..50 {
        let bytes = member.value_bytes("/p/big").unwrap();
        member.passes(put("/p/big", "", bytes + 1_000));

        let bytes = member.value_bytes("/p/big").unwrap();
        let shrink = Op::RequestPut(put_of("/p/big", "", bytes - 50));
        let create = Op::RequestPut(put_of(&format!("/p/{round}"), "", 0));
        member.passes(Request::Txn(txn(vec![], vec![shrink, create], vec![])));
    }
    assert!(member.used().framed_bytes < 1_000 + KEY_OVERDRAFT_BYTES + REWRITE_BYTES, "{:?}", member.used());
}

#[test]
fn a_txn_over_the_rate_is_refused_if_its_put_runs_and_stays_a_conflict_if_not() {
    let mut member = Member::new(QuotaRule { write_rate: 1, ..QuotaRule::default() });
    assert!(member.passes(put("/p/k", "", 1_000)));
    let guarded = |version| {
        Request::Txn(txn(vec![switch_has(version)], vec![Op::RequestPut(put_of("/p/k", "", 9))], vec![delete("none")]))
    };

    // Both compares fail when they are checked, and the first one holds when it is applied.
    let outcomes = member.write(vec![put("switch", "", 0), guarded(1), guarded(7)]);
    assert!(matches!(outcomes[1], Err(Error::QuotaExceeded(_))), "{outcomes:?}");
    assert!(matches!(&outcomes[2], Ok(Response::Txn(done)) if !done.succeeded), "{outcomes:?}");
    assert_eq!(member.value_bytes("/p/k"), Some(1_000));
}

#[test]
fn a_put_over_the_rate_is_refused_although_its_lease_does_not_exist_yet() {
    let mut member = Member::new(QuotaRule { write_rate: 1, ..QuotaRule::default() });
    assert!(member.passes(put("/p/k", "", 1_000)));
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 });
    let leased = Request::Put(pb::PutRequest { lease: 7, ..put_of("/p/k", "", 9) });
    assert!(matches!(member.write(vec![grant, leased])[1], Err(Error::QuotaExceeded(_))));
}

/// One operation of a random write. Most sizes are relative, since the exemptions depend on the present value.
#[derive(Clone, Debug)]
enum Edit {
    Put { key: u8, head: &'static str, size: Size },
    Touch { key: u8 },
    Delete { key: u8 },
}

#[derive(Clone, Copy, Debug)]
enum Size {
    Bytes(usize),
    Change(isize),
}

/// How a random write hides from the check before the log.
#[derive(Clone, Copy, Debug)]
enum Disguise {
    None,
    /// It is in a branch that runs only after another write in flight.
    InSuccess,
    InFailure,
    Nested,
    /// Its lease is granted by another write in flight.
    NewLease,
}

/// Writes that are in flight together, and how they are repeated.
#[derive(Clone, Debug)]
struct Flood {
    writes: Vec<(Vec<Edit>, Disguise)>,
    repeats: usize,
    pause_ms: i64,
}

fn edit(large_bytes: usize) -> impl Strategy<Value = Edit> {
    let head = prop::sample::select(vec!["", "{}", ENCRYPTED, ENCRYPTED, TERMINATING, "\0k8s"]);
    let size = prop_oneof![
        1 => (0..100_usize).prop_map(Size::Bytes),
        2 => (0..large_bytes).prop_map(Size::Bytes),
        3 => (-50..50_isize).prop_map(Size::Change),
        3 => (-1_100..1_100_isize).prop_map(Size::Change),
    ];
    prop_oneof![
        8 => (0..5_u8, head, size).prop_map(|(key, head, size)| Edit::Put { key, head, size }),
        1 => (0..5_u8).prop_map(|key| Edit::Touch { key }),
        1 => (0..5_u8).prop_map(|key| Edit::Delete { key }),
    ]
}

fn floods(large_bytes: usize) -> impl Strategy<Value = Vec<Flood>> {
    use Disguise::{InFailure, InSuccess, Nested, NewLease, None};
    let disguise = prop::sample::select(vec![None, None, None, InSuccess, InFailure, Nested, NewLease]);
    let writes = prop::collection::vec((prop::collection::vec(edit(large_bytes), 1..3), disguise), 1..3);
    let pause_ms = prop::sample::select(vec![0, 0, 10, 11_000]);
    let flood = (writes, 1..60_usize, pause_ms);
    prop::collection::vec(flood.prop_map(|(writes, repeats, pause_ms)| Flood { writes, repeats, pause_ms }), 1..10)
}

impl Member {
    /// The requests of one repeat of a flood.
    fn requests(&self, flood: &Flood) -> Vec<Request> {
        let switch = self.state.mvcc.get(b"switch", self.state.mvcc.revision()).map_or(0, |item| item.version);
        let lease = self.state.applied_index as i64 + 1;
        let mut requests = vec![put("switch", "", 0), Request::LeaseGrant(pb::LeaseGrantRequest { id: lease, ttl: 9 })];
        for (edits, disguise) in &flood.writes {
            let lease = if matches!(disguise, Disguise::NewLease) { lease } else { 0 };
            let ops: Vec<_> = edits.iter().map(|edit| self.operation(edit, lease)).collect();
            requests.push(match (disguise, &ops[..]) {
                (Disguise::None | Disguise::NewLease, [Op::RequestPut(put)]) => Request::Put(put.clone()),
                (Disguise::None | Disguise::NewLease, _) => Request::Txn(txn(vec![], ops, vec![])),
                (Disguise::InSuccess, _) => Request::Txn(txn(vec![switch_has(switch + 1)], ops, vec![])),
                (Disguise::InFailure, _) => Request::Txn(txn(vec![switch_has(switch)], vec![], ops)),
                (Disguise::Nested, _) => {
                    let nested = Op::RequestTxn(txn(vec![switch_has(switch)], vec![], ops));
                    Request::Txn(txn(vec![], vec![nested], vec![]))
                }
            });
        }
        requests
    }

    fn operation(&self, edit: &Edit, lease: i64) -> Op {
        let (Edit::Put { key, .. } | Edit::Touch { key } | Edit::Delete { key }) = edit;
        let key = format!("{PREFIX}{key}");
        let present = self.value_bytes(&key).unwrap_or(0);
        match *edit {
            Edit::Delete { .. } => delete(&key),
            Edit::Touch { .. } => {
                let put = pb::PutRequest { key: Bytes::from(key), lease, ignore_value: true, ..Default::default() };
                Op::RequestPut(put)
            }
            Edit::Put { head, size, .. } => {
                let bytes = match size {
                    Size::Bytes(bytes) => bytes,
                    Size::Change(by) => present.saturating_add_signed(by),
                };
                Op::RequestPut(pb::PutRequest { lease, ..put_of(&key, head, bytes) })
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn no_sequence_of_writes_exceeds_the_bound_on_keys_and_bytes(
        keys in 0..5_u64,
        bytes in 100..20_000_u64,
        write_rate in prop::sample::select(vec![0, 0, 100, 10_000]),
        floods in floods(8_000),
    ) {
        let mut member = Member::new(QuotaRule { keys, bytes, write_rate, ..QuotaRule::default() });
        let mut puts_in_flight = 0;
        for flood in floods {
            let puts = flood.writes.iter().map(|(edits, _)| edits.len() as u64).sum::<u64>();
            puts_in_flight = puts_in_flight.max(puts);
            for _ in 0..flood.repeats {
                member.write(member.requests(&flood));
                member.now += flood.pause_ms;
                if flood.pause_ms > 5_000 {
                    member.meter.review(&member.state.quotas, &member.state.mvcc);
                }

                let used = member.used();
                let in_flight = puts_in_flight * REWRITE_BYTES;
                let overdraft = member.keys_within * KEY_OVERDRAFT_BYTES;
                let bound = bytes + overdraft + in_flight + used.keys * KEY_DRIFT_BYTES;
                prop_assert!(used.framed_bytes <= bound, "{used:?} exceed {bound} bytes");
                prop_assert!(keys == 0 || used.keys <= keys, "{used:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn no_sequence_of_writes_exceeds_the_bound_on_history(
        write_rate in prop::sample::select(vec![1, 2_000, 10_000]),
        floods in floods(600_000),
    ) {
        let mut member = Member::new(QuotaRule { write_rate, ..QuotaRule::default() });
        let allowance = write_rate * BURST_SECONDS + (write_rate * RESERVE_SECONDS).max(RESERVE_BYTES_MIN);
        // The bound holds for every period. `excess` is the most by which one that ends now exceeds the rate.
        let (mut excess, mut in_flight) = (0, 0);
        for flood in floods {
            for _ in 0..flood.repeats {
                member.write(member.requests(&flood));
                in_flight = in_flight.max(member.written_bytes);
                excess += std::mem::take(&mut member.written_bytes);
                prop_assert!(excess <= allowance + 2 * in_flight, "{excess} bytes, with {in_flight} in flight");

                member.now += flood.pause_ms;
                excess = excess.saturating_sub(write_rate * flood.pause_ms as u64 / 1_000);
            }
        }
    }
}
