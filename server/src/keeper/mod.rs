//! The thread that runs the core's keeper (flushes, eviction, checkpoints, sweeps and merges) and the scrubber, and the
//! handle by which other threads ask it for work.
//!
//! One thread does all this work in short steps, so the scrubber never reads a generation that is being
//! replaced. If the thread fails, it reports that through [`Hooks::fatal`] and releases all callers. The handle's
//! methods therefore return no errors.

mod backpressure;
mod host;
mod scrub_ledger;
mod scrubbing;
mod worker;

pub use host::Hooks;

use crate::limits::{KEEPER_REQUESTS_MAX, UNFLUSHED_BYTES_MAX};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::Audit;
use crate::storage::recovery::small_files::SmallFile;
use backpressure::Backpressure;
use mechi_core::apply::state::State;
use mechi_core::keeper::{Files, MemoryBudget, Policy};
use mechi_core::limits::FLUSH_BYTES;
use parking_lot::{Mutex, RwLock};
use scrubbing::Scrubber;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use worker::{Request, Worker};

/// The keeper's limits.
pub struct KeeperConfig {
    /// The maximum total size of sled's caches.
    pub cache_bytes: u64,
    /// When work is due.
    pub policy: Policy,
    /// The scrubber reads every file within this time.
    pub scrub_period: Duration,
}

/// A handle to the keeper's thread; dropping it stops the thread without a last flush.
pub struct Keeper {
    requests: SyncSender<Request>,
    disk: RealDisk,
    state: Arc<RwLock<State>>,
    backpressure: Arc<Backpressure>,
    replayed: Replayed,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The changes that were replayed from the WAL at the start, and were not yet flushed to the database then.
struct Replayed {
    /// The revision at the start.
    revision: i64,
    unflushed_bytes: u64,
}

impl Keeper {
    /// Starts the thread.
    ///
    /// # Errors
    ///
    /// The operating system cannot create the thread.
    pub fn start(config: KeeperConfig, hooks: Hooks) -> std::io::Result<Self> {
        let KeeperConfig { cache_bytes, policy, scrub_period } = config;

        let disk = hooks.disk.clone();
        let state = hooks.state.clone();
        let replayed = {
            let mvcc = &state.read().mvcc;
            Replayed { revision: mvcc.revision(), unflushed_bytes: mvcc.unflushed_bytes() }
        };

        let files = Files { disk: disk.clone(), store: hooks.database.store.dir().into() };
        let keeper = mechi_core::keeper::Keeper::new(files, policy, &hooks.database.catalog.read());
        let backpressure = Arc::new(Backpressure {
            ceiling: policy.budget.ceiling().into(),
            checkpoint_index: keeper.checkpoint_index().into(),
            ..Backpressure::default()
        });

        let (requests, queue) = sync_channel(KEEPER_REQUESTS_MAX);
        let worker = Worker::new(keeper, hooks, backpressure.clone(), cache_bytes, Scrubber::new(scrub_period));
        let thread = thread::Builder::new().name("keeper".into()).spawn(move || worker.run(&queue))?;
        Ok(Self { requests, disk, state, backpressure, replayed, thread: Mutex::new(Some(thread)) })
    }

    /// Blocks while memory use is far above its budget or too many changes are unflushed, but at most for `timeout`.
    /// Returns early if the keeper cannot free anything. Apply calls this before each batch of entries.
    pub fn wait_for_room(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let is_flush_due = self.state.read().mvcc.unflushed_bytes() >= FLUSH_BYTES;
        if is_flush_due && !self.backpressure.is_flush_requested.swap(true, Relaxed) {
            self.wake();
        }

        // Measure the memory here instead of relying on the keeper, which may be busy with a seal while memory
        // fills up.
        let mut cannot_evict = self.backpressure.cannot_evict.lock();
        while !*cannot_evict && !self.has_room(&self.state.read()) {
            self.wake();
            if self.backpressure.changed.wait_until(&mut cannot_evict, deadline).timed_out() {
                return;
            }
        }
    }

    /// Whether apply can continue without waiting for eviction or a flush. The changes that were replayed at the start
    /// do not count towards the limit on unflushed bytes.
    pub fn has_room(&self, state: &State) -> bool {
        let mvcc = &state.mvcc;
        let allowance = if mvcc.flushed() < self.replayed.revision { self.replayed.unflushed_bytes } else { 0 };

        mvcc.resident_bytes() <= self.backpressure.ceiling.load(Relaxed)
            && mvcc.unflushed_bytes() <= UNFLUSHED_BYTES_MAX + allowance
    }

    /// The last entry of the checkpoint.
    pub fn checkpoint_index(&self) -> u64 {
        self.backpressure.checkpoint_index.load(Relaxed)
    }

    /// Tells the keeper that entries were applied. This wakes it only if it was resting, or if one of the entries was a
    /// compaction.
    pub fn applied(&self, has_compacted: bool) {
        if self.backpressure.is_resting.swap(false, SeqCst) || has_compacted {
            self.wake();
        }
    }

    /// Wakes the keeper.
    pub fn wake(&self) {
        // A full queue wakes the keeper anyway.
        let _ = self.requests.try_send(Request::Wake);
    }

    /// Changes the bytes that the index and cached values may take. Returns false if the queue is full.
    pub fn resize(&self, limit: u64) -> bool {
        self.requests.try_send(Request::Resize(MemoryBudget { limit })).is_ok()
    }

    /// Makes a checkpoint of all changes applied so far; returns once it is durable, or has failed on a full disk.
    pub fn checkpoint(&self) {
        self.request(Request::Checkpoint);
    }

    /// Asks for a checkpoint that a peer needs, without waiting for it. The keeper retries until it succeeds.
    pub fn want_checkpoint(&self) {
        *self.backpressure.peer_needs_checkpoint.lock() = true;
        self.wake();
    }

    /// Returns once all compacted revisions are removed from memory, except those that open views need.
    pub fn sweep(&self) {
        self.request(Request::Sweep);
    }

    /// Starts the scrubber, and the repair of the damage that the start has found.
    pub fn scrub(&self, audit: Audit) {
        let _ = self.requests.send(Request::Scrub(audit));
    }

    /// Adds a small file to the scrubber's checks. The file's current content must be final.
    pub fn guard(&self, path: &'static str) {
        if let Some(file) = SmallFile::remember(&self.disk, path) {
            let _ = self.requests.send(Request::Guard(file));
        }
    }

    /// Writes a last checkpoint, and ends the thread. Returns the checkpoint's index, or `None` if none was written.
    pub fn stop(&self) -> Option<u64> {
        let index = self.request(Request::Stop).flatten();
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
        index
    }

    /// Sends a request, and waits for its response; `None` if the thread has ended.
    fn request<T>(&self, request: impl FnOnce(SyncSender<T>) -> Request) -> Option<T> {
        let (response_tx, response_rx) = sync_channel(1);
        self.requests.send(request(response_tx)).ok()?;
        response_rx.recv().ok()
    }
}

#[cfg(test)]
mod tests;
