//! No answer depends on what a user may not read, and no request changes what a user may not write.
//!
//! Two members have the same history but for what is hidden from a random user: other values where it may only write, and
//! other keys and values where it may do neither. Every request of the user must get the same answer from both. Its
//! permissions are judged key by key, so that the judge shares no code with the merged ranges.

#[allow(dead_code, unreachable_pub, clippy::disallowed_methods)]
#[path = "../../../tests/harness/src/size.rs"]
mod size;

use bytes::Bytes;
use mechi_core::apply::state::State;
use mechi_core::apply::{AnswerTo, Outcomes, apply, kv};
use mechi_core::auth::Caller;
use mechi_core::command::{RequestLimits, check, check_range, encode, is_read_only};
use mechi_core::outcome::{Error, Response};
use mechi_core::prefix_usage::SpaceJob;
use mechi_core::quota::usage::{Sources, Survey};
use mechi_core::quota::write_rate::Meter;
use mechi_core::store::AllInMemory;
use mechi_core::types::entry::Entry;
use mechi_core::types::{KeyRange, LeaseId};
use mechi_core::watch::{Config, Header, Input, Out, StreamId, WatchHub};
use mechi_proto::authpb::{Permission, permission::Type};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::{InspectRequest, LoadRequest, SpaceRequest, inspect_request::Topic};
use mechi_proto::mechi::v1::{QuotaDeleteRequest, QuotaListRequest, QuotaRule, QuotaSetRequest};
use mechi_proto::mechipb::{Batch, Command, command::Request};
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use std::cell::Cell;
use std::collections::BTreeMap;

const KEYS: [&str; 8] = ["a", "b", "b\0", "c", "d", "e", "f", "g"];
const ENDS: [&str; 7] = ["", "", "", "\0", "b", "d", "g"];
const LEASES: i64 = 3;

#[derive(Clone, Debug)]
enum Ask {
    Range(pb::RangeRequest),
    Command(Request),
    Watch(pb::WatchCreateRequest),
    TimeToLive(i64),
    Leases,
    Inspect(Topic),
    Quotas,
}

#[derive(Clone, Debug)]
struct Case {
    /// Role, type, key and range end.
    permissions: Vec<(bool, i32, Bytes, Bytes)>,
    /// Key by its place, whether it is put, value, lease.
    history: Vec<(usize, bool, u8, i64)>,
    asks: Vec<Ask>,
}

/// What the user may do with one key.
#[derive(Clone, Copy, Debug, PartialEq)]
struct May {
    read: bool,
    write: bool,
}

fn text(choices: &'static [&'static str]) -> impl Strategy<Value = Bytes> {
    prop::sample::select(choices).prop_map(|text| Bytes::from_static(text.as_bytes()))
}

prop_compose! {
    fn range()(
        (key, range_end, limit) in (text(&KEYS), text(&ENDS), 0..3_i64),
        (revision, count_only, keys_only) in (prop_oneof![3 => Just(0), 1 => 1..20_i64], any::<bool>(), any::<bool>()),
        (sort_order, sort_target) in (0..3, 0..5),
    ) -> pb::RangeRequest {
        pb::RangeRequest { key, range_end, limit, revision, count_only, keys_only, sort_order, sort_target, ..Default::default() }
    }
}

prop_compose! {
    fn put()(
        (key, prev_kv, ignore_value) in (text(&KEYS), any::<bool>(), prop::bool::weighted(0.2)),
        (lease, ignore_lease) in prop_oneof![2 => Just((0, false)), 1 => (1..LEASES + 2, Just(false)), 1 => Just((0, true))],
    ) -> pb::PutRequest {
        let value = if ignore_value { Bytes::new() } else { Bytes::from_static(b"new") };
        pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease }
    }
}

prop_compose! {
    fn delete()(key in text(&KEYS), range_end in text(&ENDS), prev_kv in any::<bool>()) -> pb::DeleteRangeRequest {
        pb::DeleteRangeRequest { key, range_end, prev_kv }
    }
}

