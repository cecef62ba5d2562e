//! The keeper with a real store in a real folder: what it writes, frees and removes can be read and restored.

use super::*;
use crate::pipeline::driver;
use crate::pipeline::pending::Pending;
use crate::pipeline::wal_stage::{Request as WalRequest, WalQueue, wal_queue};
use crate::read::{Kvs, Reads};
use crate::storage::space::Space;
use crate::storage::store::{Database, SledStore};
use crate::telemetry::metrics::Metrics;
use mechi_core::apply::{AnswerTo, Outcomes, apply};
use mechi_core::auth::Caller;
use mechi_core::command;
use mechi_core::disk;
use mechi_core::keeper::{FreeSpace, MemoryBudget};
use mechi_core::limits::CHECKPOINT_LOG_BYTES;
use mechi_core::mvcc::Queue;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::restore::restore;
use mechi_core::store::Values;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::entry::{Entry, EntryKind};
use mechi_core::types::{KeyRange, Revision};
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
    /// For each checkpoint that was made: its last entry, and the index up to which the WAL was trimmed.
    made: Mutex<Vec<(u64, u64)>>,
}

impl Ends {
    /// Makes the WAL look this many bytes long since any checkpoint.
    fn log(&self, bytes: u64) {
        self.wal.publish_gauges(0, u64::MAX, bytes);
    }

    fn made(&self) -> Vec<(u64, u64)> {
        let mut made = self.made.lock();
        for request in self.wal.requests.take() {
            match request {
                WalRequest::Snapshot { index, .. } => made.push((index, 0)),
                WalRequest::Trim(index) => made.last_mut().into_iter().for_each(|(_, trim)| *trim = index),
                other => panic!("the keeper does not ask for {other:?}"),
            }
        }
        made.clone()
    }
}

fn hooks(disk: &RealDisk, state: Arc<RwLock<State>>, database: Arc<Database>) -> (Hooks, Ends) {
    let config = crate::config::testing::of_flags(&[""; 0]);
    let (driver, _) = driver::queue(Pending::default(), NEVER);
    let (wal, wal_queue) = wal_queue();
    let (floor, full) = (Arc::new(AtomicI64::new(i64::MAX)), Arc::<AtomicBool>::default());
    let ends = Ends { floor, full, fatal: Arc::default(), wal: wal_queue, made: Mutex::default() };
    let (floor, full, fatal) = (ends.floor.clone(), ends.full.clone(), ends.fatal.clone());
    let hooks = Hooks {
        disk: disk.clone(),
        state,
        database,
        started: Instant::now(),
        floor: Box::new(move |_| floor.load(Ordering::SeqCst)),
        dispatched: Box::new(|| i64::MAX),
        free_space: Box::new(move || FreeSpace {
            data: full.load(Ordering::SeqCst).then_some(0),
            ..FreeSpace::default()
        }),
        fatal: Arc::new(move |error| *fatal.lock() = Some(error.to_string())),
        space: Arc::new(Space::new(disk.clone(), None)),
        wal,
        driver,
        metrics: Arc::new(Metrics::new(&config, 1)),
    };
    (hooks, ends)
}

/// A running keeper, its state and its store.
struct Kept {
    dir: TempDir,
    state: Arc<RwLock<State>>,
    database: Arc<Database>,
    keeper: Keeper,
    ends: Ends,
}

impl Kept {
    fn new(limit: u64, flush_age: Duration) -> Self {
        Self::over(tempfile::tempdir().unwrap(), State::empty(), Catalog::new(SIZES), policy(limit, flush_age))
    }

    fn over(dir: TempDir, state: State, catalog: Catalog, policy: Policy) -> Self {
        let disk = RealDisk::new(dir.path());
        let (state, database) =
            (Arc::new(RwLock::new(state)), Arc::new(Database { catalog: catalog.into(), store: open(dir.path()) }));
        let (hooks, ends) = hooks(&disk, state.clone(), database.clone());
        let config = KeeperConfig { cache_bytes: 0, policy, scrub_period: Duration::ZERO };
        let keeper = Keeper::start(config, hooks).unwrap();
        Self { dir, state, database, keeper, ends }
    }

