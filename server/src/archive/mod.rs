//! Continuous backups: the leader copies a snapshot to a directory or a bucket, appends the committed entries every few
//! seconds, and proves both by restoring them.
//!
//! Objects never change, and hold only what is committed. So two members that both believe that they lead do no harm,
//! and the target needs no lock.
//!
//! In reading order:
//! - the target: `key`, `envelope` (the bytes of an object), [`target`] with `directory` and `s3`, [`probe`];
//! - what it holds: [`layout`] (names), [`backup`] (one folder), [`coverage`] (all of a cluster), `changes`;
//! - reading: `scratch` and `replay` (a state outside a member), `proof`, `timeline` (what a time means), [`restore`],
//!   [`undone`], [`history`];
//! - writing: `tap` and `spool` (the applied entries), `shipper`, `combine`, `recheck`, `survey`, `verdict` (when
//!   damage counts), `retention`, `schedule`.

pub mod backup;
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
mod scratch;
mod shipper;
mod spool;
mod survey;
mod tap;
pub mod target;
#[cfg(test)]
mod tests;
mod timeline;
pub mod undone;
mod verdict;

use crate::config::Config;
use crate::config::backup::Backups;
use crate::keeper::Keeper;
use crate::pipeline::driver::DriverHandle;
use crate::storage::disk::RealDisk;
use crate::storage::pins::Pins;
use crate::telemetry::metrics::Metrics;
use anyhow::{Context, Result};
use limits::{ROUND_MAX, STOP_MAX, TAP_BYTES_MAX};
use mechi_core::apply::state::State;
use mechi_core::effect::RoleKind;
use mechi_core::entry::Entry;
use parking_lot::{Condvar, Mutex, RwLock};
use shipper::Shipper;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;
pub use tap::Tap;
use target::{Target, User};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The share of the memory limit that the tap may take.
const TAP_SHARE: u64 = 8;

/// The share that the state of a proof may take.
const PROOF_SHARE: u64 = 4;

/// How often an idle thread looks whether its member leads.
const LOOK: Duration = Duration::from_millis(100);

/// New changes are proven after so many intervals, and an idle cluster writes an object after as many.
const ROUND_INTERVALS: u32 = 12;

/// The pause before a read or a listing is repeated that has shown damage.
const SECOND_LOOK_PAUSE: Duration = Duration::from_millis(100);

/// The file in the data directory that remembers on which mount a directory target was.
const MOUNT_NOTE: &str = "member/backup-mount";

/// The settings of a process that makes backups, with its key and credentials.
pub struct Setup {
    config: Backups,
    memory_limit: u64,
    target: Target,
}

impl Setup {
    /// Reads the key and the credentials; `None` without `--backup-to`. The target may be absent.
    ///
    /// - Errors: a sentence that names the file or the variable.
    pub fn load(config: &Config) -> Result<Option<Arc<Self>>> {
        let Some(backups) = config.backups.clone() else { return Ok(None) };
        let note = config.data_dir.join(MOUNT_NOTE);
        let key_file = backups.key_file.as_deref();
        let target = Target::open(&backups.to, key_file, User::Member, Some(note)).context("--backup-to")?;
        Ok(Some(Arc::new(Self { config: backups, memory_limit: config.memory_limit, target })))
    }

    /// Makes the tap of a member that has recovered `state`, with the entries that it has kept in memory.
    pub fn tap(&self, state: &State, kept: &[Entry]) -> Arc<Tap> {
        Arc::new(Tap::new((self.memory_limit / TAP_SHARE).min(TAP_BYTES_MAX), state, kept))
    }
}

/// What backups need of their member.
pub struct Source {
    /// The settings.
    pub setup: Arc<Setup>,
    /// The member's id.
    pub member: u64,
    /// The applied entries.
    pub tap: Arc<Tap>,
    /// For the cluster's identity.
    pub state: Weak<RwLock<State>>,
    /// Says who leads.
    pub driver: DriverHandle,
    /// Makes snapshots.
    pub keeper: Arc<Keeper>,
    /// Keeps their files.
    pub pins: Arc<Pins>,
    /// The data directory.
    pub disk: RealDisk,
    /// The metrics.
    pub metrics: Arc<Metrics>,
}

/// The threads that make a member's backups. No other thread waits for them, since a target may hang.
pub struct Archive {
    shared: Arc<Shared>,
    shipped_all: oneshot::Receiver<()>,
}

/// What these threads share.
struct Shared {
    source: Source,
    runtime: Handle,
    shipper: Shipper,
    is_stopping: Mutex<bool>,
    stopping: Condvar,
}

impl Archive {
    /// Starts the threads; panics outside of a runtime.
    pub fn start(source: Source) -> std::io::Result<Self> {
        source.metrics.mechi.backup_enabled.set(1);
        let (shipper, is_stopping, stopping) = (Shipper::new(source.tap.clone()), Mutex::default(), Condvar::new());
        let shared = Arc::new(Shared { source, runtime: Handle::current(), shipper, is_stopping, stopping });
        let (shipping, scheduling, (done, shipped_all)) = (shared.clone(), shared.clone(), oneshot::channel());
        thread::Builder::new().name("backup-changes".into()).spawn(move || {
            shipper::run(&shipping);
            let _ = done.send(());
        })?;
        let spooling = shared.clone();
        thread::Builder::new().name("backup-spool".into()).spawn(move || spool::run(&spooling))?;
        thread::Builder::new().name("backup".into()).spawn(move || schedule::run(&scheduling))?;
        Ok(Self { shared, shipped_all })
    }

    /// Ends the threads, and gives the last changes a moment to reach the target. Call it after apply has ended.
    pub async fn stop(self) {
        *self.shared.is_stopping.lock() = true;
        self.shared.stopping.notify_all();
        self.shared.source.tap.close();
        if tokio::time::timeout(STOP_MAX, self.shipped_all).await.is_err() {
            tracing::warn!("the last changes did not reach the backup in time");
        }
    }
}

impl Shared {
    /// The term in which this member leads, unless it stops.
    fn term(&self) -> Option<u64> {
        let role = self.source.driver.role();
        (role.kind == RoleKind::Leader && !*self.is_stopping.lock()).then_some(role.term)
    }

    /// Waits until this member has applied all that the cluster has committed so far.
    fn catch_up(&self) -> Result<()> {
        self.runtime.block_on(self.source.driver.read()).map(drop).context("ask a majority of the members")
    }

    /// Sleeps; returns false, at once, if the member stops.
    fn sleep(&self, time: Duration) -> bool {
        let mut is_stopping = self.is_stopping.lock();
        self.stopping.wait_while_for(&mut is_stopping, |is_stopping| !*is_stopping, time);
        !*is_stopping
    }

    /// The time between two proofs.
    fn round(&self) -> Duration {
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

/// An object that seems to be missing, or not to be what was written.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Damage(String);

/// Runs `work`, and turns its panic into an error: backups go on after it.
fn guarded<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    crate::fatal::guarded(work).unwrap_or_else(|_| Err(anyhow::anyhow!("a panic, which the log shows")))
}

/// Milliseconds since 1970.
pub fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}
