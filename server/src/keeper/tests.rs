//! The keeper with a real store in a real folder: what it writes, frees and removes can be read and restored.

use super::*;
use crate::pipeline::driver;
use crate::pipeline::pending::Pending;
use crate::pipeline::wal_thread::{Request as WalRequest, WalQueue, wal_queue};
use crate::storage::space::Space;
use crate::storage::store::sled::SledStore;
use crate::telemetry::metrics::Metrics;
use mechi_core::apply::{AnswerTo, Outcomes, apply};
use mechi_core::command;
use mechi_core::disk;
use mechi_core::entry::{Entry, EntryKind};
use mechi_core::limits::SNAPSHOT_LOG_BYTES_MIN;
use mechi_core::mvcc::HashJob;
use mechi_core::restore::{from_snapshot, rebuild, restore};
use mechi_core::snapshot;
use mechi_core::store::applied::Applied;
use mechi_core::store::mem::MemStore;
use mechi_core::store::{Blocks, Store};
use mechi_core::types::KeyRange;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{self, command::Request};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use tempfile::TempDir;

const NOBODY: AnswerTo = AnswerTo { member: 0, boot: 0 };

/// Stands for the parts of the member behind the keeper's hooks.
struct Ends {
    floor: Arc<AtomicI64>,
    full: Arc<AtomicBool>,
    fatal: Arc<Mutex<Option<String>>>,
    wal: WalQueue,
    /// For each snapshot that was made: its last entry, and the index up to which the WAL was trimmed.
    made: Mutex<Vec<(u64, u64)>>,
}

impl Ends {
    /// Makes the WAL look this many bytes long since any snapshot.
    fn log(&self, bytes: u64) {
        self.wal.publish_gauges(0, u64::MAX, bytes);
    }

    fn made(&self) -> Vec<(u64, u64)> {
        let mut made = self.made.lock();
        for request in self.wal.requests.take() {
            match request {
                WalRequest::Snapshot { index, .. } => made.push((index, 0)),
                WalRequest::Trim(index) => made.last_mut().expect("a snapshot comes first").1 = index,
                other => panic!("the keeper does not ask for {other:?}"),
            }
        }
        made.clone()
    }
}

fn hooks(disk: &RealDisk) -> (Hooks, Ends) {
    let config = crate::config::testing::of_flags(&[""; 0]);
    let (driver, _) = driver::queue(Pending::default(), NEVER);
    let (wal, wal_queue) = wal_queue();
    let (floor, full) = (Arc::new(AtomicI64::new(i64::MAX)), Arc::<AtomicBool>::default());
    let ends = Ends { floor, full, fatal: Arc::default(), wal: wal_queue, made: Mutex::default() };
    let (floor, full, fatal) = (ends.floor.clone(), ends.full.clone(), ends.fatal.clone());
    let hooks = Hooks {
        floor: Box::new(move || floor.load(Ordering::SeqCst)),
        may_flush: Box::new(move |_| !full.load(Ordering::SeqCst)),
        fatal: Arc::new(move |error| *fatal.lock() = Some(error.to_string())),
        space: Arc::new(Space::new(disk.clone(), 1 << 20, 0, 0)),
        wal,
        driver,
        pins: Arc::default(),
        metrics: Arc::new(Metrics::new(&config, 1)),
    };
    (hooks, ends)
}

/// A running keeper, its state and its store.
struct Kept {
    dir: TempDir,
    state: Arc<RwLock<State>>,
    store: Arc<SledStore>,
    keeper: Keeper,
    ends: Ends,
}

