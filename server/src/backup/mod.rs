//! Continuous backups: the leader copies a snapshot to a directory or a bucket, appends the committed entries every few
//! seconds, and proves both by restoring them.
//!
//! A target may be slow, full, absent or wrong, and none of that may hold up the cluster. So apply only copies each
//! entry into a bounded buffer, the *tap*, and three threads do the rest:
//!
//! ```text
//! apply ──▶ tap ──────────────▶ shipper ──▶ objects of changes ──┐
//!            └──▶ spool on disk ──▶┘                             ├──▶ target
//! snapshot ──▶ schedule ──▶ full copies, proofs, retention ──────┘
//! ```
//!
//! A *proof* reads a backup from the target, replays it, and compares its digests with those that the cluster had.
//!
//! Objects never change, and hold only what is committed. So two members that both believe that they lead do no harm,
//! and the target needs no lock.
//!
//! The modules, in reading order:
//! - the target: `key`, `envelope` (the bytes of an object), [`target`] with `directory` and `s3`, [`probe`];
//! - its content: [`layout`] (names), [`chain`] (one backup), [`coverage`] (all backups of a cluster), `changes`;
//! - reading: `scratch_store` and `replay` (a state outside a member), `proof`, `timeline` (maps a time to a state),
//!   [`restore`], [`undone_changes`], [`history`];
//! - writing: `recent_entries` (the tap), `spool`, `shipper`, `combine`, `recheck`, `listing`, `damage_verdict`,
//!   `retention`, `schedule`.

pub mod chain;
mod changes;
mod combine;
pub mod coverage;
mod directory;
mod envelope;
pub mod history;
mod key;
pub mod layout;
mod limits;
pub mod probe;
mod proof;
mod recheck;
mod replay;
pub mod restore;
mod retention;
mod s3;
mod schedule;
mod scratch_store;
mod shipper;
mod spool;
mod listing;
mod recent_entries;
pub mod target;
#[cfg(test)]
mod tests;
mod timeline;
pub mod undone_changes;
mod damage_verdict;

use crate::config::Config;
use crate::config::backup::{Backups, Location};
use crate::config::shares::Shares;
use crate::keeper::Keeper;
use crate::pipeline::driver::DriverHandle;
use crate::storage::disk::RealDisk;
use crate::storage::store::Database;
use crate::telemetry::metrics::Metrics;
use anyhow::{Context, Result};
use limits::{ROUND_MAX, STOP_MAX};
use mechi_core::apply::state::State;
use mechi_core::effect::RoleKind;
use mechi_core::outcome::Fatal;
use mechi_core::types::entry::Entry;
use mechi_proto::mechi::v1::BackupPlace;
use parking_lot::{Condvar, Mutex, RwLock};
pub use recent_entries::Tap;
use shipper::Shipper;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;
use target::{Target, User};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// How often an idle thread checks whether its member leads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The length of a round (the time between two proofs), in units of `--backup-interval`.
const ROUND_INTERVALS: u32 = 12;

/// The pause before a read or a listing that has shown damage is repeated.
const REREAD_PAUSE: Duration = Duration::from_millis(100);

/// The file in the data directory that remembers on which mount a directory target was.
const MOUNT_NOTE: &str = "member/backup-mount";

/// Describes a target to a client that wants to read the backups. It contains no secret.
pub fn place(location: &Location) -> BackupPlace {
    match location {
        Location::Directory(path) => {
            let absolute = std::path::absolute(path).unwrap_or_else(|_| path.clone());
            BackupPlace { location: absolute.display().to_string(), ..BackupPlace::default() }
        }
        Location::Bucket { .. } => BackupPlace { location: location.to_string(), ..s3::server() },
    }
}

/// The settings of a process that makes backups, with its key and credentials.
pub struct Setup {
    config: Backups,
    shares: Shares,
    target: Target,
}

impl Setup {
    /// Reads the key and the credentials; `None` without `--backup-to`. The target may be absent.
    ///
    /// # Errors
    ///
    /// The key or the credentials are unusable. The message names the file or the variable.
    pub fn load(config: &Config) -> Result<Option<Arc<Self>>> {
        let Some(backups) = config.backups.clone() else { return Ok(None) };

        let note = config.data_dir.join(MOUNT_NOTE);
        let key_file = backups.key_file.as_deref();
        let target = Target::open(&backups.to, key_file, User::Member, Some(note)).context("--backup-to")?;

        Ok(Some(Arc::new(Self { config: backups, shares: config.shares(), target })))
    }

    /// Whether the target has backups of a cluster with this id. It blocks until the target has answered.
    ///
    /// # Errors
    ///
    /// The target cannot be listed.
    pub fn has_cluster(&self, id: u64) -> Result<bool> {
        Ok(layout::Cluster::all(&self.target)?.iter().any(|cluster| cluster.id == id))
    }