prop_compose! {
    fn compare()(
        key in text(&KEYS), range_end in text(&ENDS), result in 0..4,
        union in prop_oneof![
            (0..3_i64).prop_map(TargetUnion::Version),
            (0..9_i64).prop_map(TargetUnion::ModRevision),
            (0..LEASES).prop_map(TargetUnion::Lease),
            (0..4_u8).prop_map(|value| TargetUnion::Value(vec![value].into())),
        ],
    ) -> pb::Compare {
        let target = match &union {
            TargetUnion::Version(_) => 0,
            TargetUnion::CreateRevision(_) => 1,
            TargetUnion::ModRevision(_) => 2,
            TargetUnion::Value(_) => 3,
            TargetUnion::Lease(_) => 4,
        };
        pb::Compare { result, target, key, range_end, target_union: Some(union) }
    }
}

fn transaction() -> impl Strategy<Value = pb::TxnRequest> {
    let flat = prop_oneof![
        range().prop_map(Op::RequestRange),
        put().prop_map(Op::RequestPut),
        delete().prop_map(Op::RequestDeleteRange)
    ];
    let made = |compare, success: Vec<Op>, failure: Vec<Op>| {
        let ops = |ops: Vec<Op>| ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        pb::TxnRequest { compare, success: ops(success), failure: ops(failure) }
    };
    let level = move |op: BoxedStrategy<Op>| {
        let (some, few) = (prop::collection::vec(op.clone(), 0..3), prop::collection::vec(op, 0..2));
        (prop::collection::vec(compare(), 0..2), some, few).prop_map(move |(compare, then, or)| made(compare, then, or))
    };
    let nested = level(flat.clone().boxed()).prop_map(Op::RequestTxn);
    level(prop_oneof![4 => flat, 1 => nested].boxed())
}

fn quota_rule(prefix: Bytes, keys: u64) -> Request {
    Request::QuotaSet(QuotaSetRequest { rule: Some(QuotaRule { prefix, keys, ..QuotaRule::default() }) })
}

fn ask() -> impl Strategy<Value = Ask> {
    prop_oneof![
        3 => range().prop_map(Ask::Range),
        2 => put().prop_map(|put| Ask::Command(Request::Put(put))),
        1 => delete().prop_map(|delete| Ask::Command(Request::DeleteRange(delete))),
        4 => transaction().prop_map(|txn| Ask::Command(Request::Txn(txn))),
        1 => (1..LEASES + 2).prop_map(|id| Ask::Command(Request::LeaseRevoke(pb::LeaseRevokeRequest { id }))),
        1 => (1..LEASES + 2).prop_map(Ask::TimeToLive),
        1 => Just(Ask::Leases),
        1 => Just(Ask::Quotas),
        1 => (text(&KEYS), any::<bool>()).prop_map(|(prefix, deletes)| Ask::Command(match deletes {
            true => Request::QuotaDelete(QuotaDeleteRequest { prefix, depth: 0 }),
            false => quota_rule(prefix, 1),
        })),
        1 => Just(Ask::Inspect(Topic::Load(LoadRequest {}))),
        2 => (text(&["", "", "b", "d"]), 0..3_u32, 0..9_u32).prop_map(|(prefix, depth, limit)| {
            Ask::Inspect(Topic::Space(SpaceRequest { prefix, depth, limit }))
        }),
        2 => (text(&KEYS), text(&ENDS), any::<bool>()).prop_map(|(key, range_end, prev_kv)| {
            Ask::Watch(pb::WatchCreateRequest { key, range_end, prev_kv, start_revision: 1, ..Default::default() })
        }),
    ]
}

prop_compose! {
    fn case()(
        permissions in prop::collection::vec((any::<bool>(), 0..3, text(&KEYS), text(&ENDS)), 0..6),
        history in prop::collection::vec((0..KEYS.len(), prop::bool::weighted(0.8), 0..4_u8, 0..LEASES + 1), 0..16),
        asks in prop::collection::vec(ask(), 1..6),
    ) -> Case {
        Case { permissions, history, asks }
    }
}

struct Member {
    state: State,
}

impl Member {
    fn apply(&mut self, caller: &Caller, request: Request) -> Result<Response, Error> {
        let index = self.state.applied_index + 1;
        let mut command = Command { id: index, request: Some(request), ..Default::default() };
        caller.sign(&mut command);
        let batch = Batch { member: 1, boot: 1, number: index, wall_ms: 0, commands: vec![command] };
        let entry = Entry { index, term: 1, data: encode(&batch), ..Default::default() };
        let mut out = Outcomes::default();
        apply(&mut self.state, &entry, AnswerTo { member: 1, boot: 1 }, &AllInMemory, &mut out).expect("it is applied");
        out.answers.pop().expect("its own command").1
    }

