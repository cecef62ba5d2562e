//! The keeper on a disk that another program fills at chosen moments.

use super::*;
use crate::apply::state::State;
use crate::disk::sim::SimDisk;
use crate::input::{Fill, Room};
use crate::mvcc::Mvcc;
use crate::store::Store;
use crate::store::catalog::{Catalog, Sizes};
use crate::store::in_memory::MemStore;
use std::cell::{Cell, RefCell};
use std::ops::{Deref, DerefMut};

const MIB: u64 = 1 << 20;
const AMPLE_BYTES: u64 = 1_024 * MIB;
/// Enough for growth, and little more.
const TIGHT_BYTES: u64 = 170 * MIB;
const STEPS_PER_SECOND: u32 = 10;

/// A member whose own writes are too small to change the free space.
struct Member {
    state: RefCell<State>,
    catalog: RefCell<Catalog>,
    store: MemStore,
    now: Cell<Duration>,
    oldest_view: Cell<i64>,
    dispatched: Cell<i64>,
    log_bytes: Cell<u64>,
    log_needed_after: Cell<Index>,
    /// The index below which the WAL is trimmed.
    trimmed: Cell<Index>,
    free_bytes: Cell<u64>,
    budget: Cell<Budget>,
    ballast_bytes: Cell<u64>,
    evidence_bytes: Cell<u64>,
    /// Another program takes all free space right after the next write to the database.
    fills_after_write: Cell<bool>,
    /// The keeper's last report.
    room: Cell<Room>,
}

fn start(free_bytes: u64) -> (Member, Keeper<SimDisk>) {
    let member = Member {
        state: RefCell::new(State::empty()),
        catalog: RefCell::new(Catalog::new(Sizes::default())),
        store: MemStore::default(),
        now: Cell::default(),
        oldest_view: Cell::new(i64::MAX),
        dispatched: Cell::new(i64::MAX),
        log_bytes: Cell::new(0),
        log_needed_after: Cell::new(Index::MAX),
        trimmed: Cell::new(0),
        free_bytes: Cell::new(free_bytes),
        budget: Cell::default(),
        ballast_bytes: Cell::new(0),
        evidence_bytes: Cell::new(0),
        fills_after_write: Cell::new(false),
        room: Cell::default(),
    };

    let files = Files { disk: SimDisk::new(), store: "store".into() };
    let policy = Policy { flush_age: Duration::ZERO, ..Policy::default() };
    let keeper = Keeper::new(files, policy, &member.catalog.borrow());
    (member, keeper)
}

impl Member {
    fn apply(&self, change: impl FnOnce(&mut Mvcc)) {
        let mut state = self.state.borrow_mut();
        change(&mut state.mvcc);
        state.applied_index += 1;
        state.applied_term = 1;
    }

    fn put(&self) {
        self.apply(|mvcc| mvcc.write().put(b"key", &[7; 1_000], 0));
    }

    fn step(&self, keeper: &mut Keeper<SimDisk>) -> Step {
        self.now.set(self.now.get() + Duration::from_secs(1) / STEPS_PER_SECOND);
        keeper.step(self, Awaited::default()).unwrap()
    }

    fn run_seconds(&self, keeper: &mut Keeper<SimDisk>, seconds: u32) {
        for _ in 0..seconds * STEPS_PER_SECOND {
            self.step(keeper);
        }
    }
}

impl Host for Member {
    fn now(&self) -> Duration {
        self.now.get()
    }

    fn state(&self) -> impl Deref<Target = State> {
        self.state.borrow()
    }

    fn with_mvcc<T>(&self, change: impl FnOnce(&mut Mvcc) -> T) -> T {
        change(&mut self.state.borrow_mut().mvcc)
    }

    fn catalog(&self) -> impl Deref<Target = Catalog> {
        self.catalog.borrow()
    }

    fn catalog_mut(&self) -> impl DerefMut<Target = Catalog> {
        self.catalog.borrow_mut()
    }

    fn store(&self) -> &impl Store {
        &self.store
    }

    fn oldest_view(&self, _: i64) -> i64 {
        self.oldest_view.get()
    }

    fn dispatched(&self) -> i64 {
        self.dispatched.get()
    }

    fn wal_bytes(&self) -> u64 {
        self.log_bytes.get()
    }

    fn wal_bytes_since(&self, _: Index) -> u64 {
        self.log_bytes.get()
    }

    fn log_needed_after(&self) -> Index {
        self.log_needed_after.get()
    }

    fn free_space(&self) -> FreeSpace {
        FreeSpace { data: Some(self.free_bytes.get()), wal: None, ballast: self.ballast_bytes.get() }
    }

    fn budget(&self) -> Budget {
        self.budget.get()
    }

    fn resize_ballast(&self, bytes: u64) {
        let available_bytes = self.free_bytes.get() + self.ballast_bytes.get();
        self.free_bytes.set(available_bytes.checked_sub(bytes).expect("the keeper asks only for what is free"));
        self.ballast_bytes.set(bytes);
    }