impl Kept {
    fn new(limit: u64, flush_age: Duration) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        Self::over(dir, store, State::empty(), Flusher::new(None), limit, flush_age)
    }

    fn over(dir: TempDir, store: SledStore, state: State, flusher: Flusher, limit: u64, flush_age: Duration) -> Self {
        let disk = RealDisk::new(dir.path());
        disk::ensure_dir(&disk, "snap").unwrap();
        let (snapshots, _) = snapshot::list(&disk, "snap").unwrap();
        let (hooks, ends) = hooks(&disk);
        let config = config(disk, MemoryBudget { limit }, flush_age);
        let (state, store) = (Arc::new(RwLock::new(state)), Arc::new(store));
        let keeper = Keeper::start(config, state.clone(), store.clone(), flusher, snapshots, hooks).unwrap();
        Self { dir, state, store, keeper, ends }
    }

    fn propose(&self, request: Request) {
        let mut state = self.state.write();
        let index = state.applied_index + 1;
        let command = mechipb::Command { id: index, request: Some(request), ..Default::default() };
        let batch = mechipb::Batch { member: 1, boot: 1, number: index, wall_ms: 0, commands: vec![command] };
        let entry = Entry { index, term: 1, kind: EntryKind::Normal, data: command::encode(&batch) };
        apply(&mut state, &entry, NOBODY, &Blocks(&*self.store), &mut Outcomes::default()).unwrap();
    }

    fn put(&self, key: u32, bytes: usize) {
        let (key, value) = (format!("key-{key:04}").into(), vec![key as u8; bytes].into());
        self.propose(Request::Put(pb::PutRequest { key, value, ..Default::default() }));
    }

    fn compact(&self) {
        let revision = self.state.read().mvcc.revision();
        self.propose(Request::Compaction(pb::CompactionRequest { revision, ..Default::default() }));
    }

    /// Waits until `reached` is true; panics after a while.
    fn until(&self, what: &str, mut reached: impl FnMut(&Self) -> bool) {
        let end = Instant::now() + Duration::from_secs(60);
        while !reached(self) {
            assert!(Instant::now() < end && self.ends.fatal.lock().is_none(), "{what}: {:?}", self.ends.fatal.lock());
            thread::yield_now();
        }
    }

    fn in_store(&self) -> u64 {
        Applied::load(&*self.store).unwrap().map_or(0, |applied| applied.index)
    }

    fn shown(&self) -> Vec<String> {
        shown(&self.state.read(), &*self.store)
    }
}

fn config(disk: RealDisk, budget: MemoryBudget, flush_age: Duration) -> KeeperConfig {
    let (snapshots, snapshot_log_bytes) = ("snap".into(), SNAPSHOT_LOG_BYTES_MIN);
    KeeperConfig { disk, snapshots, member: 1, budget, flush_age, snapshot_log_bytes }
}

fn open(dir: &Path) -> SledStore {
    SledStore::open(&dir.join("store"), 16 << 20, Duration::from_secs(60)).unwrap()
}

/// Everything that a reader can see now, each value read from memory or store.
fn shown(state: &State, store: &impl Store) -> Vec<String> {
    let mut lines = vec![format!("{:?}", state.to_meta())];
    state.mvcc.scan(&KeyRange::all(), state.mvcc.revision(), &mut |item| {
        let record = item.record(&Blocks(store)).unwrap();
        lines.push(format!("{} {:?} {}", item.mod_revision, item.key(), crc32c::crc32c(record.wire())));
        true
    });
    lines
}

/// An age that every waiting change has reached.
const AT_ONCE: Duration = Duration::from_nanos(1);
const NEVER: Duration = Duration::from_secs(3600);

#[test]
fn flushes_when_asked_and_not_before() {
    let kept = Kept::new(64 << 20, NEVER);
    (0..50).for_each(|key| kept.put(key, 300));
    kept.keeper.wake();
    assert_eq!(kept.in_store(), 0);
    kept.keeper.flush();
    assert_eq!(kept.in_store(), 50);
    kept.put(50, 10);
    assert_eq!(kept.in_store(), 50);
}

#[test]
fn old_changes_are_flushed_without_a_request() {
    let kept = Kept::new(64 << 20, AT_ONCE);
    kept.put(1, 300);
    kept.until("a flush", |kept| kept.in_store() == 1);
}