    /// Stops the keeper, lets `meanwhile` change its folder, and starts it again from the checkpoint.
    fn restarted(self, limit: u64, meanwhile: impl FnOnce(&Path)) -> Self {
        let applied = self.state.read().applied_index;
        assert_eq!(self.keeper.stop(), Some(applied));
        self.database.store.close().unwrap();
        meanwhile(self.dir.path());
        let store = open(self.dir.path());
        let (state, catalog) = restore(&store, Checkpoint::load(&store).unwrap().unwrap(), SIZES).unwrap();
        store.close().unwrap();
        Self::over(self.dir, state, catalog, policy(limit, NEVER))
    }

    /// Lists all keys as a client does, with a cache of `cache_bytes`; returns their number.
    fn list(&self, cache_bytes: u64) -> usize {
        let reads = Reads::new(self.state.clone(), self.database.clone(), Arc::default(), 0, Arc::new(|_| ()));
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            match reads.caching_up_to(cache_bytes).range(&Caller::Member, &all, None).await.unwrap().kvs {
                Kvs::Ready(kvs) => kvs.len(),
                Kvs::Lazy(mut reader) => reader.next(usize::MAX).await.unwrap().unwrap().kvs.len(),
            }
        })
    }

    fn propose(&self, request: Request) {
        let mut state = self.state.write();
        let index = state.applied_index + 1;
        let command = mechipb::Command { id: index, request: Some(request), ..Default::default() };
        let batch = mechipb::Batch { member: 1, boot: 1, number: index, wall_ms: 0, commands: vec![command] };
        let entry = Entry { index, term: 1, kind: EntryKind::Normal, data: command::encode(&batch) };
        apply(&mut state, &entry, NOBODY, &*self.database, &mut Outcomes::default()).unwrap();
    }

    fn put(&self, key: u32, bytes: usize) {
        let (key, value) = (format!("key-{key:04}").into(), value(key, bytes).into());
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
            self.keeper.wake();
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn flushed(&self) -> i64 {
        self.state.read().mvcc.flushed()
    }

    fn resident(&self) -> u64 {
        self.state.read().mvcc.resident_bytes()
    }

    fn shown(&self) -> Vec<String> {
        shown(&self.state.read(), &*self.database)
    }
}

const SIZES: Sizes = Sizes { frame_bytes: 32 << 10, run_bytes: 128 << 10, generation_bytes: 1 << 20 };

/// Bytes that do not compress.
fn value(key: u32, bytes: usize) -> Vec<u8> {
    let mut numbers = disk::crash_images::Numbers::new(key.into());
    (0..bytes).map(|_| numbers.below(256) as u8).collect()
}

fn policy(limit: u64, flush_age: Duration) -> Policy {
    Policy { budget: MemoryBudget { limit }, flush_age, value_ages: [NEVER; 2], ..Policy::default() }
}

fn open(dir: &Path) -> SledStore {
    SledStore::new(RealDisk::new(dir), "store")
}

/// Everything that a reader can see now, each value read from memory or store.
fn shown(state: &State, values: &dyn Values) -> Vec<String> {
    let mut lines = vec![format!("{:?}", state.to_meta())];
    state.mvcc.scan(&KeyRange::all(), state.mvcc.revision(), &mut |item| {
        let record = item.record(values).unwrap();
        lines.push(format!("{} {:?} {}", item.mod_revision, item.key(), crc32c::crc32c(record.wire())));
        true
    });
    lines
}

/// An age that every waiting change has reached.
const AT_ONCE: Duration = Duration::from_nanos(1);
const NEVER: Duration = Duration::from_secs(3600);

#[test]
fn young_changes_are_flushed_once_they_have_enough_bytes() {
    let kept = Kept::new(64 << 20, NEVER);
    kept.put(0, FLUSH_BYTES as usize / 2);
    // The same thread answers this, after it has checked whether a flush is due.
    kept.keeper.sweep();
    assert_eq!(kept.flushed(), 1);
    kept.put(1, FLUSH_BYTES as usize / 2);
    kept.until("a flush", |kept| kept.flushed() == 3);
}

