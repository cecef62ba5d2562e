//! Reads of values that have left memory give what apply gives, and load nothing under the state's lock.

use super::*;
use mechi_core::apply::state::State;
use mechi_core::apply::{AnswerTo, Outcomes, apply, cold_values};
use mechi_core::auth::Caller;
use mechi_core::command;
use mechi_core::flush::{evict_all, flush_all};
use mechi_core::outcome::{Error, Fatal, Response};
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::in_memory::MemStore;
use mechi_core::store::reader::Stored;
use mechi_core::store::{Values, Visit};
use mechi_core::types::Revision;
use mechi_core::types::entry::Entry;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Batch, Command, command::Request};
use parking_lot::{Mutex, RwLock};
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use proptest::prelude::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

struct Database {
    files: Mutex<(Catalog, MemStore)>,
    state: Arc<RwLock<State>>,
    loads: AtomicUsize,
}

impl Values for Database {
    fn visit(&self, revisions: &[Revision], visit: Visit<'_>) -> Result<(), Fatal> {
        assert!(!self.state.is_locked(), "a value is loaded under the lock");
        self.loads.fetch_add(1, Relaxed);
        let (catalog, store) = &*self.files.lock();
        Stored(catalog, store).visit(revisions, visit)
    }
}

impl Database {
    fn new() -> Arc<Self> {
        let files = (Catalog::new(Sizes::default()), MemStore::default()).into();
        Arc::new(Self { files, state: Arc::new(State::empty().into()), loads: 0.into() })
    }

    fn reads(self: &Arc<Self>, budget_bytes: u64) -> Reads {
        let fail = Arc::new(|fatal: &Fatal| panic!("{fatal}"));
        Reads::new(self.state.clone(), self.clone(), Arc::default(), budget_bytes, fail).caching_up_to(u64::MAX)
    }

    fn apply(&self, request: Request) -> Result<Response, Error> {
        let mut state = self.state.write();
        let index = state.applied_index + 1;
        let commands = vec![Command { id: index, request: Some(request), ..Default::default() }];
        let data = command::encode(&Batch { member: 1, boot: 1, number: index, wall_ms: 0, commands });
        let entry = Entry { index, term: 1, data, ..Default::default() };
        let (catalog, store) = &*self.files.lock();
        let mut out = Outcomes::default();
        apply(&mut state, &entry, AnswerTo { member: 1, boot: 1 }, &Stored(catalog, store), &mut out).unwrap();
        out.answers.pop().unwrap().1
    }

    fn put(&self, key: String, value: Vec<u8>) {
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        self.apply(Request::Put(put)).unwrap();
    }

    fn evict(&self) {
        let mvcc = &mut self.state.write().mvcc;
        let (catalog, store) = &mut *self.files.lock();
        flush_all(mvcc, None, catalog, store).unwrap();
        evict_all(mvcc, 0, catalog, store).unwrap();
    }
}

fn read(reads: &Reads, txn: &pb::TxnRequest, delivery: Delivery) -> Result<Response, Error> {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        let reply = reads.txn(&Caller::Member, txn, None, delivery).await?;
        reply.into_response().await.map(Response::Txn)
    })
}

fn op(range: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(Op::RequestRange(range)) }
}

fn keys() -> impl Strategy<Value = (String, String)> {
    ("[a-f]", "[a-g\x00]?")
}

prop_compose! {
    fn range()(
        (key, range_end) in keys(),
        revision in prop_oneof![3 => Just(0), 1 => -2..24_i64],
        limit in 0..4_i64,
        (sort_order, sort_target) in prop_oneof![Just((0, 0)), (0..3, 0..5)],
        min_mod_revision in prop_oneof![4 => Just(0), 1 => 0..20_i64],
        (keys_only, count_only) in (prop::bool::weighted(0.3), prop::bool::weighted(0.1)),
    ) -> pb::RequestOp {
        let (key, range_end) = (key.into(), range_end.into());
        op(pb::RangeRequest {
            key, range_end, revision, limit, sort_order, sort_target, min_mod_revision, keys_only, count_only,
            ..Default::default()
        })
    }
}

prop_compose! {
    fn compare()((key, range_end) in keys(), result in 0..4, is_of_values: bool, number in 0..3_u8) -> pb::Compare {
        let (target, union) = match is_of_values {
            true => (CompareTarget::Value, TargetUnion::Value(vec![number; 200].into())),
            false => (CompareTarget::Version, TargetUnion::Version(number.into())),
        };
        let (key, range_end) = (key.into(), range_end.into());
        pb::Compare { key, range_end, result, target: target.into(), target_union: Some(union) }
    }
}