#[test]
fn a_flush_waits_for_room_on_the_disk() {
    let kept = Kept::new(64 << 20, AT_ONCE);
    kept.ends.full.store(true, Ordering::SeqCst);
    kept.put(1, 300);
    // The same thread answers this, after it has checked whether a flush is due.
    kept.keeper.sweep();
    assert_eq!(kept.in_store(), 0);
    kept.ends.full.store(false, Ordering::SeqCst);
    kept.until("a flush", |kept| kept.in_store() == 1);
}

#[test]
fn memory_stays_within_its_budget_and_every_value_can_be_read() {
    let limit = 256 << 10;
    let kept = Kept::new(limit, NEVER);
    for key in 0..400 {
        kept.put(key, 4_000);
        kept.keeper.wait_for_room(Duration::from_secs(30));
    }
    kept.keeper.wake();
    kept.until("eviction", |kept| kept.state.read().mvcc.resident_bytes() <= limit);
    let state = kept.state.read();
    let (mut evicted, mut read) = (0, 0);
    state.mvcc.scan(&KeyRange::all(), state.mvcc.revision(), &mut |item| {
        evicted += u32::from(item.record(&mechi_core::store::AllInMemory).is_err());
        let record = item.record(&Blocks(&*kept.store)).unwrap();
        assert_eq!(record.fields().unwrap().value, vec![read as u8; 4_000]);
        read += 1;
        true
    });
    assert_eq!(read, 400);
    assert!(evicted > 300, "only {evicted} values left memory");
}

#[test]
fn compacted_revisions_leave_memory_and_store_once_no_view_needs_them() {
    let kept = Kept::new(64 << 20, NEVER);
    for round in 0..5 {
        (0..40).for_each(|key| kept.put(key, 200 + round));
        kept.keeper.flush();
    }
    let records = || Applied::load(&*kept.store).unwrap().unwrap().tally.records;
    assert_eq!(records(), 200);
    let view = 1;
    kept.ends.floor.store(view, Ordering::SeqCst);
    kept.compact();
    kept.keeper.sweep();
    assert_eq!(records(), 200, "a view at revision {view} is open");
    kept.ends.floor.store(i64::MAX, Ordering::SeqCst);
    kept.keeper.sweep();
    assert_eq!((records(), kept.state.read().mvcc.unreclaimed_bytes()), (40, 0));
    let whole = kept.shown();
    let applied = Applied::load(&*kept.store).unwrap().unwrap();
    let (state, _) = restore(&*kept.store, &applied, 0).unwrap();
    assert_eq!(shown(&state, &*kept.store), whole);
}

#[test]
fn a_compaction_is_hashed_over_values_that_left_memory_before_they_are_swept() {
    let hash_with_memory = |limit| {
        let kept = Kept::new(limit, NEVER);
        (0..3).for_each(|_| (0..40).for_each(|key| kept.put(key, 1_000)));
        kept.keeper.flush();
        kept.until("eviction", |kept| kept.state.read().mvcc.resident_bytes() <= limit);
        kept.compact();
        kept.keeper.sweep();
        let state = kept.state.read();
        let job = HashJob::new(&state.mvcc, state.mvcc.compact_revision()).unwrap();
        assert_eq!(job.floor(), i64::MAX, "the hash is remembered, and needs no value any more");
        job.finish(&mechi_core::store::AllInMemory).unwrap()
    };
    assert_eq!(hash_with_memory(32 << 10), hash_with_memory(64 << 20));
}

/// Makes a snapshot at index 300, and after overwrites, a lease and a compaction another one at 352.
fn snapshot_twice(kept: &Kept) {
    (0..300).for_each(|key| kept.put(key, 2_000));
    kept.keeper.snapshot();
    (100..150).for_each(|key| kept.put(key, 9_000));
    kept.propose(Request::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 }));
    kept.compact();
    kept.keeper.sweep();
    kept.keeper.snapshot();
}

/// Reads the newest snapshot on the disk; panics if any file is damaged.
fn newest_snapshot(kept: &Kept) -> (RealDisk, Manifest) {
    let disk = RealDisk::new(kept.dir.path());
    let (found, damaged) = snapshot::newest_verified(&disk, "snap").unwrap();
    assert!(damaged.is_empty(), "{damaged:?}");
    (disk, found.unwrap())
}