/// A keeper that starts with the changes of `write` in memory only, as after a replay.
fn after_replay(policy: Policy, write: impl FnOnce(&Kept)) -> Kept {
    let killed = Kept::new(u64::MAX, NEVER);
    killed.keeper.stop();
    write(&killed);
    let state = std::mem::replace(&mut *killed.state.write(), State::empty());
    Kept::over(tempfile::tempdir().unwrap(), state, Catalog::new(SIZES), policy)
}

#[test]
fn replayed_changes_do_not_count_for_backpressure_and_new_ones_do() {
    let write = |kept: &Kept| (0..17).for_each(|key| kept.put(key, UNFLUSHED_BYTES_MAX as usize / 16));
    let has_room = |kept: &Kept| kept.keeper.has_room(&kept.state.read());
    let kept = after_replay(Policy { flush_bytes: u64::MAX, ..policy(u64::MAX, NEVER) }, write);
    // A stopped keeper flushes nothing.
    kept.ends.full.store(true, Ordering::SeqCst);
    assert_eq!(kept.keeper.stop(), None);
    assert!(has_room(&kept));
    write(&kept);
    assert!(!has_room(&kept));
    kept.state.write().mvcc.set_flushed(18);
    assert!(!has_room(&kept), "the allowance ends with the flush of the replayed changes");
}

#[test]
fn replayed_revisions_that_are_compacted_are_never_flushed() {
    let kept = after_replay(Policy { flush_bytes: 500, ..policy(u64::MAX, NEVER) }, |kept| {
        (0..200).for_each(|_| kept.put(1, 1_000));
        kept.compact();
    });
    kept.until("a flush", |kept| kept.flushed() == 201);
    let written = Vec::from_iter(kept.database.catalog.read().generations().map(|it| (it.id(), it.records())));
    assert_eq!(written, [(1, 1)]);
}

#[test]
fn a_stop_leaves_a_backlog_to_the_wal_once_its_time_is_over() {
    for (backlog_bytes, close_time, checkpoint) in
        [(1_000, Duration::ZERO, None), (1_000, NEVER, Some(10)), (1 << 20, Duration::ZERO, Some(10))]
    {
        let policy = Policy { backlog_bytes, close_time, ..policy(u64::MAX, NEVER) };
        let kept = after_replay(policy, |kept| (0..10).for_each(|key| kept.put(key, 1_000)));
        assert_eq!(kept.keeper.stop(), checkpoint);
        assert_eq!(Checkpoint::load(&kept.database.store).unwrap().map(|it| it.meta.applied_index), checkpoint);
        kept.database.store.close().unwrap();
    }
}

#[test]
fn a_checkpoint_for_a_peer_is_made_once_the_disk_has_room() {
    let kept = Kept::new(64 << 20, NEVER);
    kept.put(1, 300);
    kept.ends.full.store(true, Ordering::SeqCst);
    kept.keeper.want_checkpoint();
    kept.keeper.sweep();
    assert_eq!(kept.ends.made(), []);
    kept.ends.full.store(false, Ordering::SeqCst);
    kept.until("a checkpoint", |kept| kept.keeper.checkpoint_index() == 1);
}

#[test]
fn a_checkpoint_for_a_peer_is_made_although_the_queue_was_full() {
    let kept = Kept::new(64 << 20, NEVER);
    kept.put(1, 300);
    let blocks_the_keeper = kept.state.write();
    while kept.keeper.requests.try_send(super::Request::Wake).is_ok() {}
    // The keeper takes at most one request before it waits for the lock.
    thread::sleep(Duration::from_millis(100));
    kept.keeper.wake();
    kept.keeper.want_checkpoint();
    drop(blocks_the_keeper);
    kept.until("a checkpoint", |kept| kept.keeper.checkpoint_index() == 1);
}