proptest! {
    #[test]
    fn a_txn_that_only_reads_is_answered_as_if_it_were_applied(
        writes in prop::collection::vec(("[a-f]", prop::option::weighted(0.8, 0..3_u8)), 0..20),
        (evicted, compacted) in (0..20_usize, 0..8_i64),
        compare in prop::collection::vec(compare(), 0..3),
        success in prop::collection::vec(range(), 0..4),
        failure in prop::collection::vec(range(), 0..4),
    ) {
        let database = Database::new();
        for (written, (key, value)) in writes.into_iter().enumerate() {
            let delete = pb::DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
            match value {
                Some(byte) => database.put(key, vec![byte; 200]),
                None => drop(database.apply(Request::DeleteRange(delete))),
            }
            if written <= evicted {
                database.evict();
            }
        }
        let _ = database.apply(Request::Compaction(pb::CompactionRequest { revision: compacted, physical: false }));

        let txn = pb::TxnRequest { compare, success, failure };
        let wanted = database.apply(Request::Txn(txn.clone()));
        for delivery in [Delivery::Lazy, Delivery::Gathered] {
            prop_assert_eq!(&read(&database.reads(0), &txn, delivery), &wanted);
        }
    }
}

#[test]
fn the_values_that_a_write_reads_are_known_before_it_is_applied() {
    let database = Database::new();
    (0..6).for_each(|n| database.put(n.to_string(), vec![9 - n; 200]));
    database.evict();
    let cold = |request: Request, member: u64| {
        let commands = vec![Command { request: Some(request), ..Default::default() }];
        let data = command::encode(&Batch { member: 1, commands, ..Default::default() });
        let cold = cold_values::of_entries(&database.state.read(), &[Entry { data, ..Default::default() }], member);
        Vec::from_iter(cold.iter().map(|revision| revision.main - 2))
    };

    let delete = pb::DeleteRangeRequest { key: "2".into(), range_end: "5".into(), prev_kv: true };
    assert_eq!(cold(Request::DeleteRange(delete.clone()), 1), [2, 3, 4]);
    assert_eq!(cold(Request::DeleteRange(delete), 2), [0; 0], "another member responds");

    let all = pb::RangeRequest { key: "0".into(), range_end: "9".into(), ..Default::default() };
    let newest = op(pb::RangeRequest { limit: 2, sort_order: 2, sort_target: 3, ..all.clone() });
    let txn = |target: CompareTarget, union| {
        let compare =
            pb::Compare { key: "0".into(), target: target.into(), target_union: Some(union), ..Default::default() };
        let failure = vec![op(pb::RangeRequest { limit: 2, ..all.clone() })];
        Request::Txn(pb::TxnRequest { compare: vec![compare], success: vec![newest.clone()], failure })
    };
    assert_eq!(cold(txn(CompareTarget::Version, TargetUnion::Version(1)), 1), [5, 4]);
    assert_eq!(cold(txn(CompareTarget::Version, TargetUnion::Version(2)), 1), [0, 1]);
    assert_eq!(cold(txn(CompareTarget::Value, TargetUnion::Value("v".into())), 1), [0, 5, 4, 0, 1]);
    assert_eq!(cold(txn(CompareTarget::Value, TargetUnion::Value("v".into())), 2), [0]);
}

#[tokio::test]
async fn the_lists_of_a_txn_share_one_pin_at_the_oldest_revision() {
    let database = Database::new();
    (0..3).for_each(|n| database.put("key".into(), vec![n]));
    let success = [0, 2, 3].map(|revision| op(pb::RangeRequest { key: "key".into(), revision, ..Default::default() }));
    let txn = pb::TxnRequest { success: success.into(), ..Default::default() };

    let reads = database.reads(0);
    let reply = reads.txn(&Caller::Member, &txn, None, Delivery::Lazy).await.unwrap();
    assert_eq!((reads.views.count(), reads.views.floor(4)), (1, 2));
    drop(reply);
    assert_eq!(reads.views.count(), 0);
}

#[test]
fn a_long_list_is_the_same_with_any_memory_to_load_ahead_and_is_cached_the_second_time() {
    const KEYS: usize = 6_000;

    for (budget_bytes, loads) in [(0, 12..=14), (20 << 20, 3..=3), (1 << 30, 1..=1)] {
        let database = Database::new();
        let put = |n: usize| database.put(format!("{:04}", n * 7_919 % KEYS), n.to_le_bytes().repeat(256));
        (0..KEYS).for_each(put);
        database.evict();
        (KEYS..KEYS + 100).for_each(put);

        let all = pb::RangeRequest { key: "0".into(), range_end: "9".into(), ..Default::default() };
        let txn = pb::TxnRequest { success: vec![op(all)], ..Default::default() };
        let reads = database.reads(budget_bytes);
        let cold_keys = || database.state.read().mvcc.cold_keys() as usize;

        let first = read(&reads, &txn, Delivery::Gathered);
        assert!(loads.contains(&database.loads.load(Relaxed)), "{:?} loads", database.loads);
        assert_eq!(cold_keys(), KEYS - 100);
        assert!(read(&reads, &txn, Delivery::Gathered) == first);
        assert_eq!(cold_keys(), 0);

        database.evict();
        assert!(database.apply(Request::Txn(txn)) == first);
    }
}
