//! The keeper's thread: takes requests, steps the core's keeper and the scrubber, and answers callers.

use super::scrubbing::Scrubber;
use super::{Backpressure, Hooks, Request};
use crate::limits::{SCRUB_PAUSE, STORE_CACHE_BYTES_MAX, STORE_CACHE_FRACTION, VOUCHED_SYNC_INTERVAL};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::WAL_DIR;
use crate::storage::store::Database;
use crate::telemetry::gauges;
use mechi_core::disk::{Disk, File, join};
use mechi_core::keeper::{Awaited, Host, Keeper, Step};
use mechi_core::outcome::Fatal;
use mechi_core::store::generation::Generation;
use mechi_core::types::Index;
use mechi_core::wal::inspect::VOUCHED;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

/// How often a keeper that is not at rest checks for work when nothing wakes it.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a caller waits for.
#[derive(Clone, Copy)]
enum Goal {
    /// There is a snapshot at this index or above, and no repair is due.
    Snapshot(Index),
    /// All compacted revisions are removed.
    Sweep,
}

pub(super) struct Work {
    pub(super) keeper: Keeper<RealDisk>,
    pub(super) hooks: Hooks,
    pub(super) scrubber: Scrubber,
    backpressure: Arc<Backpressure>,
    /// The most that sled's caches may hold.
    cache_bytes: u64,
    waiting: Vec<(Goal, SyncSender<()>)>,
    /// The WAL's number of fsyncs when the file `vouched` was last synced, and that time.
    vouched: (u64, Duration),
}

impl Work {
    pub(super) fn new(
        keeper: Keeper<RealDisk>,
        hooks: Hooks,
        backpressure: Arc<Backpressure>,
        cache_bytes: u64,
        scrubber: Scrubber,
    ) -> Self {
        let (waiting, vouched) = Default::default();
        Self { keeper, hooks, scrubber, backpressure, cache_bytes, waiting, vouched }
    }

    pub(super) fn run(mut self, queue: &Receiver<Request>) {
        if let Err(error) = self.serve(queue) {
            (self.hooks.fatal)(&error);
        }
        *self.backpressure.cannot_evict.lock() = true;
        self.backpressure.changed.notify_all();
    }