    fn set_up(&mut self, request: Request) {
        self.apply(&Caller::Member, request).expect("the set-up is valid");
    }

    /// The answer as text, as the server composes it.
    fn answer(&mut self, caller: &Caller, ask: &Ask) -> Result<String, Error> {
        let state = &self.state;
        match ask {
            Ask::Range(range) => {
                check_range(range)?;
                state.permit(caller, range)?;
                let answer =
                    kv::range(&state.mvcc, range, state.mvcc.revision(), &AllInMemory).expect("all is in memory");
                answer.map(|answer| format!("{answer:?}"))
            }
            Ask::Command(request) => {
                check(request, &RequestLimits::default())?;
                match request {
                    Request::Txn(txn) if is_read_only(txn) => {
                        state.permit(caller, txn)?;
                        self.apply(&Caller::Member, request.clone()).map(|answer| format!("{answer:?}"))
                    }
                    request => self.apply(caller, request.clone()).map(|answer| format!("{answer:?}")),
                }
            }
            Ask::TimeToLive(id) => {
                state.permit(caller, &pb::LeaseTimeToLiveRequest { id: *id, keys: true })?;
                let keys = state.leases.get(LeaseId(*id)).map(|lease| lease.keys().cloned().collect::<Vec<_>>());
                Ok(format!("{keys:?}"))
            }
            Ask::Leases => {
                state.permit(caller, &pb::LeaseLeasesRequest {})?;
                Ok(format!("{:?}", state.leases.iter().map(|(id, _)| id).collect::<Vec<_>>()))
            }
            Ask::Quotas => {
                state.permit(caller, &QuotaListRequest::default())?;
                let (may_read, meter) = (|scope: &KeyRange| state.permit(caller, scope).is_ok(), Meter::default());
                let sources =
                    Sources { rules: &state.quotas, mvcc: &state.mvcc, meter: (&meter, 0), may_read: &may_read };
                let mut survey = Survey::new(&state.quotas, 1);
                while survey.step(&sources) {}
                Ok(format!("{:?}", survey.finish()))
            }
            Ask::Inspect(topic) => {
                state.permit(caller, &InspectRequest { topic: Some(topic.clone()) })?;
                // The load names the keys of all users.
                let Topic::Space(request) = topic else { return Ok(format!("{:?}", self.records())) };
                let mut job = SpaceJob::new(state, caller, request)?;
                while job.step(state).expect("it asks only for what the user may read") {}
                let (_, space) = job.finish();
                let counts = |key: &&Bytes| {
                    key.starts_with(&request.prefix) && state.permit(caller, &KeyRange::single(key)).is_ok()
                };
                let readable = self.records().keys().filter(counts).count() as u64;
                assert_eq!(space.total.as_ref().map(|total| total.keys), Some(readable));
                Ok(format!("{space:?}"))
            }
            Ask::Watch(create) => {
                let mut hub = WatchHub::new(Config::default(), Header::default(), state.mvcc.revision());
                hub.feed(Input::Open(StreamId(1)));
                hub.feed(Input::Caller(StreamId(1), caller.clone()));
                let request = Some(RequestUnion::CreateRequest(create.clone()));
                hub.feed(Input::Request(StreamId(1), pb::WatchRequest { request_union: request }));
                let mut out = Out::new();
                while hub.settle(&state.mvcc, &state.auth, &mut out).expect("all is in memory") {}
                Ok(format!("{out:?}"))
            }
        }
    }

    /// All live records by key.
    fn records(&self) -> BTreeMap<Bytes, Vec<u8>> {
        let mut records = BTreeMap::new();
        self.state.mvcc.scan(&KeyRange::all(), self.state.mvcc.revision(), &mut |item| {
            records.insert(Bytes::copy_from_slice(item.key()), item.head.wire().to_vec());
            true
        });
        records
    }
}

