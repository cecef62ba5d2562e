//! A call over a WebSocket: the client's messages are the body, and each answer is one message.

use super::budget::Charged;
use super::call::Call;
use super::json;
use super::objects::objects;
use crate::api::listen::Backlog;
use crate::config::limits::FAREWELL_TIMEOUT;
use axum::extract::ws::{Message, WebSocket};
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt, stream};
use tokio::time::timeout;
use tonic::Status;

/// Runs a call until either side ends it.
pub(super) async fn run(call: Call, socket: WebSocket, backlog: Backlog) {
    let (is_stream, has_one_request) = (call.rpc.method.is_server_streaming(), !call.rpc.method.is_client_streaming());
    let (mut outgoing, mut incoming) = socket.split();
    let (pieces, mut received) = tokio::sync::mpsc::channel(1);
    let requests = objects(stream::poll_fn(move |cx| received.poll_recv(cx)), call.gateway.request_bytes_max, false);
    let mut answers = call.run(requests);
    let text = |answer| match is_stream {
        true => json::item(&answer),
        false => answer.unwrap_or_else(|status| json::error(&status)),
    };
    let write = async {
        while let Some(answer) = answers.next().await {
            let Charged { text, charge: _charge } = Charged::format(answer, text);
            if outgoing.send(Message::text(text)).await.is_err() {
                break;
            }
        }
    };
    let read = async move {
        let mut is_first = true;
        let error = loop {
            let data = match incoming.next().await {
                None | Some(Ok(Message::Close(_))) => return,
                Some(Err(error)) => break error,
                Some(Ok(Message::Ping(payload) | Message::Pong(payload))) => {
                    backlog.skip_control_frame(payload.len());
                    continue;
                }
                Some(Ok(message)) => message.into_data(),
            };
            backlog.clear();
            // Like an empty body, an empty message stands for a request without fields.
            let is_blank = std::mem::take(&mut is_first) && has_one_request && data.trim_ascii().is_empty();
            // As in etcd, a message ends a line. A method with one request ignores further ones.
            for piece in [data, Bytes::from_static(if is_blank { b"{}" } else { b"\n" })] {
                let _ = pieces.send(Ok(piece)).await;
            }
        };
        // The writer tells the reason, unless the connection is broken.
        let _ = timeout(FAREWELL_TIMEOUT, async {
            let _ = pieces.send(Err(Status::invalid_argument(format!("read a message: {error}")))).await;
            std::future::pending::<()>().await;
        })
        .await;
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
    // The client may be gone, or may not read.
    let _ = timeout(FAREWELL_TIMEOUT, outgoing.close()).await;
}
