//! The parts of the member that the keeper uses.

use crate::pipeline::driver::DriverHandle;
use crate::pipeline::wal_thread::WalHandle;
use crate::storage::pins::Pins;
use crate::storage::space::Space;
use crate::telemetry::metrics::Metrics;
use mechi_core::input::Input;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest::Manifest;
use std::sync::Arc;
use std::time::Duration;

/// The parts of the member that the keeper uses.
pub struct Hooks {
    /// Returns the oldest revision that an open view still needs; it and all newer ones are kept.
    pub floor: Box<dyn Fn() -> i64 + Send>,
    /// Returns the revision up to which synced watchers have their events.
    pub dispatched: Box<dyn Fn() -> i64 + Send>,
    /// Returns whether the disk has room for so many more bytes in the database.
    pub has_room: Box<dyn Fn(u64) -> bool + Send>,
    /// Ends the member: its state or its disk can no longer be trusted.
    pub fatal: Arc<dyn Fn(&Fatal) + Send + Sync>,
    /// The disk's free space.
    pub space: Arc<Space>,
    /// The WAL, which is trimmed once a snapshot covers it.
    pub wal: WalHandle,
    /// The driver, which offers snapshots to members that lag.
    pub driver: DriverHandle,
    /// Files of snapshots that another member is fetching; they must stay.
    pub pins: Arc<Pins>,
    /// Counts and times the work.
    pub metrics: Arc<Metrics>,
}

impl Hooks {
    /// Called when a snapshot is durable and verified: trims the WAL below `trim`. That is the index of the older snapshot as
    /// long as that one is kept.
    pub(super) fn snapshot_made(&self, manifest: &Manifest, trim: u64) {
        let (index, term) = (manifest.index(), manifest.term());
        tracing::info!(index, bytes = manifest.bytes(), trim, "saved snapshot");
        self.space.snapshot_made(manifest.tally.bytes);
        self.wal.snapshot(index, term);
        self.wal.trim(trim);
        self.driver.feed(Input::SnapshotMade { index, term });
    }

    /// Called after a batch was written to the store.
    pub(super) fn committed(&self, took: Duration) {
        self.metrics.disk.backend_commit_duration_seconds.observe(took.as_secs_f64());
    }

    /// Called after old revisions were removed from memory.
    pub(super) fn swept(&self, revisions: usize, took: Duration) {
        self.metrics.mvcc.db_compaction_keys_total.inc_by(revisions as u64);
        self.metrics.mvcc.db_compaction_pause_duration_milliseconds.observe(took.as_secs_f64() * 1e3);
        self.metrics.mvcc.index_compaction_pause_duration_milliseconds.observe(took.as_secs_f64() * 1e3);
    }
}