#[test]
fn an_old_change_is_flushed_once_the_disk_has_room() {
    let kept = Kept::new(64 << 20, AT_ONCE);
    kept.ends.full.store(true, Ordering::SeqCst);
    kept.put(1, 300);
    kept.keeper.sweep();
    assert_eq!(kept.flushed(), 1);
    kept.ends.full.store(false, Ordering::SeqCst);
    kept.until("a flush", |kept| kept.flushed() == 2);
}

#[test]
fn history_leaves_memory_however_large_the_budget_is() {
    let kept = Kept::new(1 << 30, AT_ONCE);
    (0..10).for_each(|_| (0..50).for_each(|key| kept.put(key, 4_000)));
    kept.until("eviction", |kept| kept.resident() < 50 * 4_200 + 450 * 200);
    assert_eq!(kept.state.read().mvcc.cold_keys(), 0);
}

#[test]
fn memory_stays_within_its_budget_and_every_value_can_be_read() {
    let (limit, roomy) = (256 << 10, Kept::new(1 << 30, NEVER));
    let kept = Kept::new(limit, NEVER);
    for key in 0..400 {
        [&kept, &roomy].iter().for_each(|kept| kept.put(key, 4_000));
        kept.keeper.wait_for_room(Duration::from_secs(30));
    }
    kept.until("eviction", |kept| kept.resident() <= limit);
    assert!(kept.state.read().mvcc.cold_keys() > 300);
    assert_eq!(kept.shown(), roomy.shown());
}

#[test]
fn a_start_loads_no_value_and_a_list_caches_what_it_reads_up_to_the_budget() {
    let kept = Kept::new(1 << 30, NEVER);
    (0..400).for_each(|key| kept.put(key, 4_000));
    let (whole, limit) = (kept.shown(), 1 << 20);
    let kept = kept.restarted(limit, |_| {});
    kept.keeper.sweep();
    assert_eq!(kept.state.read().mvcc.cold_keys(), 400);
    assert_eq!([kept.list(limit), kept.list(limit)], [400; 2]);
    assert!((limit / 4 * 3..=limit).contains(&kept.resident()), "{}", kept.resident());
    assert_eq!(kept.shown(), whole);
}

#[test]
fn large_values_leave_memory_unless_they_are_read() {
    let policy = Policy { value_ages: [Duration::ZERO, NEVER], ..policy(1 << 30, AT_ONCE) };
    let kept = Kept::over(tempfile::tempdir().unwrap(), State::empty(), Catalog::new(SIZES), policy);
    let cold_keys = |kept: &Kept| kept.state.read().mvcc.cold_keys();
    (0..50).for_each(|key| kept.put(key, 4_000));
    kept.until("aging", |kept| cold_keys(kept) == 50);
    assert_eq!(kept.list(1 << 30), 50);
    assert_eq!(cold_keys(&kept), 50, "the first list caches nothing");
    assert_eq!(kept.list(1 << 30), 50);
    (50..60).for_each(|key| kept.put(key, 4_000));
    kept.until("aging", |kept| kept.state.read().mvcc.queued(Queue::Read) == 50 && cold_keys(kept) == 10);
}

#[test]
fn compacted_revisions_leave_the_disk_once_no_view_needs_them() {
    let kept = Kept::new(64 << 20, AT_ONCE);
    for _ in 0..5 {
        (0..40).for_each(|key| kept.put(key, 50_000));
        kept.until("a flush", |kept| kept.flushed() == kept.state.read().mvcc.revision());
    }
    let files = |kept: &Kept| crate::storage::recovery::folder::bytes(&kept.dir.path().join("store"));
    kept.ends.floor.store(1, Ordering::SeqCst);
    kept.compact();
    kept.keeper.sweep();
    assert!(files(&kept) > 5 * 40 * 50_000, "a view at revision 1 is open");
    kept.ends.floor.store(i64::MAX, Ordering::SeqCst);
    // Depending on where flushes have ended, half of a generation stays dead; each also has sled's 0.5 MB.
    kept.until("a merge", |kept| files(kept) < 2 * 40 * 50_000 + 3_000_000);
    let whole = kept.shown();
    assert_eq!(kept.restarted(0, |_| {}).shown(), whole);
}

