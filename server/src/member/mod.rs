//! An open member, and its orderly stop.
//!
//! One process can open its member several times, such as to install a snapshot; [`Reopen`] lists the reasons.
//! [`Member`] owns everything that lasts for one opening, and [`Surroundings`] everything that outlives it.
//!
//! In reading order: [`bootstrap`] finds the member's identity, `load` reads its data directory, `open` starts its
//! threads, and the services call it through [`handle`].

pub mod bootstrap;
pub mod identity;
mod load;
mod open;
mod peer_callbacks;
mod reopen;
pub mod handle;
mod inspect;
mod report;
mod memory_guard;
pub mod quota;
mod quota_rules;
pub mod peer_info;
pub(crate) mod peer_client;
pub mod peer_probe;
pub mod join;
pub mod recover;
pub mod repair;
mod membership_changes;
pub mod downgrade;
mod users;
mod revisions;
pub mod compactor;

pub use load::{Loaded, settings};
pub use reopen::Reopen;

use crate::auth::jwt::Jwt;
use crate::backup::{self, Archive};
use crate::failpoint::failpoint;
use crate::keeper::Keeper;
use crate::peer::Peers;
use crate::pipeline::driver::DriverHandle;
use crate::pipeline::pending::Pending;
use crate::pipeline::wal_stage::WalHandle;
use crate::storage::recovery;
use crate::storage::space::Space;
use crate::storage::store::Database;
use crate::telemetry::metrics::Metrics;
use crate::tls::Tls;
use anyhow::Result;
use axum::Router;
use handle::MemberHandle;
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio::sync::{mpsc, watch as signals};

/// The parts of the process that outlive each opening of the member.
#[derive(Clone)]
pub struct Surroundings {
    /// The metrics; a reopening does not reset them.
    pub metrics: Arc<Metrics>,
    /// Receives the requests to stop the member and open it again. One pending request is enough, so further ones are
    /// dropped.
    pub reopen: mpsc::Sender<Reopen>,
    /// TLS between members.
    pub tls: Option<Arc<Tls>>,
    /// The keys of signed tokens, if `--auth-token` selects JWT.
    pub jwt: Option<Arc<Jwt>>,
    /// The target and the key of continuous backups, if they are made.
    pub backups: Option<Arc<backup::Setup>>,
    /// Whether a write may have failed for lack of space before this opening, whatever the disk reports.
    pub has_met_full_disk: bool,
}

/// A member's parts, from the data directory to the handle that services use.
pub struct Member {
    /// The handle that services use.
    pub handle: MemberHandle,
    /// The free space of the data directory's disks.
    pub space: Arc<Space>,
    /// The clients that wait for outcomes.
    pub pending: Pending,
    keeper: Arc<Keeper>,
    driver: DriverHandle,
    wal: WalHandle,
    peers: Arc<Peers>,
    database: Arc<Database>,
    threads: Threads,
    archive: Option<Archive>,
    stopping: signals::Sender<bool>,
    _locks: recovery::Locks,
}

/// The threads that [`Member::stop`] joins, in that order.
struct Threads {
    driver: JoinHandle<()>,
    apply: JoinHandle<()>,
    watch: JoinHandle<()>,
    wal: JoinHandle<()>,
}

impl Member {
    /// The service that answers the other members' calls.
    pub fn peer_service(&self) -> Router {
        self.peers.service()
    }

    /// Whether at least one other member is connected.
    pub fn reaches_others(&self) -> bool {
        self.peers.status().iter().any(|peer| peer.active_since.is_some())
    }

    /// Lets the scrubber check the file `advertised`, once the start has written it.
    pub fn guard_advertised(&self) {
        self.keeper.guard(recovery::small_files::ADVERTISED);
    }

    /// Ends the clients' streams. They would otherwise stay open forever.
    pub fn end_streams(&self) {
        self.stopping.send_replace(true);
        self.handle.watches().stop();
    }

    /// Stops the driver, which fails all calls that wait for raft. When the member is about to be reopened, these calls
    /// might otherwise wait for entries that it will never apply.
    pub fn fail_calls(&self) {
        self.driver.stop();
    }

    /// Stops all threads, each before the threads that it sends work to, and records the clean stop in the WAL.
    pub async fn stop(self) -> Result<()> {
        self.end_streams();
        self.driver.stop();
        join(self.threads.driver).await?;

        // Stop the connections after the driver, so that its last messages are still sent, such as a leadership
        // transfer.
        self.peers.stop().await;
        join(self.threads.apply).await?;
        join(self.threads.watch).await?;
        if let Some(archive) = self.archive {
            archive.stop().await;
        }

        let keeper = self.keeper.clone();
        let checkpoint = tokio::task::spawn_blocking(move || keeper.stop()).await?;
        let database = self.database.clone();
        let closed = tokio::task::spawn_blocking(move || database.store.close()).await?;

        // The WAL records a clean stop only if the database has its last checkpoint and is closed.
        match (closed, checkpoint) {
            (Ok(()), Some(applied)) => {
                failpoint!("ckpt_after_fsync_before_record");
                self.wal.close_clean(applied).await;
                failpoint!("ckpt_after_record");
            }
            (Ok(()), None) => self.wal.stop(),
            (Err(error), _) => {
                tracing::warn!(%error, "the database is not closed cleanly");
                self.wal.stop();
            }
        }
        join(self.threads.wal).await?;

        tracing::info!("the member has stopped");
        Ok(())
    }
}

/// Waits for the end of a thread without blocking the runtime.
async fn join(thread: JoinHandle<()>) -> Result<()> {
    let name = thread.thread().name().unwrap_or("unnamed").to_owned();
    let joined = tokio::task::spawn_blocking(move || thread.join()).await?;
    joined.map_err(|_| anyhow::anyhow!("the thread {name} panicked"))
}
