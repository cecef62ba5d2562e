//! The keeper's thread: takes requests, steps the core's keeper and the scrubber, and answers callers.
//!
//! Each iteration handles at most one request, and does one step of work. A request for long work only records a goal,
//! and its caller stays blocked until a step reaches that goal. So a single checkpoint can satisfy all callers that
//! wait for one.

use super::backpressure::Backpressure;
use super::host::Hooks;
use super::scrubbing::Scrubber;
use crate::limits::{SCRUB_PAUSE, STORE_CACHE_BYTES_MAX, STORE_CACHE_FRACTION, VOUCHED_SYNC_INTERVAL};
use crate::storage::disk::RealDisk;
use crate::storage::layout::WAL_DIR;
use crate::storage::recovery::Audit;
use crate::storage::recovery::small_files::SmallFile;
use crate::storage::store::Database;
use crate::telemetry::gauges;
use mechi_core::disk::{Disk, File, join};
use mechi_core::keeper::{Awaited, Host, Keeper, MemoryBudget, Step};
use mechi_core::outcome::Fatal;
use mechi_core::store::generation::Generation;
use mechi_core::types::Index;
use mechi_core::wal::inspect::VOUCHED;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

/// How often the keeper checks for work if nothing wakes it. A *resting* keeper, which has nothing left to do until
/// more entries are applied, sleeps longer.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A request from the handle's method of the same name. The `SyncSender`, if there is one, is for the response.
pub(super) enum Request {
    Wake,
    Resize(MemoryBudget),
    Checkpoint(SyncSender<()>),
    Sweep(SyncSender<()>),
    Scrub(Audit),
    Guard(SmallFile),
    Stop(SyncSender<Option<Index>>),
}

/// A caller that is blocked until its goal is reached.
struct Waiter {
    goal: Goal,
    done: SyncSender<()>,
}

#[derive(Clone, Copy)]
enum Goal {
    /// There is a checkpoint at this index or above.
    Checkpoint(Index),
    /// All compacted revisions are removed.
    Sweep,
}

impl Goal {
    /// The index that a checkpoint must reach for this goal; 0 if none is needed.
    fn checkpoint_index(self) -> Index {
        match self {
            Self::Checkpoint(index) => index,
            Self::Sweep => 0,
        }
    }

    /// Whether the wait is over after this `step`: either the goal is reached, or the keeper is stuck.
    fn is_reached_or_stuck(self, step: &Step, newest_checkpoint: Index) -> bool {
        match self {
            Self::Checkpoint(index) => newest_checkpoint >= index || step.is_stuck,
            Self::Sweep => step.is_swept,
        }
    }
}

/// The last sync of the file `vouched`.
#[derive(Default)]
struct VouchedSync {
    at: Duration,
    /// The WAL's number of fsyncs at that time.
    wal_syncs: u64,
}

/// The state of the keeper's thread.
pub(super) struct Worker {
    pub(super) keeper: Keeper<RealDisk>,
    pub(super) hooks: Hooks,
    pub(super) scrubber: Scrubber,
    backpressure: Arc<Backpressure>,
    /// The maximum total size of sled's caches.
    cache_bytes: u64,
    waiters: Vec<Waiter>,
    vouched_sync: VouchedSync,
}

impl Worker {
    pub(super) fn new(
        keeper: Keeper<RealDisk>,
        hooks: Hooks,
        backpressure: Arc<Backpressure>,
        cache_bytes: u64,
        scrubber: Scrubber,
    ) -> Self {
        Self {
            keeper,
            hooks,
            scrubber,
            backpressure,
            cache_bytes,
            waiters: Vec::new(),
            vouched_sync: VouchedSync::default(),
        }
    }

    pub(super) fn run(mut self, queue: &Receiver<Request>) {
        if let Err(error) = self.serve(queue) {
            (self.hooks.fatal)(&error);
        }

        // Apply must not wait for a thread that has ended.
        let can_evict = false;
        self.backpressure.notify(can_evict);
    }

    fn serve(&mut self, queue: &Receiver<Request>) -> Result<(), Fatal> {
        let mut wait = Duration::ZERO;
        loop {
            match queue.recv_timeout(wait) {
                Ok(Request::Stop(done)) => return self.stop(&done),
                Ok(request) => self.handle(request)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }

            mechi_bulk::give_way();
            crate::allocator::tidy_if_asked();
            let step = self.step()?;
            wait = self.pause_after(&step);
        }
    }

    /// Writes a last checkpoint if possible, and sends its index to `done`.
    fn stop(&mut self, done: &SyncSender<Option<Index>>) -> Result<(), Fatal> {
        mechi_bulk::set_giving_way(false);
        let checkpoint = self.keeper.close(&self.hooks)?;
        if checkpoint.is_none() {
            let unflushed_bytes = self.hooks.state.read().mvcc.unflushed_bytes();
            tracing::info!(unflushed_bytes, "no checkpoint at this stop: the next start replays the WAL");
        }

        let _ = done.send(checkpoint);
        Ok(())
    }

