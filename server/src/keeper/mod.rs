//! The thread that runs the core's keeper (flushes, eviction, snapshots, sweeps and merges) and the scrubber, and the
//! handle by which other threads ask it for work.

mod host;
mod scrub_ledger;
mod scrubbing;
mod worker;

use crate::limits::{KEEPER_REQUESTS_MAX, UNFLUSHED_BYTES_MAX};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::Audit;
use crate::storage::recovery::small_files::SmallFile;
pub use host::Hooks;
use mechi_core::apply::state::State;
use mechi_core::keeper::{Files, MemoryBudget, Policy};
use mechi_core::limits::FLUSH_BYTES;
use mechi_core::snapshot::manifest::Manifest;
use parking_lot::{Condvar, Mutex, RwLock};
use scrubbing::Scrubber;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use worker::Work;

/// The keeper's folders and limits.
pub struct KeeperConfig {
    /// The snapshots' folder in the data directory.
    pub snapshots: String,
    /// This member.
    pub member: u64,
    /// The most that sled's caches may hold.
    pub cache_bytes: u64,
    /// When work is due.
    pub policy: Policy,
    /// The scrubber reads every file within this time.
    pub scrub_period: Duration,
}

enum Request {
    Wake,
    Resize(MemoryBudget),
    Snapshot(SyncSender<()>),
    Sweep(SyncSender<()>),
    Scrub(Audit),
    Guard(SmallFile),
    Repair(String, SyncSender<()>),
    Stop(SyncSender<Option<u64>>),
}

/// A handle to the keeper's thread; dropping it stops the thread without a last flush.
pub struct Keeper {
    requests: SyncSender<Request>,
    disk: RealDisk,
    state: Arc<RwLock<State>>,
    backpressure: Arc<Backpressure>,
    /// The revision at the start, and the bytes up to it that the replay has left unflushed.
    replayed: (i64, u64),
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// What the keeper's thread shows to others.
#[derive(Default)]
struct Backpressure {
    /// The last entry of the newest snapshot.
    snapshot_index: AtomicU64,
    /// Apply waits above this many bytes of records in memory.
    ceiling: AtomicU64,
    /// The keeper cannot free any memory now, so apply goes on.
    cannot_evict: Mutex<bool>,
    changed: Condvar,
    /// Apply has woken the keeper for a flush that has not ended.
    is_woken: AtomicBool,
    /// The keeper sleeps until apply wakes it.
    is_resting: AtomicBool,
    /// Set by [`Keeper::want_snapshot`], whose request a full queue must not drop.
    peer_needs_snapshot: Mutex<bool>,
}

impl Keeper {
    /// Starts the thread; `snapshots` are the verified ones, oldest first.
    ///
    /// - Errors: the operating system's, if no thread can be made.
    pub fn start(config: KeeperConfig, snapshots: Vec<Manifest>, hooks: Hooks) -> std::io::Result<Self> {
        let KeeperConfig { snapshots: folder, member, cache_bytes, policy, scrub_period } = config;
        let (requests, queue) = sync_channel(KEEPER_REQUESTS_MAX);
        let (disk, state) = (hooks.disk.clone(), hooks.state.clone());
        let replayed = {
            let mvcc = &state.read().mvcc;
            (mvcc.revision(), mvcc.unflushed_bytes())
        };
        let files = Files { disk: disk.clone(), snapshots: folder, store: hooks.database.store.dir().into(), member };
        let keeper = mechi_core::keeper::Keeper::new(files, policy, snapshots);
        let (ceiling, snapshot_index) = (policy.budget.ceiling().into(), keeper.snapshot_index().into());
        let backpressure = Arc::new(Backpressure { ceiling, snapshot_index, ..Backpressure::default() });
        let work = Work::new(keeper, hooks, backpressure.clone(), cache_bytes, Scrubber::new(scrub_period));
        let thread = thread::Builder::new().name("keeper".into()).spawn(move || work.run(&queue))?;
        Ok(Self { requests, disk, state, backpressure, replayed, thread: Mutex::new(Some(thread)) })
    }

