//! Serves both ends of `--auto-join`: the member that waits for its place, and the member that adds it.

use super::STOP_DRAIN_MAX;
use crate::api::current::CurrentMember;
use crate::api::http;
use crate::api::listeners::Listeners;
use crate::config::Config;
use crate::limits::JOIN_REQUEST_BYTES_MAX;
use crate::member::bootstrap::auto::{ENROLL_PATH, FOUNDING_PATH, Newcomer};
use crate::telemetry::metrics::Metrics;
use crate::tls::{Sides, reload};
use crate::unfinished::bodies;
use anyhow::{Context, Result};
use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::middleware::map_request;
use axum::routing::{get, post};
use bytes::Bytes;
use mechi_core::outcome::Error;
use std::sync::Arc;
use tokio::task::JoinSet;

/// Serves peers and probes until the member knows whether it founds or joins; returns the configuration for that.
pub(super) async fn decide(config: &Config, tls: &Sides) -> Result<Config> {
    let Some(newcomer) = Newcomer::find(config)? else { return Ok(config.clone()) };
    let (current, metrics) = (CurrentMember::default(), Arc::new(Metrics::new(config, 0)));
    let mut founding = Router::new();
    if let Some(cluster) = newcomer.founds() {
        current.set_blank();
        founding = founding.route(FOUNDING_PATH, get(move || async move { cluster.to_string() }));
    }
    let mut background = JoinSet::new();
    let sides = [&tls.clients, &tls.peers].into_iter().flatten().cloned().collect();
    background.spawn(reload::run(sides, metrics.mechi.certificate_expiration_timestamp_seconds.clone()));
    let shared = http::Shared::new(current.for_http(), metrics, config);
    let mut listeners = Listeners::bind(config, tls)?;
    listeners.serve_peers(&shared, &Router::new(), &founding, current.peer_router());
    let decided = newcomer.wait(tls.peers.as_deref()).await;
    listeners.close_peers(STOP_DRAIN_MAX).await;
    decided
}

/// The route that adds a member. Only callers that may act as members must reach it.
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
