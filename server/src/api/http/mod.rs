//! HTTP/1: health, metrics and version, with etcd's paths, codes and bodies.
//!
//! In reading order: [`health`] (`/health`, `/livez`, `/readyz`), [`info`] (`/metrics`, `/version`, `/debug/vars`),
//! [`gateway`] (`/v3/…`), [`access`] (host names and origins).

pub mod access;
pub mod gateway;
pub mod health;
pub mod info;

use crate::config::{Allowed, Config};
use crate::member::cluster::{ClusterInfo, Progress};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::Status;
use axum::Router;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use std::sync::Arc;

/// The local member's interface for the HTTP handlers.
#[derive(Clone)]
pub struct Member {
    /// Returns the member's status, also without a leader.
    pub status: Arc<dyn Fn() -> Status + Send + Sync>,
    /// Reads one key, which need not exist; serializable if the argument is true, else linearizable.
    pub read: Arc<dyn Fn(bool) -> BoxFuture<'static, Result<(), Error>> + Send + Sync>,
    /// Whether the member is reading its data, or waits for its peers.
    pub is_starting: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Returns the members of the replicated state; an error says that the state is not read yet.
    pub members: Arc<dyn Fn() -> Result<Vec<pb::Member>, Error> + Send + Sync>,
    /// Returns the cluster information for other members; fails like `members`.
    pub cluster: Arc<dyn Fn() -> Result<ClusterInfo, Error> + Send + Sync>,
    /// Returns a member's replication progress; only the leader knows it.
    pub reached: Arc<dyn Fn(u64) -> BoxFuture<'static, Result<Progress, Error>> + Send + Sync>,
}

/// The state of all handlers.
#[derive(Clone)]
pub struct Shared {
    member: Member,
    metrics: Arc<Metrics>,
    cors: Allowed,
    host_whitelist: Allowed,
    refresh: Arc<dyn Fn() + Send + Sync>,
}

impl Shared {
    /// Makes the state of the handlers.
    pub fn new(member: Member, metrics: Arc<Metrics>, config: &Config) -> Self {
        let (cors, host_whitelist) = (config.cors.clone(), config.host_whitelist.clone());
        Self { member, metrics, cors, host_whitelist, refresh: Arc::new(|| ()) }
    }

    /// Calls `refresh` before every scrape, which updates the gauges.
    pub fn refreshed_by(self, refresh: Arc<dyn Fn() + Send + Sync>) -> Self {
        Self { refresh, ..self }
    }
}

/// The router of client URLs, beside gRPC, and of client-http URLs.
pub fn client_router(shared: Shared, gateway: Router) -> Router {
    let router = health::routes().merge(info::metrics_route()).merge(info::routes());
    let router = router.fallback(not_found);
    access::guard(router.with_state(shared.clone()).merge(gateway), shared)
}

/// The router of metrics URLs: health and metrics.
pub fn metrics_router(shared: Shared) -> Router {
    health::routes().merge(info::metrics_route()).fallback(not_found).with_state(shared)
}

/// The router of peer URLs: the version, and what members ask each other before raft connects them.
pub fn peer_router(shared: Shared) -> Router {
    info::peer_routes().fallback(not_found).with_state(shared)
}

/// Go's answer to an unknown path.
async fn not_found() -> Response {
    error(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// Go's `http.Error`: plain text, which browsers must not interpret.
fn error(status: StatusCode, text: impl Into<String>) -> Response {
    let mut response = (status, text.into()).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Go's answer to any method but GET.
async fn only_get() -> Response {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}

fn json(body: impl Into<String>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body.into()).into_response()
}

#[cfg(test)]
mod tests;