/// Sets up a member; the second of two differs in what the user may not see.
fn member(case: &Case, may: &[May], is_second: bool) -> Member {
    let mut member = Member { state: State::empty() };
    for name in ["root", "ann"] {
        member.set_up(Request::UserAdd(pb::AuthUserAddRequest { name: name.into(), ..Default::default() }));
    }
    let give = |user: &str, role: &str| {
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
    };
    member.set_up(give("root", "root"));
    for role in ["false", "true"] {
        member.set_up(Request::RoleAdd(pb::AuthRoleAddRequest { name: role.into() }));
        member.set_up(give("ann", role));
    }
    for (role, perm_type, key, range_end) in &case.permissions {
        let perm = Permission { perm_type: *perm_type, key: key.clone(), range_end: range_end.clone() };
        let request = pb::AuthRoleGrantPermissionRequest { name: role.to_string(), perm: Some(perm) };
        // An empty range is refused, and permits nothing.
        let _ = member.apply(&Caller::Member, Request::RoleGrantPermission(request));
    }
    // A refusal would tell the use of its prefix, so no limit is reached.
    KEYS.iter().for_each(|key| member.set_up(quota_rule(Bytes::from(*key), 100)));
    member.set_up(Request::AuthEnable(pb::AuthEnableRequest {}));
    for id in 1..=LEASES {
        member.set_up(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 }));
    }
    // Keys that are hidden altogether take each other's places, so that both members have equal revisions, and leases with
    // hidden keys.
    let hidden: Vec<usize> = (0..KEYS.len()).filter(|key| may[*key] == May { read: false, write: false }).collect();
    for (key, is_put, value, lease) in case.history.iter().copied() {
        let place = hidden.iter().position(|hidden| *hidden == key);
        let key = if is_second { place.map_or(key, |place| hidden[(place + 1) % hidden.len()]) } else { key };
        let value = if is_second && !may[key].read { vec![value, 9] } else { vec![value] };
        let key = Bytes::from_static(KEYS[key].as_bytes());
        member.set_up(match is_put {
            true => Request::Put(pb::PutRequest { key, value: value.into(), lease, ..Default::default() }),
            false => Request::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
        });
    }
    member
}

#[test]
fn a_user_learns_and_changes_only_what_its_roles_permit() {
    let cases = size::scaled(2_000, 30_000) as u32;
    let mut runner = TestRunner::new(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(cases) });
    let (answered, refused, reads) = (Cell::new(0_u32), Cell::new(0_u32), Cell::new(0_u32));
    let run = runner.run(&case(), |case| {
        let permits = |key: &str, kind: Type| {
            case.permissions.iter().any(|(_, perm_type, from, to)| {
                let fits = *perm_type == Type::Readwrite as i32 || *perm_type == kind as i32;
                fits && KeyRange::new(from, to).contains(key.as_bytes())
            })
        };
        let may = KEYS.map(|key| May { read: permits(key, Type::Read), write: permits(key, Type::Write) });
        let (mut one, mut two) = (member(&case, &may, false), member(&case, &may, true));
        let caller = Caller::User { name: "ann".into(), revision: one.state.auth.revision() };
        for ask in &case.asks {
            let before = one.records();
            let (first, second) = (one.answer(&caller, ask), two.answer(&caller, ask));
            prop_assert_eq!(&first, &second, "{:?}", ask);
            reads.set(reads.get() + u32::from(matches!(ask, Ask::Range(_)) && first.is_ok()));
            match first {
                Err(Error::PermissionDenied) => refused.set(refused.get() + 1),
                _ => answered.set(answered.get() + 1),
            }
            let rules = one.state.quotas.to_meta();
            prop_assert!(rules.len() == KEYS.len() && rules.iter().all(|rule| rule.keys == 100), "{:?}", ask);
            let after = one.records();
            for (key, _) in KEYS.iter().zip(may).filter(|(_, may)| !may.write) {
                prop_assert_eq!(before.get(key.as_bytes()), after.get(key.as_bytes()), "{:?} changed {:?}", ask, key);
            }
        }
        Ok(())
    });
    run.unwrap_or_else(|error| panic!("{error}"));
    let (answered, refused) = (answered.get(), refused.get());
    println!("{cases} users: {answered} requests answered, {refused} refused");
    assert!(answered * 10 > refused && refused * 10 > answered, "most users may do some things");
    assert!(reads.get() > cases / 100, "only {} reads were permitted", reads.get());
}
