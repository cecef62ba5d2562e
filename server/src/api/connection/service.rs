//! The interface between a listener and the services that answer its connections.

use super::remote::Remote;
use crate::config::limits::STREAMS_MAX;
use crate::config::{Config, Keepalive};
use axum::Router;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

/// The handlers of a listener. A protocol without a handler is not served.
#[derive(Clone, Debug)]
pub struct Handlers<S> {
    /// Answers HTTP/1 requests. With TLS, it also answers the HTTP/2 requests that are not gRPC.
    pub http: Option<Router>,
    /// Serves HTTP/2 connections.
    pub http2: Option<S>,
}

/// A service for HTTP/2 connections.
pub trait Http2: Clone + Send + Sync + 'static {
    /// Serves a connection until its client leaves, or until its streams have ended after `shutdown` turned true. The
    /// name in the client's certificate is added to the extensions of each request.
    fn serve(
        self,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        remote: Remote,
        limits: Limits,
        shutdown: watch::Receiver<bool>,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// Returns the same service, except that `routes` answers the requests that are not gRPC.
    #[must_use]
    fn with_http_routes(self, routes: Router) -> Self;
}

/// The error that ended a connection.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The limits of each connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Streams that one HTTP/2 connection may have open.
    pub max_concurrent_streams: u32,
    /// When the server pings a silent client, and how long it waits for the answer.
    pub keepalive: Keepalive,
}

impl Limits {
    /// Takes the limits from the configuration.
    pub fn new(config: &Config) -> Self {
        Self { max_concurrent_streams: config.max_concurrent_streams.min(STREAMS_MAX), keepalive: config.keepalive }
    }
}

/// Waits until `shutdown` turns true, or until its sender is dropped.
pub(super) async fn stopped(shutdown: &mut watch::Receiver<bool>) {
    let _ = shutdown.wait_for(|stop| *stop).await;
}