#[test]
fn a_snapshot_rebuilds_the_state_and_frees_its_predecessor() {
    let kept = Kept::new(1 << 20, NEVER);
    snapshot_twice(&kept);
    let made = kept.ends.made();
    assert_eq!(made.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [300, 352]);
    let (disk, found) = newest_snapshot(&kept);
    assert_eq!(found.index(), 352);
    // The WAL is never trimmed beyond the oldest snapshot that is kept.
    let (all, _) = snapshot::list(&disk, "snap").unwrap();
    assert_eq!(all.first().map(Manifest::index), made.last().map(|(_, trim)| *trim));
    let store = MemStore::default();
    let applied = rebuild(&store, &disk, "snap", &found).unwrap();
    let (state, _) = restore(&store, &applied, 0).unwrap();
    assert_eq!(shown(&state, &store), kept.shown());
}

#[test]
fn while_memory_holds_everything_snapshots_come_from_there_and_the_store_stays_empty() {
    let kept = Kept::new(64 << 20, Duration::ZERO);
    snapshot_twice(&kept);
    let (disk, found) = newest_snapshot(&kept);
    assert_eq!((found.index(), kept.in_store()), (352, 0));
    let state = from_snapshot(&disk, "snap", &found).unwrap();
    assert_eq!(shown(&state, &MemStore::default()), kept.shown());
    assert!(kept.keeper.stop().unwrap().applied().is_none());
    assert!(Applied::load(&*kept.store).unwrap().is_none());
}

/// Stops the keeper's thread and returns its work, which the test then does step by step.
fn work(kept: &mut Kept) -> Work {
    kept.keeper.stop();
    let disk = RealDisk::new(kept.dir.path());
    let (hooks, ends) = hooks(&disk);
    kept.ends = ends;
    let config = config(disk, MemoryBudget { limit: 64 << 20 }, Duration::ZERO);
    let room = Gate { ceiling: u64::MAX, helpless: false };
    let room = Arc::new(Room { gate: Mutex::new(room), changed: Condvar::new(), snapshot_index: 0.into() });
    let (state, store) = (kept.state.clone(), kept.store.clone());
    Work::new(config, state, store, Flusher::new(None), Vec::new(), hooks, room)
}

#[test]
fn an_idle_member_makes_a_snapshot_if_its_log_is_too_long() {
    let mut kept = Kept::new(64 << 20, Duration::ZERO);
    let mut work = work(&mut kept);
    // There is too little WAL for a snapshot, but two snapshots are kept, with as much WAL behind each.
    kept.ends.log(SNAPSHOT_LOG_BYTES_MIN - 1);
    let finish = |work: &mut Work| {
        while stepped(work) {
            work.snapshot_rest.end();
        }
    };
    for key in 0..2 {
        kept.put(key, 1_000);
        work.wanted.snapshot = true;
        finish(&mut work);
    }
    kept.put(2, 1_000);
    finish(&mut work);
    let made = || kept.ends.made().iter().map(|(index, _)| *index).collect::<Vec<_>>();
    assert_eq!(made(), [1, 2], "more may be written at any moment");
    work.quiet_since = Instant::now().checked_sub(Duration::from_secs(60)).expect("the machine runs for a minute");
    finish(&mut work);
    assert_eq!(made(), [1, 2, 3]);
    work.quiet_since = Instant::now().checked_sub(Duration::from_secs(60)).expect("the machine runs for a minute");
    finish(&mut work);
    assert_eq!(made(), [1, 2, 3], "there is nothing new");
}

/// Does one step, without the sweep's pause.
fn stepped(work: &mut Work) -> bool {
    work.sweep_rest.end();
    let more = work.step().unwrap();
    more || work.sweep_rest.is_on()
}