    /// How long the thread waits for a request before its next step.
    fn pause_after(&self, step: &Step) -> Duration {
        let scrub_pause = self.scrubber.pause.left(self.hooks.now());
        let longest = if self.announce_rest(step) { SCRUB_PAUSE } else { POLL_INTERVAL };
        if step.has_more {
            return Duration::ZERO;
        }

        longest.min(step.pause.unwrap_or(longest)).min(scrub_pause.unwrap_or(longest))
    }

    /// Whether the last step has found nothing left to do.
    pub(super) fn is_resting(&self) -> bool {
        self.backpressure.is_resting.load(Relaxed)
    }

    /// Tells apply whether the keeper rests, and returns whether the thread may sleep until apply wakes it.
    ///
    /// The flag is set before the applied index is read. So if an entry is applied concurrently, either apply sees the
    /// flag and wakes this thread, or this thread sees the new index and does not rest.
    fn announce_rest(&self, step: &Step) -> bool {
        self.backpressure.is_resting.store(step.rests_at.is_some(), SeqCst);
        step.rests_at.is_some_and(|index| index == self.hooks.state.read().applied_index)
    }

    fn handle(&mut self, request: Request) -> Result<(), Fatal> {
        match request {
            Request::Checkpoint(done) => {
                let applied_index = self.hooks.state.read().applied_index;
                self.waiters.push(Waiter { goal: Goal::Checkpoint(applied_index), done });
            }
            Request::Sweep(done) => self.waiters.push(Waiter { goal: Goal::Sweep, done }),
            Request::Scrub(audit) => self.begin_scrubbing(audit)?,
            Request::Guard(file) => self.scrubber.small_files.push(file),
            Request::Resize(budget) => self.keeper.set_budget(budget),
            Request::Wake | Request::Stop(_) => {}
        }
        Ok(())
    }

    fn step(&mut self) -> Result<Step, Fatal> {
        if std::mem::take(&mut *self.backpressure.peer_needs_checkpoint.lock()) {
            self.keeper.want_checkpoint(&self.hooks);
        }
        for id in self.hooks.database.store.take_damaged() {
            let error = Fatal::EngineLost(format!("a block of generation {id} is damaged"));
            self.keeper.repair_generation(&self.hooks, id, error);
        }

        self.step_scrub()?;
        self.sync_vouched();

        let checkpoint = self.waiters.iter().map(|waiter| waiter.goal.checkpoint_index()).max().unwrap_or(0);
        let awaited = Awaited { has_waiters: !self.waiters.is_empty(), checkpoint };
        let step = self.keeper.step(&self.hooks, awaited)?;
        mechi_bulk::set_giving_way(step.yields);

        self.tend_caches();
        self.update_gauges();
        self.update_backpressure(&step);
        self.release_waiters(&step);
        Ok(step)
    }

    fn release_waiters(&mut self, step: &Step) {
        let newest_checkpoint = self.keeper.checkpoint_index();
        for waiter in self.waiters.extract_if(.., |waiter| waiter.goal.is_reached_or_stuck(step, newest_checkpoint)) {
            // Sending fails only if the caller no longer waits.
            let _ = waiter.done.send(());
        }
    }

    /// Syncs the file `vouched` at intervals. The WAL's thread writes it without an fsync, to keep writes fast, so this
    /// limits how outdated the file can be after a power cut.
    fn sync_vouched(&mut self) {
        let wal_syncs = self.hooks.wal.syncs();
        let now = self.hooks.now();

        let has_changed = wal_syncs != self.vouched_sync.wal_syncs;
        if has_changed && now >= self.vouched_sync.at + VOUCHED_SYNC_INTERVAL {
            self.vouched_sync = VouchedSync { at: now, wal_syncs };
            // An error only leaves the file more outdated. If the file is damaged, the scrubber reports that.
            let _ = self.hooks.disk.open(&join(WAL_DIR, VOUCHED)).and_then(|file| file.sync());
        }
    }

    /// Lets sled's caches grow with the database, within the configured bound.
    fn tend_caches(&self) {
        let Database { catalog, store } = &*self.hooks.database;
        let stored_bytes: u64 = catalog.read().generations().map(Generation::stored_bytes).sum();
        let wanted_bytes = (stored_bytes / STORE_CACHE_FRACTION).max(STORE_CACHE_BYTES_MAX);
        store.tend_caches(wanted_bytes.min(self.cache_bytes));
    }

    fn update_gauges(&self) {
        let Database { catalog, store } = &*self.hooks.database;
        let metrics = &self.hooks.metrics;

        gauges::database(metrics, &catalog.read(), store.take_reads());
        gauges::memory(metrics, &self.hooks.state.read().mvcc);
        gauges::memory_part(metrics, "store_cache", store.cached_bytes());
        metrics.mechi.unrepaired_files.set(i64::try_from(self.keeper.unrepaired_files()).unwrap_or(i64::MAX));
    }

    /// Publishes the result of a `step`. Apply waits for memory only while the keeper has more to do.
    fn update_backpressure(&self, step: &Step) {
        let shared = &self.backpressure;
        if !self.keeper.is_flushing() && !step.is_stuck {
            shared.is_flush_requested.store(false, Relaxed);
        }

        shared.checkpoint_index.store(self.keeper.checkpoint_index(), Relaxed);
        shared.ceiling.store(self.keeper.budget().ceiling(), Relaxed);
        shared.notify(step.has_more);
    }
}
