//! Serves the HTTP routes, such as `/health` and `/metrics`, over HTTP/2: beside gRPC, or alone.
//!
//! With TLS, ALPN chooses one protocol for the whole connection. A proxy then sends both gRPC calls and plain HTTP
//! requests over HTTP/2. This module adapts a stream of the crate `h2` to an axum router.

use super::remote::Remote;
use super::service::{Error, Limits};
use super::streams;
use crate::admission::pool::{Outbox, POOL};
use axum::Router;
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request, Response, header};
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tower::ServiceExt;

/// Whether a request is a gRPC call. All other requests are for the routes.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Serves an HTTP/2 connection of a listener without gRPC.
pub(super) async fn serve(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    remote: Remote,
    router: Router,
    limits: Limits,
    shutdown: watch::Receiver<bool>,
) -> Result<(), Error> {
    let outbox = POOL.outbox_of(remote.socket.clone());
    let spawn_answer = {
        let remote = remote.clone();
        let outbox = outbox.clone();
        move |request, respond| {
            tokio::spawn(answer(router.clone(), remote.clone(), outbox.clone(), request, respond));

            // The stream has its own task, so there is no future for the connection's task to poll.
            None
        }
    };

    outbox.unless_shed(streams::serve(io, remote, spawn_answer, limits, shutdown)).await
}

/// Answers one stream from `router`. It ends early if the client resets the stream or leaves.
pub async fn answer(
    router: Router,
    remote: Remote,
    outbox: Arc<Outbox>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let _call = outbox.open_call();
    let mut request = request.map(request_body);
    request.extensions_mut().insert(outbox);

    let Ok(response) = tokio::select! {
        response = call_router(router, remote, request) => response,
        _ = poll_fn(|cx| respond.poll_reset(cx)) => return,
    };

    let (mut head, body) = response.into_parts();
    // HTTP/2 forbids this header (RFC 9113, 8.2.2).
    head.headers.remove(header::CONNECTION);
    let is_empty = body.is_end_stream();
    let Ok(mut stream) = respond.send_response(Response::from_parts(head, ()), is_empty) else { return };

    if !is_empty && send_body(body, &mut stream).await.is_none() {
        stream.send_reset(Reason::INTERNAL_ERROR);
    }
}

/// Passes a request to `router`, after adding `remote` and the name in its certificate to the request's extensions.
pub(super) async fn call_router(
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

fn request_body(mut received: RecvStream) -> Body {
    Body::from_stream(stream::poll_fn(move |cx| poll_chunk(&mut received, cx)))
}

/// Reads the next chunk of a request's body, and opens the client's window by its size.
fn poll_chunk(received: &mut RecvStream, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
    match ready!(received.poll_data(cx)) {
        Some(Ok(chunk)) => {
            let released = received.flow_control().release_capacity(chunk.len());
            Poll::Ready(Some(released.map(|()| chunk)))
        }
        end_or_error => Poll::Ready(end_or_error),
    }
}

/// Sends a body as fast as the client's window allows. Returns `None` if the body fails or the stream is reset.
async fn send_body(body: Body, stream: &mut SendStream<Bytes>) -> Option<()> {
    let mut chunks = body.into_data_stream();
    loop {
        let next = tokio::select! {
            next = chunks.next() => next,
            _ = poll_fn(|cx| stream.poll_reset(cx)) => return None,
        };
        let Some(chunk) = next else { break };
        send_chunk(chunk.ok()?, stream).await?;
    }

    let end_of_stream = true;
    stream.send_data(Bytes::new(), end_of_stream).ok()
}

/// Sends a chunk in parts that fit the client's window. Returns `None` if the stream is reset.
async fn send_chunk(mut chunk: Bytes, stream: &mut SendStream<Bytes>) -> Option<()> {
    let end_of_stream = false;
    while !chunk.is_empty() {
        stream.reserve_capacity(chunk.len());
        while stream.capacity() == 0 {
            poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
        }

        let part = chunk.split_to(stream.capacity().min(chunk.len()));
        stream.send_data(part, end_of_stream).ok()?;
    }
    Some(())
}