#[test]
fn a_sweep_waits_for_a_snapshot_without_spinning() {
    let mut kept = Kept::new(64 << 20, Duration::ZERO);
    (0..100).for_each(|key| kept.put(key, 10_000));
    let mut work = work(&mut kept);
    work.wanted.snapshot = true;
    assert!(work.step().unwrap() && work.export.is_some(), "a snapshot from memory is on its way");
    (0..100).for_each(|key| kept.put(key, 10));
    kept.compact();
    // While the snapshot pauses, only a bounded number of revisions may be swept; then there is nothing to do.
    work.snapshot_rest.begin(NEVER);
    assert!((0..10_000).any(|_| !stepped(&mut work)), "there is always something to do at once");
    assert!(work.export.is_some(), "it rests");
    let before = kept.state.read().mvcc.resident_bytes();
    work.snapshot_rest.end();
    while stepped(&mut work) {
        work.snapshot_rest.end();
    }
    assert_eq!(kept.ends.made().len(), 1);
    assert!(kept.state.read().mvcc.resident_bytes() < before / 2, "what the snapshot held back is swept");
}

#[test]
fn when_memory_runs_short_the_store_gets_all_earlier_writes() {
    let limit = 256 << 10;
    let kept = Kept::new(limit, Duration::ZERO);
    (0..20).for_each(|key| kept.put(key, 2_000));
    (0..10).for_each(|key| kept.put(key, 1_000));
    kept.compact();
    kept.keeper.sweep();
    assert_eq!(kept.in_store(), 0);
    for key in 20..400 {
        kept.put(key, 4_000);
        kept.keeper.wait_for_room(Duration::from_secs(30));
    }
    kept.until("eviction", |kept| kept.in_store() > 0 && kept.state.read().mvcc.resident_bytes() <= limit);
    kept.compact();
    kept.keeper.sweep();
    kept.keeper.snapshot();
    let (disk, found) = newest_snapshot(&kept);
    let state = from_snapshot(&disk, "snap", &found).unwrap();
    assert_eq!(shown(&state, &MemStore::default()), kept.shown());
    assert_eq!(kept.ends.fatal.lock().clone(), None);
}

#[test]
fn a_stopping_keeper_flushes_all_applied_changes() {
    let kept = Kept::new(1 << 20, NEVER);
    (0..200).for_each(|key| kept.put(key, 700));
    kept.keeper.flush();
    (0..50).for_each(|key| kept.put(key, 800));
    let flusher = kept.keeper.stop().unwrap();
    assert_eq!((flusher.applied().unwrap().index, kept.in_store()), (250, 250));
    assert!(kept.keeper.stop().is_none(), "it has stopped already");
    let whole = kept.shown();
    kept.store.close().unwrap();
    let Kept { dir, keeper, store, .. } = kept;
    drop((keeper, store));

    let store = open(dir.path());
    let applied = Applied::load(&store).unwrap().unwrap();
    let (state, flusher) = restore(&store, &applied, 1 << 10).unwrap();
    assert_eq!(shown(&state, &store), whole);
    let kept = Kept::over(dir, store, state, flusher, 1 << 20, NEVER);
    kept.put(9, 900);
    kept.keeper.flush();
    assert_eq!((kept.in_store(), kept.ends.fatal.lock().clone()), (251, None));
}

#[test]
fn a_failing_store_ends_the_member_and_releases_waiting_callers() {
    let kept = Kept::new(64 << 20, NEVER);
    kept.put(1, 300);
    kept.store.close().unwrap();
    kept.keeper.flush();
    assert!(kept.ends.fatal.lock().is_some(), "the member must hear of it");
    kept.keeper.flush();
    kept.keeper.wait_for_room(Duration::from_secs(30));
    assert!(kept.keeper.stop().is_none());
}

#[test]
fn the_older_snapshot_goes_before_a_third_is_written_if_the_log_behind_it_is_long() {
    let kept = Kept::new(1 << 30, Duration::ZERO);
    // Only the last two logs together exceed the bound.
    for (key, log_mib) in [(1, 0), (2, 60), (3, 110)] {
        kept.ends.log(log_mib << 20);
        kept.put(key, 10);
        kept.keeper.snapshot();
    }
    assert_eq!(kept.ends.made()[1], (2, 2), "the log is trimmed up to the second snapshot before the third exists");
}