/// Restarts with a flipped bit in a value. Also returns the right data.
fn with_flipped_bit(has_parity: bool) -> (Kept, Vec<String>) {
    let kept = Kept::new(64 << 20, NEVER);
    (0..100).for_each(|key| kept.put(key, 4_000));
    kept.keeper.checkpoint();
    let whole = kept.shown();
    let kept = kept.restarted(0, |dir| {
        let log = dir.join("store/00000001/db");
        let (mut bytes, wanted) = (std::fs::read(&log).unwrap(), value(50, 64));
        let at = bytes.windows(64).position(|window| window == wanted).unwrap();
        bytes[at] ^= 1;
        std::fs::write(&log, bytes).unwrap();
        if !has_parity {
            // Keep the table of the blocks, which comes first.
            std::fs::File::options().write(true).open(log.with_file_name("seal")).unwrap().set_len(2_048).unwrap();
        }
    });
    (kept, whole)
}

#[test]
fn a_damaged_value_comes_from_the_parity_and_its_generation_stays() {
    let (kept, whole) = with_flipped_bit(true);
    assert_eq!(kept.shown(), whole);
    kept.keeper.sweep();
    assert_eq!(kept.database.store.list().unwrap(), [1]);
    assert!(kept.database.store.check_sealed(1, 0).is_ok());
}

#[test]
fn without_parity_a_damaged_value_ends_the_member_and_its_generation_stays() {
    let (kept, _) = with_flipped_bit(false);
    let lost = Revision::new(52, 0);
    assert!(matches!(kept.database.load(lost), Err(Fatal::EngineLost(_))));

    // The merge that would replace the generation cannot read the value either.
    while kept.ends.fatal.lock().is_none() {
        kept.keeper.sweep();
    }
    assert!(kept.database.store.list().unwrap().contains(&1));
    assert_eq!(Checkpoint::load(&kept.database.store).unwrap().unwrap().generations[0].id(), 1);
}

#[test]
fn a_long_wal_calls_for_a_checkpoint_which_the_wal_records() {
    let kept = Kept::new(1 << 20, NEVER);
    (0..30).for_each(|key| kept.put(key, 2_000));
    kept.ends.log(CHECKPOINT_LOG_BYTES - 1);
    kept.keeper.sweep();
    assert_eq!(kept.keeper.checkpoint_index(), 0);

    kept.ends.log(CHECKPOINT_LOG_BYTES);
    kept.until("a checkpoint", |kept| kept.keeper.checkpoint_index() == 30);
    assert_eq!(kept.ends.made().iter().map(|(index, _)| *index).collect::<Vec<_>>(), [30]);
    assert_eq!(Checkpoint::load(&kept.database.store).unwrap().unwrap().index(), 30);
}

#[test]
fn a_failing_store_ends_the_member_and_releases_waiting_callers() {
    let kept = Kept::new(64 << 20, NEVER);
    kept.put(1, 300);
    kept.database.store.close().unwrap();
    kept.keeper.checkpoint();
    assert!(kept.ends.fatal.lock().is_some(), "the member must hear of it");
    kept.keeper.checkpoint();
    kept.keeper.wait_for_room(Duration::from_secs(30));
    assert!(kept.keeper.stop().is_none());
}

#[test]
fn an_unreachable_folder_does_not_silently_turn_the_scrubber_off() {
    let kept = Kept::new(1 << 20, NEVER);
    let member = kept.dir.path().join("member");
    std::os::unix::fs::symlink(&member, &member).unwrap();

    // Requests are handled in order, so the stop waits for the start of the scrubber.
    kept.keeper.scrub(Audit::default());
    kept.keeper.stop();

    let fatal = kept.ends.fatal.lock().take().unwrap_or_default();
    assert!(fatal.starts_with("stat the member's directory"), "{fatal}");
}