    fn delete_evidence(&self) {
        self.free_bytes.set(self.free_bytes.get() + self.evidence_bytes.take());
    }

    fn report(&self, event: Event<'_>) {
        if matches!(event, Event::Written(_)) && self.fills_after_write.take() {
            self.free_bytes.set(0);
        }
        if let Event::Trim(trim) = event {
            self.trimmed.set(trim);
        }
        if let Event::Room { room, .. } = event {
            self.room.set(room);
        }
    }
}

#[test]
fn the_wal_stays_for_a_member_that_lags_until_that_has_moved_on_or_room_is_scarce() {
    let lacks_space: fn(&Member) = |member| member.free_bytes.set(0);
    let nears_bound: fn(&Member) = |member| member.log_bytes.set(2 * AMPLE_BYTES);
    for make_scarce in [lacks_space, nears_bound] {
        let (member, mut keeper) = start(10 * AMPLE_BYTES);
        member.log_needed_after.set(3);
        for _checkpoint in 0..2 {
            (0..10).for_each(|_| member.put());
            keeper.want_checkpoint(&member);
            member.run_seconds(&mut keeper, 3);
        }
        assert_eq!((keeper.checkpoint_index(), member.trimmed.get()), (20, 4));

        for (needed_after, trimmed) in [(6, 7), (15, 16)] {
            member.log_needed_after.set(needed_after);
            member.step(&mut keeper);
            assert_eq!(member.trimmed.get(), trimmed);
        }

        make_scarce(&member);
        member.step(&mut keeper);
        assert_eq!(member.trimmed.get(), 20);
    }
}

#[test]
fn files_for_operators_are_deleted_if_the_disk_fills_during_a_step() {
    let (member, mut keeper) = start(AMPLE_BYTES);
    for _shortage in 0..2 {
        member.evidence_bytes.set(AMPLE_BYTES);
        member.run_seconds(&mut keeper, 1);
        assert_eq!(member.evidence_bytes.get(), AMPLE_BYTES, "they stay while there is room");

        member.put();
        member.fills_after_write.set(true);
        member.run_seconds(&mut keeper, 5);
        assert_eq!(member.evidence_bytes.get(), 0);
        assert!(!keeper.is_short());
    }
}

#[test]
fn a_member_is_short_above_the_capacity_and_outgrown_well_above_it() {
    let (member, mut keeper) = start(AMPLE_BYTES);
    member.budget.set(Budget::with_unit(MIB, Some(46 * MIB), None));
    let mut random = 1u64;
    let mut fills = Vec::new();
    for key in 0..32u8 {
        let mut byte = || {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 56) as u8
        };
        let value = Vec::from_iter((0..MIB / 2).map(|_| byte()));
        member.apply(|mvcc| mvcc.write().put(&[key], &value, 0));
        member.run_seconds(&mut keeper, 1);
        fills.push(member.room.get().fill);
    }

    assert!(fills.is_sorted() && fills[13] == Fill::Roomy && fills[19] == Fill::Short, "{fills:?}");
    assert_eq!(fills[31], Fill::Outgrown);
}

#[test]
fn a_flush_that_meets_a_full_disk_gets_the_last_of_the_ballast() {
    let (member, mut keeper) = start(AMPLE_BYTES);
    member.put();
    member.step(&mut keeper);
    assert!(keeper.is_flushing());

    member.free_bytes.set(0);
    member.ballast_bytes.set(MIB);
    member.step(&mut keeper);
    assert!(!keeper.is_flushing());
    assert_eq!(member.free_bytes.get(), MIB);
}

#[test]
fn a_checkpoint_is_due_once_the_wal_has_grown_by_the_policys_size_and_by_twice_its_own() {
    let (member, mut keeper) = start(10 * AMPLE_BYTES);
    keeper.policy.checkpoint_log_bytes = 1_024;
    let mut is_due_at = |log_bytes| {
        member.put();
        member.log_bytes.set(log_bytes);
        member.run_seconds(&mut keeper, 1);
        keeper.checkpoint_index() == member.state().applied_index
    };
    assert!(!is_due_at(1_023) && is_due_at(1_024));

    let name = "x".repeat(10_000);
    member.state.borrow_mut().members.insert(1, mechi_proto::etcdserverpb::Member { name, ..Default::default() });
    assert!(is_due_at(1_024) && !is_due_at(20_000) && is_due_at(21_000));
}

#[test]
fn a_long_wal_on_a_tight_disk_is_freed_although_each_sweep_is_followed_by_another() {
    let (member, mut keeper) = start(TIGHT_BYTES);
    member.log_bytes.set(40 * MIB);
    member.put();

    for _ in 0..3 * STEPS_PER_SECOND {
        member.put();
        member.apply(|mvcc| mvcc.compact(mvcc.revision()).unwrap());
        member.step(&mut keeper);
    }
    assert_ne!(keeper.checkpoint_index(), 0);
}

