//! The keeper: the thread that makes snapshots, removes compacted revisions, flushes changes to the store, evicts values
//! from memory, and checks and repairs files, in small slices.
//!
//! All of this is done by one thread because the order matters after a crash: nothing is removed from memory during a flush,
//! nothing is removed from the store while a snapshot reads it, and a value is evicted only after its flush.

mod flushing;
mod hooks;
mod repairs;
mod rest;
mod scrubbing;
mod slice;
mod snapshots;
mod sweeping;
mod work;

use crate::limits::KEEPER_ASKS_MAX;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::Audit;
use crate::storage::recovery::small::SmallFile;
use crate::storage::store::budget::MemoryBudget;
use crate::storage::store::sled::SledStore;
pub use hooks::Hooks;
use mechi_core::apply::state::State;
use mechi_core::flush::Flusher;
use mechi_core::snapshot::manifest::Manifest;
use parking_lot::{Condvar, Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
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
    /// How long a change may wait for its flush; with zero, the store is used only for data that does not fit into memory.
    pub flush_age: Duration,
    /// No snapshot is made before the WAL has this many bytes.
    pub snapshot_log_bytes: u64,
}

enum Ask {
    Wake,
    Flush(SyncSender<()>),
    Snapshot(SyncSender<()>),
    Sweep(SyncSender<()>),
    Scrub(Audit),
    Guard(SmallFile),
    Repair(String, SyncSender<()>),
    Stop(SyncSender<Flusher>),
}

/// A handle to the keeper's thread; dropping it stops the thread without a last flush.
pub struct Keeper {
    asks: SyncSender<Ask>,
    disk: RealDisk,
    state: Arc<RwLock<State>>,
    room: Arc<Room>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Room {
    /// The last entry of the newest snapshot.
    snapshot_index: AtomicU64,
    gate: Mutex<Gate>,
    changed: Condvar,
}

/// Whether apply has to wait.
struct Gate {
    /// Apply waits above this many bytes of records in memory.
    ceiling: u64,
    /// The keeper cannot free any memory now, so apply goes on.
    helpless: bool,
}

impl Keeper {
    /// Starts the thread; `snapshots` are the verified ones, oldest first.
    ///
    /// - Errors: the operating system's, if no thread can be made.
    pub fn start(
        config: KeeperConfig,
        state: Arc<RwLock<State>>,
        store: Arc<SledStore>,
        flusher: Flusher,
        snapshots: Vec<Manifest>,
        hooks: Hooks,
    ) -> std::io::Result<Self> {
        let (asks, queue) = sync_channel(KEEPER_ASKS_MAX);
        let gate = Gate { ceiling: config.budget.ceiling(), helpless: false };
        let room = Arc::new(Room { gate: Mutex::new(gate), changed: Condvar::new(), snapshot_index: 0.into() });
        let (disk, seen, work_room) = (config.disk.clone(), state.clone(), room.clone());
        let work = Work::new(config, state, store, flusher, snapshots, hooks, work_room);
        let thread = thread::Builder::new().name("keeper".into()).spawn(move || work.run(&queue))?;
        Ok(Self { asks, disk, state: seen, room, thread: Mutex::new(Some(thread)) })
    }

    /// Waits while values in memory are far above the budget and the keeper can free some. Apply calls it before each batch of
    /// entries; after `timeout` it goes on in any case.
    pub fn wait_for_room(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let mut gate = self.room.gate.lock();
        // Measured here too: the keeper may be busy with a snapshot while memory fills.
        while !gate.helpless && self.state.read().mvcc.resident_bytes() > gate.ceiling {
            let _ = self.asks.try_send(Ask::Wake);
            if self.room.changed.wait_until(&mut gate, deadline).timed_out() {
                return;
            }
        }
    }

    /// The last entry of the newest snapshot.
    pub fn snapshot_index(&self) -> u64 {
        self.room.snapshot_index.load(Relaxed)
    }

    /// Wakes the keeper, as after a compaction.
    pub fn wake(&self) {
        let _ = self.asks.try_send(Ask::Wake);
    }

    /// Flushes all changes applied so far; returns once they are in the store.
    pub fn flush(&self) {
        self.ask(Ask::Flush);
    }

    /// Makes a snapshot of all changes applied so far; returns once it is durable, or has failed on a full disk.
    pub fn snapshot(&self) {
        self.ask(Ask::Snapshot);
    }

    /// Asks for a snapshot without waiting for it; does nothing if the keeper's queue is full.
    pub fn want_snapshot(&self) {
        let (done, _) = sync_channel(1);
        let _ = self.asks.try_send(Ask::Snapshot(done));
    }

    /// Returns once all compacted revisions are removed from memory and store, except those that open views need.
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

    /// Ends the thread after a last flush; `None` if the thread had failed. The flusher knows what the store holds.
    pub fn stop(&self) -> Option<Flusher> {
        let (done, result) = sync_channel(1);
        let sent = self.asks.send(Ask::Stop(done)).is_ok();
        let flusher = if sent { result.recv().ok() } else { None };
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
        flusher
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
