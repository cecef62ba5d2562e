//! What an operator sees of a takeover: one sentence, in the log, the member's report and the health probes.

use super::limits::{POLL_INTERVAL, REPEAT_INTERVAL};
use crate::telemetry::activity;
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use http::StatusCode;
use mechi_report::State;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// What the member does or waits for.
#[derive(Clone, Default)]
pub(super) struct Report {
    state: Arc<Mutex<String>>,
}

impl Report {
    pub(super) fn set(&self, state: String) {
        activity::set(State::Takeover, state.clone());
        *self.state.lock() = state;
    }

    /// Sets the progress of some `work`, rounded down to a multiple of 10%.
    pub(super) fn progress(&self, work: &str, done: u64, all: u64) {
        self.set(format!("{work}: {}%", done * 10 / all.max(1) * 10));
    }

    /// Logs the state when it changes, and from time to time; never ends.
    pub(super) async fn log(self) {
        let mut logged_state = String::new();
        let mut logged_at = Instant::now();
        loop {
            let state = self.state.lock().clone();
            if state != logged_state || logged_at.elapsed() >= REPEAT_INTERVAL {
                tracing::info!(state, "takeover from etcd");
                logged_state = state;
                logged_at = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Wraps the `routes` of a member that is not open yet.
    pub(super) fn around(&self, routes: Router) -> Router {
        let report = self.clone();
        routes.layer(from_fn(move |request: Request, next: Next| report.clone().answer(request, next)))
    }

    /// Serves only health probes, metrics and the report, and puts the state into each response that says
    /// "unavailable".
    async fn answer(self, request: Request, next: Next) -> Response {
        let route = request.uri().path().split('/').nth(1).unwrap_or_default().to_owned();
        let is_probe = ["health", "livez", "readyz", "metrics"].contains(&route.as_str());
        if !is_probe && request.uri().path() != mechi_report::PATH {
            // Close the connection, by means of a failing body. After any HTTP response, even an error, a client of the
            // JSON gateway would keep using this endpoint.
            return Body::from_stream(stream::iter([Err::<Bytes, _>(io::Error::other("not served"))])).into_response();
        }

        // `/health?serializable=true` is the liveness probe that kubeadm used before etcd had `/livez`. It must
        // succeed, or the kubelet would restart the waiting member.
        let query = request.uri().query().unwrap_or_default();
        let is_liveness = query.split('&').any(|pair| pair == "serializable=true");

        let response = next.run(request).await;
        if response.status() != StatusCode::SERVICE_UNAVAILABLE {
            return response;
        }
        let state = self.state.lock().clone();

        let body = match route.as_str() {
            "health" if is_liveness => return r#"{"health":"true","reason":""}"#.into_response(),
            "health" => {
                serde_json::json!({"health": "false", "reason": format!("takeover from etcd: {state}")}).to_string()
            }
            _ => format!("[-]takeover failed: {state}"),
        };
        (StatusCode::SERVICE_UNAVAILABLE, body + "\n").into_response()
    }
}