    /// Waits while memory is far above its budget or the flush lags, and the keeper can change that. Apply calls it before each
    /// batch of entries; after `timeout` it goes on in any case.
    pub fn wait_for_room(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        if self.state.read().mvcc.unflushed_bytes() >= FLUSH_BYTES && !self.backpressure.is_woken.swap(true, Relaxed) {
            self.wake();
        }
        let mut cannot_evict = self.backpressure.cannot_evict.lock();
        // Measured here too: the keeper may be busy with a snapshot while memory fills.
        while !*cannot_evict && !self.has_room(&self.state.read()) {
            self.wake();
            if self.backpressure.changed.wait_until(&mut cannot_evict, deadline).timed_out() {
                return;
            }
        }
    }

    /// Whether apply need not wait for memory or for a flush. Replayed bytes do not count as unflushed.
    pub fn has_room(&self, state: &State) -> bool {
        let (mvcc, (revision, bytes)) = (&state.mvcc, self.replayed);
        let allowance = if mvcc.flushed() < revision { bytes } else { 0 };
        mvcc.resident_bytes() <= self.backpressure.ceiling.load(Relaxed)
            && mvcc.unflushed_bytes() <= UNFLUSHED_BYTES_MAX + allowance
    }

    /// The last entry of the newest snapshot.
    pub fn snapshot_index(&self) -> u64 {
        self.backpressure.snapshot_index.load(Relaxed)
    }

    /// Tells the keeper of applied entries. That wakes it only from its rest, or for a compaction.
    pub fn applied(&self, has_compacted: bool) {
        if self.backpressure.is_resting.swap(false, SeqCst) || has_compacted {
            self.wake();
        }
    }

    /// Wakes the keeper.
    pub fn wake(&self) {
        let _ = self.requests.try_send(Request::Wake);
    }

    /// Changes the bytes that the index and cached values may take. Returns false if the queue is full.
    pub fn resize(&self, limit: u64) -> bool {
        self.requests.try_send(Request::Resize(MemoryBudget { limit })).is_ok()
    }

    /// Makes a snapshot of all changes applied so far; returns once it is durable, or has failed on a full disk.
    pub fn snapshot(&self) {
        self.request(Request::Snapshot);
    }

    /// Asks for a snapshot that a peer needs, without waiting for it. The keeper retries until it has made one: if writes
    /// wait for that peer, no other snapshot becomes due.
    pub fn want_snapshot(&self) {
        *self.backpressure.peer_needs_snapshot.lock() = true;
        self.wake();
    }

    /// Returns once all compacted revisions are removed from memory, except those that open views need.
    pub fn sweep(&self) {
        self.request(Request::Sweep);
    }

    /// Starts the scrubber, and the repair of what the start has found.
    pub fn scrub(&self, audit: Audit) {
        // An error says that the keeper has failed and reported it.
        let _ = self.requests.send(Request::Scrub(audit));
    }

    /// Lets the scrubber check one more small file, which does not change any more.
    pub fn guard(&self, path: &'static str) {
        if let Some(file) = SmallFile::remember(&self.disk, path) {
            let _ = self.requests.send(Request::Guard(file));
        }
    }

    /// Checks the file of a snapshot with this name. If it is damaged, returns once it is repaired, or that has failed.
    pub fn repair(&self, name: &str) {
        self.request(|done| Request::Repair(name.to_owned(), done));
    }

    /// Ends the thread after a last checkpoint, and returns its index; `None` if there is none.
    pub fn stop(&self) -> Option<u64> {
        let (done, result) = sync_channel(1);
        let sent = self.requests.send(Request::Stop(done)).is_ok();
        let index = if sent { result.recv().ok().flatten() } else { None };
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
        index
    }

    fn request(&self, request: impl FnOnce(SyncSender<()>) -> Request) {
        let (done, result) = sync_channel(1);
        if self.requests.send(request(done)).is_ok() {
            // If the sender was dropped, the keeper has failed and reported it.
            let _ = result.recv();
        }
    }
}

#[cfg(test)]
mod tests;
