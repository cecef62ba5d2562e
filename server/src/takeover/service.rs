//! The listeners of a member during its takeover. They serve the member's progress to peers, and health and metrics to
//! operators.

use super::directory::Directory;
use super::limits::{CLOSE_TIME_MAX, HOLD_TIME_MAX};
use super::peers::Published;
use super::probes::Report;
use super::routes;
use crate::api::current_member::CurrentMember;
use crate::api::http;
use crate::api::listener::Listeners;
use crate::config::Config;
use crate::telemetry::metrics::Metrics;
use crate::tls::{Sides, reload};
use anyhow::Result;
use axum::Router;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The listeners of a takeover, and its tasks.
pub(super) struct Service {
    /// The tasks that end with the takeover.
    pub(super) background: JoinSet<()>,
    /// The listeners keep gRPC connections waiting until this is cancelled. Refusing them would make clients back off
    /// further with each attempt, and so reconnect late after the takeover.
    pub(super) client_hold: CancellationToken,
    listeners: Listeners,
}

impl Service {
    /// Binds the member's listeners, and starts to serve.
    pub(super) fn start(
        config: &Config,
        tls: &Sides,
        directory: &Directory,
        published: &Published,
        report: &Report,
    ) -> Result<Self> {
        let mut listeners = Listeners::bind(config, tls)?;
        let unknown_member_id = 0;
        let metrics = Arc::new(Metrics::new(config, unknown_member_id));
        let shared = http::Shared::new(CurrentMember::default().for_http(), metrics.clone(), config);
        report.set("reads etcd's files".into());
        if let Some(client_tls) = &tls.clients {
            client_tls.prefer_http1(true);
        }

        let peer_routes = routes::router(directory, published.clone());
        let client_routes = report.around(http::client_router(shared.clone(), Router::new()));
        let metrics_routes = report.around(http::metrics_router(shared));
        let client_hold = CancellationToken::new();
        listeners.serve_without_grpc([&peer_routes, &client_routes, &metrics_routes], &client_hold);

        let mut background = JoinSet::new();
        background.spawn(report.clone().log());

        let hold_guard = client_hold.clone().drop_guard();
        background.spawn(async move {
            sleep(HOLD_TIME_MAX).await;
            drop(hold_guard);
        });

        let sides = [&tls.clients, &tls.peers].into_iter().flatten().cloned().collect();
        background.spawn(reload::run(sides, metrics.mechi.certificate_expiration_timestamp_seconds.clone()));

        Ok(Self { background, client_hold, listeners })
    }

    /// Closes the listeners and ends the tasks, so that the member can bind the same addresses.
    pub(super) async fn stop(mut self, tls: &Sides) {
        self.listeners.close_peers(CLOSE_TIME_MAX).await;
        self.background.shutdown().await;
        if let Some(client_tls) = &tls.clients {
            client_tls.prefer_http1(false);
        }
    }
}
