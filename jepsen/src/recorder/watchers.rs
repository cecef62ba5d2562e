//! The state that the watchers of a run share with each other, and with its clients.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

#[derive(Default)]
pub(crate) struct Watchers {
    tasks: Mutex<Vec<JoinHandle<()>>>,
    is_draining: AtomicBool,
    next_stream_id: AtomicU64,
    /// The revision that each open stream has reached, by its id.
    positions: Mutex<BTreeMap<u64, i64>>,
    /// The number of responses with events.
    deliveries: AtomicU64,

    /// The newest revision in any response to a client or a watcher.
    newest_revision: AtomicI64,
    /// The newest revision that a [witness](crate::watcher::start_witnesses) has seen, or 0 in a run without witnesses.
    witnessed_revision: AtomicI64,
}

impl Watchers {
    /// Runs a watcher until it returns, or until [`Watchers::abort_all`].
    pub(crate) fn spawn(&self, watcher: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().expect("no panic while locked").push(tokio::spawn(watcher));
    }

    /// Begins the end of the run: no new watches start, and the open ones stay open to receive all their events.
    pub(crate) fn drain(&self) {
        self.is_draining.store(true, Relaxed);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Relaxed)
    }

    pub(crate) fn abort_all(&self) {
        self.drain();
        for task in self.tasks.lock().expect("no panic while locked").drain(..) {
            task.abort();
        }
    }

    pub(crate) fn next_stream_id(&self) -> u64 {
        self.next_stream_id.fetch_add(1, Relaxed)
    }

    /// Notes that a stream is open, and has all its events up to `revision`.
    pub(crate) fn set_position(&self, stream_id: u64, revision: i64) {
        self.positions().insert(stream_id, revision);
    }

    pub(crate) fn remove_stream(&self, stream_id: u64) {
        self.positions().remove(&stream_id);
    }

    /// Whether every open stream has all its events up to `revision`.
    pub(crate) fn have_reached(&self, revision: i64) -> bool {
        self.positions().values().all(|position| *position >= revision)
    }

    fn positions(&self) -> MutexGuard<'_, BTreeMap<u64, i64>> {
        self.positions.lock().expect("no panic while locked")
    }

    pub(crate) fn count_delivery(&self) {
        self.deliveries.fetch_add(1, Relaxed);
    }

    /// The number of responses with events so far.
    pub(crate) fn deliveries(&self) -> u64 {
        self.deliveries.load(Relaxed)
    }

    /// Notes the revision of a response to a client or a watcher.
    pub(crate) fn observe_revision(&self, revision: i64) {
        self.newest_revision.fetch_max(revision, Relaxed);
    }

    /// The newest revision in any response so far.
    pub(crate) fn newest_revision(&self) -> i64 {
        self.newest_revision.load(Relaxed)
    }

    /// Notes that a witness has seen all changes up to `revision`.
    pub(crate) fn witness_revision(&self, revision: i64) {
        self.witnessed_revision.fetch_max(revision, Relaxed);
    }

    /// Caps the revision of a compaction, so that only changes which a witness has already seen are compacted.
    pub(crate) fn limit_compaction(&self, revision: i64) -> i64 {
        match self.witnessed_revision.load(Relaxed) {
            0 => revision,
            witnessed => revision.min(witnessed),
        }
    }
}
