//! Implements [`Host`], through which the core's keeper reaches the member's state, database and clock. It also turns
//! the keeper's events into log lines, metrics and messages to other threads.

use crate::failpoint::failpoint;
use crate::pipeline::driver::DriverHandle;
use crate::pipeline::wal_stage::WalHandle;
use crate::storage::damage;
use crate::storage::disk::RealDisk;
use crate::storage::space::Space;
use crate::storage::store::Database;
use crate::telemetry::metrics::Metrics;
use mechi_core::apply::state::State;
use mechi_core::input::Input;
use mechi_core::keeper::{Budget, Event, FreeSpace, Host};
use mechi_core::mvcc::Mvcc;
use mechi_core::outcome::Fatal;
use mechi_core::store::Store;
use mechi_core::store::catalog::Catalog;
use mechi_core::types::Index;
use parking_lot::{RwLock, RwLockWriteGuard};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The parts of the member that the keeper uses.
pub struct Hooks {
    /// The data directory.
    pub disk: RealDisk,
    /// The replicated state.
    pub state: Arc<RwLock<State>>,
    /// The database.
    pub database: Arc<Database>,
    /// Returns the oldest revision that an open view still needs; it and all newer ones are kept.
    pub floor: Box<dyn Fn(i64) -> i64 + Send>,
    /// Returns the revision up to which events were sent to all watchers that are not catching up.
    pub dispatched: Box<dyn Fn() -> i64 + Send>,
    /// Measures the free space of the disks.
    pub free_space: Box<dyn Fn() -> FreeSpace + Send>,
    /// Ends the member: its state or its disk can no longer be trusted.
    pub fatal: Arc<dyn Fn(&Fatal) + Send + Sync>,
    /// The budget, the ballast and the expendable files.
    pub space: Arc<Space>,
    /// The WAL, which is trimmed once a checkpoint covers it.
    pub wal: WalHandle,
    /// The driver, which offers snapshots to members that lag.
    pub driver: DriverHandle,
    /// Counts and times the work.
    pub metrics: Arc<Metrics>,
    /// The origin of the keeper's clock.
    pub started: Instant,
}

impl Host for Hooks {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn state(&self) -> impl Deref<Target = State> {
        self.state.read()
    }

    fn with_mvcc<T>(&self, change: impl FnOnce(&mut Mvcc) -> T) -> T {
        let mut state = self.state.write();
        let result = change(&mut state.mvcc);
        // The keeper works in slices, and takes the lock again at once. A fair unlock lets a waiting thread go first.
        RwLockWriteGuard::unlock_fair(state);
        result
    }

    fn catalog(&self) -> impl Deref<Target = Catalog> {
        self.database.catalog.read()
    }

    fn catalog_mut(&self) -> impl DerefMut<Target = Catalog> {
        self.database.catalog.write()
    }

    fn store(&self) -> &impl Store {
        &self.database.store
    }

    fn oldest_view(&self, compact_revision: i64) -> i64 {
        (self.floor)(compact_revision)
    }

    fn dispatched(&self) -> i64 {
        (self.dispatched)()
    }

    fn wal_bytes(&self) -> u64 {
        self.wal.bytes()
    }

    fn wal_bytes_since(&self, index: Index) -> u64 {
        self.wal.bytes_since_snapshot(index)
    }

    fn log_needed_after(&self) -> Index {
        self.driver.log_needed_after()
    }

    fn free_space(&self) -> FreeSpace {
        (self.free_space)()
    }

    fn budget(&self) -> Budget {
        self.space.budget()
    }

    fn resize_ballast(&self, bytes: u64) {
        self.space.resize_ballast(bytes);
    }

    fn delete_evidence(&self) {
        self.space.delete_evidence();
    }

    fn report(&self, event: Event<'_>) {
        let Metrics { disk, mvcc, mechi, .. } = &*self.metrics;
        let millis = |time: Duration| time.as_secs_f64() * 1e3;

        match event {
            Event::Written(took) => disk.backend_commit_duration_seconds.observe(took.as_secs_f64()),
            Event::Merged => {
                failpoint!("store_mid_merge");
            }
            Event::Swept { revisions, took } => {
                mvcc.db_compaction_keys_total.inc_by(revisions as u64);
                mvcc.db_compaction_pause_duration_milliseconds.observe(millis(took));
                mvcc.index_compaction_pause_duration_milliseconds.observe(millis(took));
                failpoint!("compact_mid_batch");
            }
            Event::SweepEnded { compacted, took } => {
                if let Some(took) = took {
                    mvcc.db_compaction_total_duration_milliseconds.observe(millis(took));
                }
                failpoint!("compact_after_batch_before_finish");
                tracing::info!("compact-revision" = compacted, "finished scheduled compaction");
                failpoint!(if took.is_some(), "compact_after_finish");
            }
            Event::Checkpointed { index, term, took } => {
                disk.backend_snapshot_duration_seconds.observe(took.as_secs_f64());
                disk.snap_fsync_duration_seconds.observe(took.as_secs_f64());
                tracing::info!(index, "saved snapshot");
                failpoint!("ckpt_before_trim");
                self.wal.snapshot(index, term);
                self.driver.feed(Input::SnapshotMade { index, term });
            }
            Event::Trim(index) => {
                self.wal.trim(index);
                self.driver.feed(Input::Trimmed(index));
            }
            Event::Damaged(found) => damage::report(&self.metrics, found),
            Event::Unrepairable(file, error) => tracing::error!(file, %error, "a damaged file cannot be repaired yet"),
            Event::Repaired(file) => tracing::info!(file, "repaired a damaged file"),
            Event::Short(shortage) => self.space.set_shortage(shortage),
            Event::Room { room, stored_bytes } => {
                self.space.set_stored_bytes(stored_bytes);
                mechi.writable_bytes.set(i64::try_from(room.writable).unwrap_or(i64::MAX));
                self.driver.feed(Input::Room(room));
            }
        }
    }
}