    /// Makes the tap after recovery. `state` is the recovered state, and `kept` are the log entries that are still in
    /// memory.
    pub fn tap(&self, state: &State, kept: &[Entry]) -> Arc<Tap> {
        Arc::new(Tap::new(self.shares.backup_tap, state, kept))
    }
}

/// The member's components that the backup threads need.
pub struct Source {
    /// The settings.
    pub setup: Arc<Setup>,
    /// The member's id.
    pub member: u64,
    /// The applied entries.
    pub tap: Arc<Tap>,
    /// The applied state, which has the cluster's identity.
    pub state: Weak<RwLock<State>>,
    /// Tells whether this member leads, and confirms that with a quorum.
    pub driver: DriverHandle,
    /// Makes snapshots.
    pub keeper: Arc<Keeper>,
    /// The database from which full copies are streamed.
    pub database: Arc<Database>,
    /// Handles a failure to read that database.
    pub on_read_error: Arc<dyn Fn(&Fatal) + Send + Sync>,
    /// The data directory.
    pub disk: RealDisk,
    /// The metrics.
    pub metrics: Arc<Metrics>,
}

/// The threads that make a member's backups. No other thread waits for them, since a target may hang.
pub struct Archive {
    shared: Arc<Shared>,
    /// Fires when the shipper's thread has ended.
    shipper_done: oneshot::Receiver<()>,
}

/// What the threads of an [`Archive`] share.
struct Shared {
    source: Source,
    runtime: Handle,
    shipper: Shipper,
    is_stopping: Mutex<bool>,
    stop_requested: Condvar,
}

impl Archive {
    /// Starts the threads.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    pub fn start(source: Source) -> std::io::Result<Self> {
        source.metrics.mechi.backup_enabled.set(1);
        let shared = Arc::new(Shared {
            shipper: Shipper::new(source.tap.clone()),
            source,
            runtime: Handle::current(),
            is_stopping: Mutex::default(),
            stop_requested: Condvar::new(),
        });

        let (done_tx, shipper_done) = oneshot::channel();
        spawn("backup-changes", &shared, move |shared| {
            shipper::run(shared);
            let _ = done_tx.send(());
        })?;
        spawn("backup-spool", &shared, spool::run)?;
        spawn("backup", &shared, schedule::run)?;

        Ok(Self { shared, shipper_done })
    }

    /// Ends the threads, and gives the last changes a moment to reach the target. Call it after apply has ended.
    pub async fn stop(self) {
        *self.shared.is_stopping.lock() = true;
        self.shared.stop_requested.notify_all();
        self.shared.source.tap.close();

        if tokio::time::timeout(STOP_MAX, self.shipper_done).await.is_err() {
            tracing::warn!("the last changes did not reach the backup in time");
        }
    }
}

/// Starts a thread that is never joined, since a target may hang.
fn spawn(name: &str, shared: &Arc<Shared>, run: impl FnOnce(&Shared) + Send + 'static) -> std::io::Result<()> {
    let shared = Arc::clone(shared);
    thread::Builder::new().name(name.to_owned()).spawn(move || run(&shared))?;
    Ok(())
}

impl Shared {
    /// The term in which this member leads; `None` if it does not lead, or is stopping.
    fn leader_term(&self) -> Option<u64> {
        let role = self.source.driver.role();
        let leads = role.kind == RoleKind::Leader && !*self.is_stopping.lock();
        leads.then_some(role.term)
    }

    /// Waits until this member has applied all that the cluster has committed so far.
    fn catch_up(&self) -> Result<()> {
        self.runtime.block_on(self.source.driver.read()).map(drop).context("ask a majority of the members")
    }

    /// Sleeps for `time`, or until the member stops. Returns whether the member still runs.
    fn sleep(&self, time: Duration) -> bool {
        let mut is_stopping = self.is_stopping.lock();
        self.stop_requested.wait_while_for(&mut is_stopping, |is_stopping| !*is_stopping, time);
        !*is_stopping
    }

    /// The time between two proofs. An idle cluster also writes one empty object in each such round.
    fn round_duration(&self) -> Duration {
        (self.source.setup.config.interval * ROUND_INTERVALS).min(ROUND_MAX)
    }

    /// The folder of scratch files.
    fn scratch_folder(&self) -> PathBuf {
        self.source.disk.root().join("member")
    }

    /// Counts and logs a failure.
    fn report(&self, error: &anyhow::Error, what: &str) {
        self.source.metrics.mechi.backup_failures_total.inc();
        tracing::warn!(to = %self.source.setup.config.to, error = format!("{error:#}"), "{what}");
    }
}

/// An object appears to be missing or corrupt.
///
/// Only this error is evidence that a backup is damaged. Any other error means that the target or this member has
/// failed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Damage(String);

/// Runs `work`, and turns its panic into an error, so that backups go on after it.
fn catch_panic<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    crate::fatal::guarded(work).unwrap_or_else(|_| Err(anyhow::anyhow!("a panic, which the log shows")))
}

/// Milliseconds since 1970.
pub fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}
