//! Holds the clients of a starting member, so that its client URLs can serve its report from the first moment.
//!
//! A client that is refused backs off, and a client that gets an error may give up. So all but the report wait here,
//! as they would in the kernel's backlog, until the member serves.

use crate::api::connection::{Error, Http2, Limits, Remote};
use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A service whose connections wait until `release` is cancelled.
#[derive(Clone)]
pub(super) struct Held<S> {
    pub(super) service: S,
    pub(super) release: CancellationToken,
}

impl<S: Http2> Http2 for Held<S> {
    async fn serve(
        self,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        remote: Remote,
        limits: Limits,
        mut shutdown: watch::Receiver<bool>,
    ) -> Result<(), Error> {
        if !is_released(&self.release, &mut shutdown).await {
            return Ok(());
        }
        self.service.serve(io, remote, limits, shutdown).await
    }

    fn with_http_routes(self, routes: Router) -> Self {
        Self { service: self.service.with_http_routes(routes), ..self }
    }
}

/// Makes the requests to `routes`, other than the report, wait until `release` is cancelled.
pub(super) fn routes(routes: Router, release: CancellationToken, shutdown: watch::Receiver<bool>) -> Router {
    routes.layer(from_fn(move |request: Request, next: Next| {
        let (release, mut shutdown) = (release.clone(), shutdown.clone());
        async move {
            if request.uri().path() == mechi_report::PATH || is_released(&release, &mut shutdown).await {
                return next.run(request).await;
            }
            StatusCode::SERVICE_UNAVAILABLE.into_response()
        }
    }))
}

/// Waits for the release. Returns false if the listener shuts down first.
async fn is_released(release: &CancellationToken, shutdown: &mut watch::Receiver<bool>) -> bool {
    release.run_until_cancelled(shutdown.wait_for(|stop| *stop)).await.is_none()
}
