//! What the HTTP handlers work with.

use crate::auth::Credentials;
use crate::config::{Allowed, Config};
use crate::member::peer_info::{ClusterInfo, Progress};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::Status;
use futures_util::future::BoxFuture;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_report::Report;
use std::net::SocketAddr;
use std::sync::Arc;

/// The state that all handlers share.
#[derive(Clone)]
pub struct Shared {
    pub(super) member: Member,
    pub(super) metrics: Arc<Metrics>,
    /// `--name`.
    pub(super) name: String,
    /// `--cors`.
    pub(super) cors: Allowed,
    /// `--host-whitelist`.
    pub(super) host_whitelist: Allowed,
    /// Updates the gauges.
    refresh: Arc<dyn Fn() + Send + Sync>,
}

impl Shared {
    /// Makes the state of the handlers.
    pub fn new(member: Member, metrics: Arc<Metrics>, config: &Config) -> Self {
        Self {
            member,
            metrics,
            name: config.name.clone(),
            cors: config.cors.clone(),
            host_whitelist: config.host_whitelist.clone(),
            refresh: Arc::new(|| ()),
        }
    }

    /// Sets the function that updates the gauges before every scrape.
    pub fn refreshed_by(self, refresh: Arc<dyn Fn() + Send + Sync>) -> Self {
        Self { refresh, ..self }
    }

    /// The present metrics, in Prometheus' text format.
    pub(super) fn render_metrics(&self) -> Vec<u8> {
        (self.refresh)();
        self.metrics.render(&(self.member.status)())
    }
}

/// Who asks for the report.
pub struct Asker {
    /// Its token or certificate.
    pub credentials: Credentials,
    /// Its address, if it came over TCP.
    pub address: Option<SocketAddr>,
}

/// The local member's interface for the HTTP handlers. It consists of functions, so that a test needs no member.
#[derive(Clone)]
pub struct Member {
    /// Returns the member's status, even if there is no leader.
    pub status: Arc<dyn Fn() -> Status + Send + Sync>,
    /// Reads one key, which need not exist. The read is serializable if the argument is true, and else linearizable.
    pub read: Arc<dyn Fn(bool) -> BoxFuture<'static, Result<(), Error>> + Send + Sync>,
    /// Whether the member is still reading its data, or waiting for its peers.
    pub is_starting: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Whether clients are served. That begins some time after the member's first read can succeed.
    pub serves_clients: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Returns the cluster's members. Fails while they are not known.
    pub members: Arc<dyn Fn() -> Result<Vec<pb::Member>, Error> + Send + Sync>,
    /// Returns the information about the cluster that peers request. Fails while it is not known.
    pub cluster: Arc<dyn Fn() -> Result<ClusterInfo, Error> + Send + Sync>,
    /// Returns what the member itself adds to the report, and whether the asker may see names.
    pub report: Arc<dyn Fn(Option<Asker>) -> BoxFuture<'static, Report> + Send + Sync>,
    /// Returns the replication progress of the member with this id. Only the leader knows it.
    pub reached: Arc<dyn Fn(u64) -> BoxFuture<'static, Result<Progress, Error>> + Send + Sync>,
}
