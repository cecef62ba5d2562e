//! Serves HTTP's routes over HTTP/2, beside gRPC or alone.
//!
//! ALPN chooses one protocol for the whole connection, and a proxy sends both kinds of request over it.

use super::{Error, Limits, Remote, library, streams};
use crate::unsent::{BUDGET, Outbox};
use axum::Router;
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request, Response, header};
use std::future::poll_fn;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

/// Whether a request is meant for gRPC; all others are for the routes.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Serves a connection of a listener without gRPC.
pub(super) async fn serve(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    remote: Remote,
    router: Router,
    limits: Limits,
    shutdown: watch::Receiver<bool>,
) -> Result<(), Error> {
    let (client, outbox) = (remote.clone(), BUDGET.outbox());
    let charged = outbox.clone();
    let open = move |request, respond| {
        tokio::spawn(answer(router.clone(), remote.clone(), charged.clone(), request, respond));
        None
    };
    outbox.unless_shed(streams::serve(io, client, open, limits, shutdown)).await
}

/// Answers one stream from `router`; ends early if the client resets it or leaves.
pub async fn answer(
    router: Router,
    remote: Remote,
    outbox: Arc<Outbox>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let mut request = request.map(body);
    request.extensions_mut().insert(outbox);
    let Ok(response) = tokio::select! {
        response = library::answer(router, remote, request) => response,
        _ = poll_fn(|cx| respond.poll_reset(cx)) => return,
    };
    let (mut head, body) = response.into_parts();
    // RFC 9113, 8.2.2.
    head.headers.remove(header::CONNECTION);
    let is_empty = body.is_end_stream();
    if let Ok(mut stream) = respond.send_response(Response::from_parts(head, ()), is_empty)
        && !is_empty
        && send(body, &mut stream).await.is_none()
    {
        stream.send_reset(Reason::INTERNAL_ERROR);
    }
}

/// The body of a request; the client's window opens as it is read.
fn body(mut received: RecvStream) -> Body {
    Body::from_stream(stream::poll_fn(move |cx| {
        let release = |data: Bytes, received: &mut RecvStream| {
            received.flow_control().release_capacity(data.len()).map(|()| data)
        };
        received.poll_data(cx).map(|data| data.map(|data| release(data?, &mut received)))
    }))
}

/// Sends a body as fast as the client's window allows; `None` if either side breaks off.
async fn send(body: Body, stream: &mut SendStream<Bytes>) -> Option<()> {
    let mut chunks = body.into_data_stream();
    loop {
        let chunk = tokio::select! {
            chunk = chunks.next() => chunk,
            _ = poll_fn(|cx| stream.poll_reset(cx)) => return None,
        };
        let Some(mut chunk) = chunk.transpose().ok()? else { return stream.send_data(Bytes::new(), true).ok() };
        while !chunk.is_empty() {
            stream.reserve_capacity(chunk.len());
            while stream.capacity() == 0 {
                poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
            }
            let part = chunk.split_to(stream.capacity().min(chunk.len()));
            stream.send_data(part, false).ok()?;
        }
    }
}
