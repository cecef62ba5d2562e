//! What hyper serves: HTTP/1 everywhere, and HTTP/2 between members.

use super::header_blocks::HeaderBlocks;
use super::metered::Metered;
use super::{Backlog, Error, Http2, Limits, Remote, stopped};
use crate::config::limits::{
    CONNECTION_WINDOW_BYTES, FIELDS_BYTES_MAX, HEADER_LIST_BYTES_MAX, HEADER_TIMEOUT, HTTP1_HEADERS_MAX,
    PENDING_RESETS_MAX, SEND_BUFFER_BYTES, STREAM_WINDOW_BYTES,
};
use crate::unfinished::{CLIENTS, PEERS};
use crate::unsent::BUDGET;
use axum::Router;
use axum::body::Body;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::convert::Infallible;
use std::pin::pin;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tower::ServiceExt;

pub(super) async fn answer(
    router: Router,
    remote: Remote,
    mut request: Request<Body>,
) -> Result<Response<Body>, Infallible> {
    if let Some(name) = remote.name.clone() {
        request.extensions_mut().insert(name);
    }
    request.extensions_mut().insert(remote);
    router.oneshot(request).await
}

/// Gives an upgraded connection back to its task, so that it keeps its slot and ends with its listener. Each HTTP/1
/// request has this in its extensions.
#[derive(Clone)]
pub struct Upgrades(mpsc::Sender<BoxFuture<'static, ()>>, Backlog);

impl Upgrades {
    /// Runs `work` in the connection's task, unless that has ended. It must report to the backlog what it has read.
    pub fn run<F: Future<Output = ()> + Send + 'static>(self, work: impl FnOnce(Backlog) -> F) {
        self.1.begin_websocket();
        let _ = self.0.try_send(Box::pin(work(self.1)));
    }
}

/// Serves a connection of HTTP/1; the request at hand when `shutdown` turns true is its last.
pub(super) async fn http1(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    remote: Remote,
    router: Router,
    mut shutdown: watch::Receiver<bool>,
) -> Result<(), Error> {
    let (upgrades, mut upgraded) = mpsc::channel(1);
    let (backlog, outbox) = (Backlog::default(), BUDGET.outbox());
    let charged = outbox.clone();
    let io = Metered::new(io, backlog.clone(), &CLIENTS);
    let service = service_fn(move |mut request: Request<Incoming>| {
        backlog.clear();
        request.extensions_mut().insert(Upgrades(upgrades.clone(), backlog.clone()));
        request.extensions_mut().insert(charged.clone());
        // The route that reads a body accounts for it from there on.
        let backlog = backlog.clone();
        let handed_over = move |frame| {
            backlog.clear();
            frame
        };
        let request = request.map(|body| Body::new(body.map_frame(handed_over)));
        answer(router.clone(), remote.clone(), request)
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(HTTP1_HEADERS_MAX)
        .max_buf_size(FIELDS_BYTES_MAX);
    let mut connection = Box::pin(builder.serve_connection(TokioIo::new(io), service).with_upgrades());
    let serve = async move {
        tokio::select! {
            result = connection.as_mut() => result?,
            () = stopped(&mut shutdown) => {
                connection.as_mut().graceful_shutdown();
                return Ok(connection.await?);
            }
        }
        // This drops the last sender, unless a handler has upgraded the connection.
        drop(connection);
        if let Some(work) = upgraded.recv().await {
            work.await;
        }
        Ok(())
    };
    outbox.unless_shed(serve).await
}

impl Http2 for Router {
    fn beside(self, routes: Router) -> Self {
        Self::new().fallback_service(tower::service_fn(move |request: Request<Body>| {
            let router = if super::routes::is_grpc(request.headers()) { &self } else { &routes };
            router.clone().oneshot(request)
        }))
    }

    async fn serve(
        self,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        remote: Remote,
        limits: Limits,
        mut shutdown: watch::Receiver<bool>,
    ) -> Result<(), Error> {
        let service =
            service_fn(move |request: Request<Incoming>| answer(self.clone(), remote.clone(), request.map(Body::new)));
        let io = Metered::new(io, HeaderBlocks::new(), &PEERS);
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits.max_concurrent_streams)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .keep_alive_interval(limits.keepalive.interval)
            .keep_alive_timeout(limits.keepalive.timeout);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
        tokio::select! {
            result = connection.as_mut() => return Ok(result?),
            () = stopped(&mut shutdown) => {}
        }
        connection.as_mut().graceful_shutdown();
        Ok(connection.await?)
    }
}
