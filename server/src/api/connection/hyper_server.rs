//! Serves connections with the crate `hyper`: all of HTTP/1, and the HTTP/2 between members.
//!
//! The HTTP/2 of clients does not come here, because it needs the lenient server in [`super::streams`].

use super::http1_input::Backlog;
use super::http2_input::HeaderBlocks;
use super::metered_io::Metered;
use super::remote::Remote;
use super::routes::{call_router, is_grpc};
use super::service::{Error, Http2, Limits, stopped};
use crate::admission::pool::POOL;
use crate::admission::request_budget::{CLIENTS, PEERS};
use crate::config::limits::{
    CONNECTION_WINDOW_BYTES, FIELDS_BYTES_MAX, HEADER_LIST_BYTES_MAX, HEADER_TIMEOUT, HTTP1_HEADERS_MAX,
    PENDING_RESETS_MAX, SEND_BUFFER_BYTES, STREAM_WINDOW_BYTES,
};
use axum::Router;
use axum::body::Body;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::pin::pin;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tower::ServiceExt;

/// Lets a handler serve a WebSocket in the task of its HTTP/1 connection. The upgraded connection thus keeps its slot,
/// and ends with its listener. Each HTTP/1 request has this in its extensions.
#[derive(Clone)]
pub struct Upgrades {
    to_connection: mpsc::Sender<BoxFuture<'static, ()>>,
    backlog: Backlog,
}

impl Upgrades {
    /// Runs `work` in the connection's task, unless that task has ended. `work` must call [`Backlog::clear`] for each
    /// message that it receives, so that the message no longer counts against the request budget.
    pub fn run<F: Future<Output = ()> + Send + 'static>(self, work: impl FnOnce(Backlog) -> F) {
        self.backlog.begin_websocket();
        let _ = self.to_connection.try_send(Box::pin(work(self.backlog)));
    }
}

/// In the extensions of a response, ends an HTTP/1 connection instead of sending it. Clients such as Patroni move to
/// another member only if their connection fails.
#[derive(Clone, Copy)]
pub struct HangUp;

/// Serves an HTTP/1 connection. When `shutdown` turns true, it finishes the current request and ends.
pub(super) async fn http1(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    remote: Remote,
    router: Router,
    mut shutdown: watch::Receiver<bool>,
) -> Result<(), Error> {
    let (to_connection, mut upgraded) = mpsc::channel(1);
    let backlog = Backlog::default();
    let outbox = POOL.outbox_of(remote.socket.clone());
    let io = Metered::new(io, backlog.clone(), &CLIENTS);

    let upgrades = Upgrades { to_connection, backlog: backlog.clone() };
    let outbox_for_requests = outbox.clone();
    let service = service_fn(move |mut request: Request<Incoming>| {
        backlog.clear();
        request.extensions_mut().insert(upgrades.clone());
        request.extensions_mut().insert(outbox_for_requests.clone());
        let request = request.map(|body| clear_backlog_on_read(body, backlog.clone()));
        call_router(router.clone(), remote.clone(), request).map(|Ok(response)| {
            if response.extensions().get::<HangUp>().is_some() { Err("the route has hung up") } else { Ok(response) }
        })
    });
    let mut connection = Box::pin(http1_builder().serve_connection(TokioIo::new(io), service).with_upgrades());

    let serve = async move {
        tokio::select! {
            result = connection.as_mut() => result?,
            () = stopped(&mut shutdown) => {
                connection.as_mut().graceful_shutdown();
                return Ok(connection.await?);
            }
        }

        // Dropping the connection closes the channel of upgrades, unless a handler still holds a sender.
        drop(connection);
        if let Some(websocket) = upgraded.recv().await {
            websocket.await;
        }
        Ok(())
    };
    outbox.unless_shed(serve).await
}

/// Wraps a body so that each part is removed from the connection's count of buffered input when a route reads it. The
/// route accounts for the part's memory from then on.
fn clear_backlog_on_read(body: Incoming, backlog: Backlog) -> Body {
    Body::new(body.map_frame(move |frame| {
        backlog.clear();
        frame
    }))
}

fn http1_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(HTTP1_HEADERS_MAX)
        .max_buf_size(FIELDS_BYTES_MAX);
    builder
}

/// A router serves the HTTP/2 connections of other members.
impl Http2 for Router {
    fn with_http_routes(self, routes: Router) -> Self {
        Self::new().fallback_service(tower::service_fn(move |request: Request<Body>| {
            let router = if is_grpc(request.headers()) { &self } else { &routes };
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
        let service = service_fn(move |request: Request<Incoming>| {
            call_router(self.clone(), remote.clone(), request.map(Body::new))
        });
        let io = Metered::new(io, HeaderBlocks::new(), &PEERS);
        let builder = http2_builder(limits);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));

        tokio::select! {
            result = connection.as_mut() => return Ok(result?),
            () = stopped(&mut shutdown) => {}
        }

        connection.as_mut().graceful_shutdown();
        Ok(connection.await?)
    }
}

fn http2_builder(limits: Limits) -> http2::Builder<TokioExecutor> {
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
    builder
}
