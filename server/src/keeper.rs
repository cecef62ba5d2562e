//! The keeper: the thread that flushes changes to the database, evicts values from memory, makes snapshots, removes
//! compacted revisions, merges generations, and checks and repairs files, in small slices.
//!
//! One thread does all of this because the order matters: nothing is swept during a flush, no generation is merged while a
//! snapshot reads it, and a value is evicted only after its flush.

mod caching;
mod flushing;
mod hooks;
mod merging;
mod repairs;
mod rest;
mod scrubbing;
mod slice;
mod snapshots;
mod sweeping;
mod work;

use crate::limits::{FLUSH_BYTES, KEEPER_ASKS_MAX, UNFLUSHED_BYTES_MAX};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::Audit;
use crate::storage::recovery::small::SmallFile;
use crate::storage::store::Database;
use crate::storage::store::budget::MemoryBudget;
pub use hooks::Hooks;
use mechi_core::apply::state::State;
use mechi_core::snapshot::manifest::Manifest;
use parking_lot::{Condvar, Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use work::Work;

/// The keeper's folders and limits.
pub struct KeeperConfig {
    /// The data directory's disk.
    pub disk: RealDisk,
    /// The snapshots' directory on it.
    pub snapshots: String,
    /// This member.
    pub member: u64,
    /// The limit on the memory that values take.
    pub budget: MemoryBudget,
    /// The most that sled's caches may hold.
    pub cache_bytes: u64,
    /// How long a change may wait for its flush.
    pub flush_age: Duration,
    /// No snapshot is made before the WAL has this many bytes.
    pub snapshot_log_bytes: u64,
}

enum Ask {
    Wake,
    Snapshot(SyncSender<()>),
    Sweep(SyncSender<()>),
    Scrub(Audit),
    Guard(SmallFile),
    Repair(String, SyncSender<()>),
    Stop(SyncSender<Option<u64>>),
}

/// A handle to the keeper's thread; dropping it stops the thread without a last flush.
pub struct Keeper {
    asks: SyncSender<Ask>,
    disk: RealDisk,
    state: Arc<RwLock<State>>,
    room: Arc<Room>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// What the keeper's thread shows to others.
#[derive(Default)]
struct Room {
    /// The last entry of the newest snapshot.
    snapshot_index: AtomicU64,
    /// Apply waits above this many bytes of records in memory.
    ceiling: AtomicU64,
    /// The keeper cannot free any memory now, so apply goes on.
    helpless: Mutex<bool>,
    changed: Condvar,
    /// Apply has woken the keeper for a flush that has not ended.
    is_woken: AtomicBool,
    /// Set by [`Keeper::want_snapshot`], whose request a full queue must not drop.
    peer_needs_snapshot: Mutex<bool>,
}

impl Keeper {
    /// Starts the thread; `snapshots` are the verified ones, oldest first.
    ///
    /// - Errors: the operating system's, if no thread can be made.
    pub fn start(
        config: KeeperConfig,
        state: Arc<RwLock<State>>,
        database: Arc<Database>,
        snapshots: Vec<Manifest>,
        hooks: Hooks,
    ) -> std::io::Result<Self> {
        let (asks, queue) = sync_channel(KEEPER_ASKS_MAX);
        let room = Arc::new(Room { ceiling: config.budget.ceiling().into(), ..Room::default() });
        let (disk, seen, work_room) = (config.disk.clone(), state.clone(), room.clone());
        let work = Work::new(config, state, database, snapshots, hooks, work_room);
        let thread = thread::Builder::new().name("keeper".into()).spawn(move || work.run(&queue))?;
        Ok(Self { asks, disk, state: seen, room, thread: Mutex::new(Some(thread)) })
    }

    /// Waits while memory is far above its budget or the flush lags, and the keeper can change that. Apply calls it before each
    /// batch of entries; after `timeout` it goes on in any case.
    pub fn wait_for_room(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        if self.state.read().mvcc.unflushed_bytes() >= FLUSH_BYTES && !self.room.is_woken.swap(true, Relaxed) {
            self.wake();
        }
        let mut helpless = self.room.helpless.lock();
        // Measured here too: the keeper may be busy with a snapshot while memory fills.
        while !*helpless && !self.has_room(&self.state.read()) {
            self.wake();
            if self.room.changed.wait_until(&mut helpless, deadline).timed_out() {
                return;
            }
        }
    }

    /// Whether apply need not wait for memory or for a flush.
    pub fn has_room(&self, state: &State) -> bool {
        let mvcc = &state.mvcc;
        mvcc.resident_bytes() <= self.room.ceiling.load(Relaxed) && mvcc.unflushed_bytes() <= UNFLUSHED_BYTES_MAX
    }

    /// The last entry of the newest snapshot.
    pub fn snapshot_index(&self) -> u64 {
        self.room.snapshot_index.load(Relaxed)
    }

    /// Wakes the keeper, as after a compaction.
    pub fn wake(&self) {
        let _ = self.asks.try_send(Ask::Wake);
    }

    /// Makes a snapshot of all changes applied so far; returns once it is durable, or has failed on a full disk.
    pub fn snapshot(&self) {
        self.ask(Ask::Snapshot);
    }

    /// Asks for a snapshot that a peer needs, without waiting for it. The keeper retries until it has made one: if writes
    /// wait for that peer, no other snapshot becomes due.
    pub fn want_snapshot(&self) {
        *self.room.peer_needs_snapshot.lock() = true;
        self.wake();
    }

    /// Returns once all compacted revisions are removed from memory, except those that open views need.
    pub fn sweep(&self) {
        self.ask(Ask::Sweep);
    }

    /// Starts the scrubber, and the repair of what the start has found.
    pub fn scrub(&self, audit: Audit) {
        // An error says that the keeper has failed and reported it.
        let _ = self.asks.send(Ask::Scrub(audit));
    }

    /// Lets the scrubber check one more small file, which does not change any more.
    pub fn guard(&self, path: &'static str) {
        if let Some(file) = SmallFile::remember(&self.disk, path) {
            let _ = self.asks.send(Ask::Guard(file));
        }
    }

    /// Checks the file of a snapshot with this name. If it is damaged, returns once it is repaired, or that has failed.
    pub fn repair(&self, name: &str) {
        self.ask(|done| Ask::Repair(name.to_owned(), done));
    }

    /// Ends the thread after a last checkpoint, and returns its index; `None` if there is none.
    pub fn stop(&self) -> Option<u64> {
        let (done, result) = sync_channel(1);
        let sent = self.asks.send(Ask::Stop(done)).is_ok();
        let index = if sent { result.recv().ok().flatten() } else { None };
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
        index
    }

    fn ask(&self, ask: impl FnOnce(SyncSender<()>) -> Ask) {
        let (done, result) = sync_channel(1);
        if self.asks.send(ask(done)).is_ok() {
            // If the sender was dropped, the keeper has failed and reported it.
            let _ = result.recv();
        }
    }
}

#[cfg(test)]
mod tests;