    fn serve(&mut self, queue: &Receiver<Request>) -> Result<(), Fatal> {
        let mut wait = Duration::ZERO;
        loop {
            match queue.recv_timeout(wait) {
                Ok(Request::Stop(done)) => {
                    mechi_bulk::set_giving_way(false);
                    let checkpoint = self.keeper.close(&self.hooks)?;
                    if checkpoint.is_none() {
                        let unflushed_bytes = self.hooks.state.read().mvcc.unflushed_bytes();
                        tracing::info!(unflushed_bytes, "no checkpoint at this stop: the next start replays the WAL");
                    }
                    let _ = done.send(checkpoint);
                    return Ok(());
                }
                Ok(request) => self.take(request),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            mechi_bulk::give_way();
            crate::allocator::tidy_if_asked();
            let step = self.step()?;
            let pauses = [step.pause, self.scrubber.pause.left(self.hooks.now())].into_iter().flatten();
            let longest = if self.may_rest(&step) { SCRUB_PAUSE } else { POLL_INTERVAL };
            wait = if step.has_more { Duration::ZERO } else { pauses.fold(longest, Duration::min) };
        }
    }

    /// Whether the last step has found the member at rest.
    pub(super) fn is_resting(&self) -> bool {
        self.backpressure.is_resting.load(Relaxed)
    }

    /// Whether the thread may sleep until apply wakes it. Apply sees the flag, or this sees apply's entry.
    fn may_rest(&self, step: &Step) -> bool {
        self.backpressure.is_resting.store(step.rests_at.is_some(), SeqCst);
        step.rests_at.is_some_and(|index| index == self.hooks.state.read().applied_index)
    }

    fn take(&mut self, request: Request) {
        match request {
            Request::Snapshot(done) => {
                self.keeper.check_newest_manifest(&self.hooks);
                self.waiting.push((Goal::Snapshot(self.hooks.state.read().applied_index), done));
            }
            Request::Repair(name, done) => {
                self.keeper.check_file(&self.hooks, &name);
                self.waiting.push((Goal::Snapshot(0), done));
            }
            Request::Sweep(done) => self.waiting.push((Goal::Sweep, done)),
            Request::Scrub(audit) => self.begin_scrubbing(audit),
            Request::Guard(file) => self.scrubber.small_files.push(file),
            Request::Resize(budget) => self.keeper.set_budget(budget),
            Request::Wake | Request::Stop(_) => {}
        }
    }

    fn step(&mut self) -> Result<Step, Fatal> {
        if std::mem::take(&mut *self.backpressure.peer_needs_snapshot.lock()) {
            self.keeper.want_snapshot(&self.hooks);
        }
        for id in self.hooks.database.store.take_damaged() {
            let error = Fatal::EngineLost(format!("a block of generation {id} is damaged"));
            self.keeper.merge_damaged(&self.hooks, id, error);
        }
        self.step_scrub()?;
        self.sync_vouched();
        let indexes = self.waiting.iter().map(|(goal, _)| if let Goal::Snapshot(index) = goal { *index } else { 0 });
        let awaited = Awaited { is_any: !self.waiting.is_empty(), snapshot: indexes.max().unwrap_or(0) };
        let step = self.keeper.step(&self.hooks, awaited)?;
        mechi_bulk::set_giving_way(step.yields);
        self.publish(&step);
        let newest = self.keeper.snapshot_index();
        let is_reached = |(goal, _): &mut (Goal, _)| match *goal {
            Goal::Snapshot(index) => newest >= index && !step.is_repairing || step.is_stuck,
            Goal::Sweep => step.is_swept,
        };
        // An error says that the caller has given up.
        for (_, done) in self.waiting.extract_if(.., is_reached) {
            let _ = done.send(());
        }
        Ok(step)
    }

    /// Bounds how far the file `vouched` lags after a power cut, without an fsync on the path of a write.
    fn sync_vouched(&mut self) {
        let (syncs, now) = (self.hooks.wal.syncs(), self.hooks.now());
        if syncs != self.vouched.0 && now >= self.vouched.1 + VOUCHED_SYNC_INTERVAL {
            self.vouched = (syncs, now);
            // After an error the file only lags further, and the scrubber reports it if it is damaged.
            let _ = self.hooks.disk.open(&join(WAL_DIR, VOUCHED)).and_then(|file| file.sync());
        }
    }

    /// Updates the gauges, and tells apply whether to wait for memory: only while the keeper has more to do.
    fn publish(&self, step: &Step) {
        let (Database { catalog, store }, metrics) = (&*self.hooks.database, &self.hooks.metrics);
        let stored: u64 = catalog.read().generations().map(Generation::stored_bytes).sum();
        store.tend_caches((stored / STORE_CACHE_FRACTION).max(STORE_CACHE_BYTES_MAX).min(self.cache_bytes));
        gauges::database(metrics, &catalog.read(), store.take_reads());
        gauges::memory(metrics, &self.hooks.state.read().mvcc);
        gauges::memory_part(metrics, "store_cache", store.cached_bytes());
        metrics.mechi.unrepaired_files.set(i64::try_from(self.keeper.unrepaired_files()).unwrap_or(i64::MAX));
        let shared = &self.backpressure;
        if !self.keeper.is_flushing() && !step.is_stuck {
            shared.is_woken.store(false, Relaxed);
        }
        shared.snapshot_index.store(self.keeper.snapshot_index(), Relaxed);
        shared.ceiling.store(self.keeper.budget().ceiling(), Relaxed);
        *shared.cannot_evict.lock() = !step.has_more;
        shared.changed.notify_all();
    }
}
