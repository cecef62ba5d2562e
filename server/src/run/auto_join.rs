//! Serves both ends of `--auto-join`: the new member that waits to be added, and the running member that adds it.

use super::{STOP_DRAIN_MAX, background};
use crate::admission::request_budget::bodies;
use crate::api::current_member::CurrentMember;
use crate::api::http;
use crate::api::listener::Listeners;
use crate::config::Config;
use crate::limits::JOIN_REQUEST_BYTES_MAX;
use crate::member::bootstrap::auto::{ENROLL_PATH, FOUNDING_PATH, Newcomer};
use crate::telemetry::metrics::Metrics;
use crate::tls::Sides;
use anyhow::{Context, Result};
use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::middleware::map_request;
use axum::routing::{get, post};
use bytes::Bytes;
use mechi_core::outcome::Error;
use std::sync::Arc;

/// Waits until a new member knows whether it founds a cluster or joins one, and returns the configuration for that. It
/// serves the peer and metrics URLs meanwhile. If the member has usable data, or no `--auto-join`, it returns `config`
/// unchanged.
pub(super) async fn decide(config: &Config, tls: &Sides) -> Result<Config> {
    let Some(newcomer) = Newcomer::find(config)? else { return Ok(config.clone()) };
    let current = CurrentMember::default();
    let unknown_member_id = 0;
    let metrics = Arc::new(Metrics::new(config, unknown_member_id));

    // If this member may found a cluster, it publishes the id that the cluster would have.
    let mut founding = Router::new();
    if let Some(cluster) = newcomer.cluster_to_found() {
        current.set_blank();
        founding = founding.route(FOUNDING_PATH, get(move || async move { cluster.to_string() }));
    }

    let _certificate_reload = background::reload_certificates(tls, &metrics);
    let shared = http::Shared::new(current.for_http(), metrics, config);
    let mut listeners = Listeners::bind(config, tls)?;
    listeners.serve_peers(&shared, &Router::new(), &founding, current.peer_router());

    let decided = newcomer.wait(tls.peers.as_deref()).await;
    listeners.close_peers(STOP_DRAIN_MAX).await;
    decided
}

/// The route that adds a member. It must be served only to callers that may act as members.
pub(super) fn router(config: &Config, current: CurrentMember) -> Router {
    if !config.auto_join {
        return Router::new();
    }

    let respond = move |body: Bytes| async move {
        let enrolled = async {
            let peer_urls = serde_json::from_slice(&body).context("read the request")?;
            current.handle().ok_or(Error::Stopped)?.enroll(peer_urls).await
        };
        enrolled.await.map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")))
    };
    Router::new()
        .route(ENROLL_PATH, post(respond))
        .layer(DefaultBodyLimit::max(JOIN_REQUEST_BYTES_MAX))
        .layer(map_request(bodies::bound))
}
