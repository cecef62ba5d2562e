//! An open member, and its orderly stop.
//!
//! In reading order: [`bootstrap`] (its identity), `load` (its data directory), `open` (its threads), [`handle`] (what
//! services call).

pub mod bootstrap;
pub mod identity;
mod load;
mod open;
mod peer_callbacks;
mod reopen;
pub mod handle;
mod inspect;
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
pub mod divergence;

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

/// What a member shares with the process around it, over all its openings.
#[derive(Clone)]
pub struct Surroundings {
    /// Counts on over a reopening.
    pub metrics: Arc<Metrics>,
    /// Where a member asks to be opened again; one wish at a time is enough.
    pub reopen: mpsc::Sender<Reopen>,
    /// TLS between members.
    pub tls: Option<Arc<Tls>>,
    /// The keys of signed tokens, if users have these.
    pub jwt: Option<Arc<Jwt>>,
    /// The target and the key of continuous backups, if they are made.
    pub backups: Option<Arc<backup::Setup>>,
}

/// A member's parts, from the data directory to the handle that services use.
pub struct Member {
    /// The handle that services use.
    pub handle: MemberHandle,
    /// The data directory's room.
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

/// The threads that [`Member::stop`] waits for, in its order.
struct Threads {
    driver: JoinHandle<()>,
    apply: JoinHandle<()>,
    watch: JoinHandle<()>,
    wal: JoinHandle<()>,
}

impl Member {
    /// What answers the other members' calls.
    pub fn peer_service(&self) -> Router {
        self.peers.service()
    }

    /// Whether a connection to another member stands.
    pub fn reaches_others(&self) -> bool {
        self.peers.status().iter().any(|peer| peer.active_since.is_some())
    }

    /// Lets the scrubber check the file `advertised`, once the start has written it.
    pub fn guard_advertised(&self) {
        self.keeper.guard(recovery::small_files::ADVERTISED);
    }

    /// Ends the streams of clients, which never end by themselves.
    pub fn end_streams(&self) {
        self.stopping.send_replace(true);
        self.handle.watches().stop();
    }

    /// Leaves raft, and fails the calls that wait for it. A member that is to be opened again may never get their
    /// entries.
    pub fn fail_calls(&self) {
        self.driver.stop();
    }

    /// Stops every thread in the order in which they feed each other, and notes the orderly stop in the WAL.
    pub async fn stop(self) -> Result<()> {
        self.end_streams();
        self.driver.stop();
        join(self.threads.driver).await?;
        // The driver's last messages still leave, such as the one that makes another member the leader.
        self.peers.stop().await;
        join(self.threads.apply).await?;
        join(self.threads.watch).await?;
        if let Some(archive) = self.archive {
            archive.stop().await;
        }
        let keeper = self.keeper.clone();
        let checkpoint = tokio::task::spawn_blocking(move || keeper.stop()).await?;
        let database = self.database.clone();
        let closed = tokio::task::spawn_blocking(move || database.store.close());
        match (closed.await?, checkpoint) {
            (Ok(()), Some(applied)) => {
                failpoint!("ckpt_after_fsync_before_record");
                self.wal.close_clean(applied).await;
                failpoint!("ckpt_after_record");
            }
            (closed, _) => {
                if let Err(error) = closed {
                    tracing::warn!(%error, "the database is not closed cleanly");
                }
                self.wal.stop();
            }
        }
        join(self.threads.wal).await?;
        tracing::info!("the member has stopped");
        Ok(())
    }
}

async fn join(thread: JoinHandle<()>) -> Result<()> {
    let name = thread.thread().name().unwrap_or("unnamed").to_owned();
    let joined = tokio::task::spawn_blocking(move || thread.join()).await?;
    joined.map_err(|_| anyhow::anyhow!("the thread {name} panicked"))
}