#[test]
fn appends_wait_while_the_window_is_full_unless_nothing_can_be_freed() {
    for (free_bytes, can_checkpoint) in [(10 * AMPLE_BYTES, true), (0, false)] {
        let (member, mut keeper) = start(free_bytes);
        member.log_bytes.set(AMPLE_BYTES);
        member.put();
        member.step(&mut keeper);
        assert_eq!(member.room.get().writable, if can_checkpoint { 0 } else { member.budget.get().step });
    }
}

#[test]
fn only_work_that_frees_space_gets_the_ballast_which_returns_afterwards() {
    let (member, mut keeper) = start(AMPLE_BYTES);
    member.run_seconds(&mut keeper, 1);
    member.free_bytes.set(0);
    member.put();
    member.run_seconds(&mut keeper, 10);
    assert_eq!((member.ballast_bytes.get(), member.room.get().fill), (4 * MIB, Fill::Full));

    keeper.want_checkpoint(&member);
    member.run_seconds(&mut keeper, 1);
    assert_eq!((member.ballast_bytes.get(), keeper.checkpoint_index()), (3 * MIB, 1));

    member.free_bytes.set(AMPLE_BYTES);
    member.run_seconds(&mut keeper, 1);
    assert_eq!((member.ballast_bytes.get(), member.room.get().fill), (5 * MIB, Fill::Roomy));
}

#[test]
fn a_snapshot_for_a_peer_loses_its_compacted_revisions_without_a_further_entry() {
    let (member, mut keeper) = start(AMPLE_BYTES);
    member.budget.set(Budget::with_unit(64 << 10, None, None));
    for _ in 0..20 {
        member.put();
    }
    member.oldest_view.set(2);
    member.apply(|mvcc| mvcc.compact(mvcc.revision()).unwrap());
    keeper.want_checkpoint(&member);
    member.run_seconds(&mut keeper, 3);
    assert_eq!(member.catalog().stored_checkpoint().unwrap().tally.records, 20);

    member.oldest_view.set(i64::MAX);
    member.run_seconds(&mut keeper, 3);
    assert_eq!(keeper.checkpoint_index(), 21);
    assert_eq!(member.catalog().stored_checkpoint().unwrap().tally.records, 1);
}

#[test]
fn a_pinned_checkpoint_keeps_its_generations_until_the_pin_ends() {
    let (member, mut keeper) = start(AMPLE_BYTES);
    let generations = || member.store.generations().into_iter().map(|(id, _)| id).collect::<Vec<_>>();
    member.put();
    keeper.want_checkpoint(&member);
    member.run_seconds(&mut keeper, 1);
    let pinned = member.catalog().stored_checkpoint().unwrap().clone();

    member.put();
    member.apply(|mvcc| mvcc.compact(mvcc.revision()).unwrap());
    member.run_seconds(&mut keeper, 10);
    assert!(member.catalog().generation(1).is_none() && generations().contains(&1));
    pinned.read_values(&member.store, |_| Ok::<_, Fatal>(())).unwrap();
    assert_eq!(member.step(&mut keeper).rests_at, None, "nothing wakes the keeper when a pin ends");

    drop(pinned);
    member.step(&mut keeper);
    assert!(!generations().contains(&1));
}

#[test]
fn a_damaged_segment_is_trimmed_once_a_checkpoint_covers_it_although_a_member_lags() {
    let (member, mut keeper) = start(10 * AMPLE_BYTES);
    member.log_needed_after.set(0);
    member.put();
    let damage = crate::disk::Damage { path: "segment".into(), error: Fatal::Bug(String::new()) };
    keeper.plan_trim(&member, damage, 2);
    member.run_seconds(&mut keeper, 1);
    assert_eq!((keeper.unrepaired_files(), member.trimmed.get()), (1, 0), "entry 2 is not applied yet");

    member.put();
    member.run_seconds(&mut keeper, 1);
    assert_eq!((keeper.unrepaired_files(), keeper.checkpoint_index(), member.trimmed.get()), (0, 2, 3));
}

#[test]
fn a_flushed_value_does_not_wait_for_the_values_that_were_written_after_it() {
    let (member, mut keeper) = start(AMPLE_BYTES);
    member.dispatched.set(2);
    member.apply(|mvcc| mvcc.write().put(b"dispatched", &[7; 2_000], 0));
    member.apply(|mvcc| mvcc.write().put(b"not dispatched", &[7; 2_000], 0));

    member.run_seconds(&mut keeper, 1);
    assert_eq!(member.state.borrow().mvcc.cold_keys(), 1);
}

#[test]
fn an_unread_large_value_leaves_memory_once_it_is_flushed_and_dispatched() {
    let (member, mut keeper) = start(AMPLE_BYTES);
    let cold_keys = || member.state.borrow().mvcc.cold_keys();
    member.dispatched.set(1);
    member.apply(|mvcc| mvcc.write().put(b"large", &[7; 2_000], 0));
    member.run_seconds(&mut keeper, 1);
    assert_eq!(member.state.borrow().mvcc.flushed(), 2);
    assert_eq!(cold_keys(), 0, "watchers still need the value");

    member.dispatched.set(2);
    member.run_seconds(&mut keeper, 1);
    assert_eq!(cold_keys(), 1);
}
