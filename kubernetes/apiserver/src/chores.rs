//! The chores: background tasks that an API server runs once a second.
//!
//! The server deletes the heartbeat keys of kubelets and servers that have gone silent (see `presence`), publishes the
//! API's addresses and CA, and updates the status of APIServices. Every write is guarded, so all servers that share a
//! store can run the chores concurrently. A chore that fails is retried later.

use super::ApiServer;
use super::call::Call;
use super::limits::{ANNOUNCE_SECONDS, CHORE_WAIT_MAX};
use super::patch::Patch;
use super::presence::{self, Silences};
use super::storage::LATEST;
use futures_util::FutureExt as _;
use mechi_model::rules::fixed::CA_BUNDLE;
use mechi_model::rules::resources;
use mechi_model::rules::status::{Result, Status};
use serde_json::json;
use std::net::{SocketAddr, SocketAddrV4};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{sleep, timeout};

impl ApiServer {
    /// Runs the chores until the future is dropped. `address` is where clients reach this server, and `ca_pem` contains
    /// the certificates that they should trust.
    pub(super) async fn do_chores(&self, address: Option<SocketAddr>, ca_pem: &str) {
        // A server may have several listeners, and only one of them does the chores.
        let _exclusive = self.chores.lock().await;

        let own_address = address.and_then(routable);
        let mut silences = Silences::default();
        let mut published_servers = None;
        let mut has_published_authority = false;

        for second in 0..i64::MAX {
            let is_announcement_due = second % ANNOUNCE_SECONDS == 0;

            if self.has_controllers && (is_announcement_due || !has_published_authority) {
                let published = attempt(self.publish_authority(ca_pem, !has_published_authority)).await;
                has_published_authority |= published.is_some();
            }
            if is_announcement_due {
                attempt(self.ensure_own_service()).await;
            }

            let announced_address = if is_announcement_due { own_address } else { None };
            let live_servers = attempt(self.check_presence(&mut silences, announced_address)).await;

            // Kubelets cannot record heartbeats while the store is failing. That is not their fault, so restart the
            // measurement of their silence.
            let has_refused_heartbeat = self.has_refused_heartbeat.swap(false, Relaxed);
            if live_servers.is_none() || has_refused_heartbeat {
                silences = Silences::default();
            }

            if let Some(servers) = live_servers
                && (is_announcement_due || published_servers.as_ref() != Some(&servers))
            {
                let is_published = attempt(self.publish_endpoints(&servers)).await.is_some();
                published_servers = is_published.then_some(servers);
            }

            attempt(self.update_api_services()).await;
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Stores the CA that pods are to trust.
    ///
    /// A server sets `may_replace` only the first time after it starts. Otherwise two servers with different
    /// certificates would keep overwriting each other's bundle.
    async fn publish_authority(&self, ca_pem: &str, may_replace: bool) -> Result<()> {
        let call = Call::own(resources::named(resources::TRUST_BUNDLES), "", CA_BUNDLE);
        let bundle = json!({"spec": {"signerName": "kubernetes.io/kube-apiserver-serving", "trustBundle": ca_pem}});

        match self.read_key(&call.key(), LATEST).await? {
            None => self.create(&call, bundle).await.map(drop),
            Some(_) if may_replace => self.update(&call, &Patch::Merge(bundle)).await.map(drop),
            Some(_) => Ok(()),
        }
    }

    /// Announces this server at `own_address`, if given, and removes the keys of silent kubelets and servers. Returns
    /// the addresses of the servers that had a key before the removal.
    async fn check_presence(
        &self,
        silences: &mut Silences,
        own_address: Option<SocketAddrV4>,
    ) -> Result<Vec<SocketAddrV4>> {
        if let Some(address) = own_address {
            self.announce(address, ANNOUNCE_SECONDS * 3).await?;
        }

        let (items, revision) = self.read_prefix_at(presence::PREFIX).await?;
        for silent in silences.tick(&items, revision) {
            self.forget(silent).await?;
        }
        Ok(presence::servers(&items))
    }
}

/// Returns the address if pods can use it.
fn routable(address: SocketAddr) -> Option<SocketAddrV4> {
    match address {
        SocketAddr::V4(address) if !address.ip().is_loopback() && !address.ip().is_unspecified() => Some(address),
        _ => None,
    }
}

/// Runs a chore for at most [`CHORE_WAIT_MAX`]. If it fails, this logs why and returns `None`.
async fn attempt<T>(chore: impl Future<Output = Result<T>>) -> Option<T> {
    // The chores run in the listener's task, so catch a panic before it ends that task. The panic hook has logged it.
    let result = match timeout(CHORE_WAIT_MAX, AssertUnwindSafe(chore).catch_unwind()).await {
        Ok(Ok(result)) => result,
        Ok(Err(_panic)) => Err(Status::internal("panic")),
        Err(_elapsed) => Err(Status::internal(format!("no result within {CHORE_WAIT_MAX:?}"))),
    };

    result.inspect_err(|error| tracing::debug!(%error, "a periodic task of the API is tried again")).ok()
}
