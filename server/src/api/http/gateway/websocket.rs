//! A call over a WebSocket.
//!
//! The client's messages, joined together, are read like the body of a POST. Each response is one message. Reading and
//! writing run concurrently, and the call ends when either of them ends.

use super::budget::Charged;
use super::call::Call;
use super::json;
use super::json_objects::{Idling, objects};
use crate::api::connection::Backlog;
use crate::config::limits::FAREWELL_TIMEOUT;
use axum::extract::ws::{Message, WebSocket};
use bytes::Bytes;
use futures_util::stream::{self, SplitStream};
use futures_util::{SinkExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

/// Runs a call until either side ends it.
pub(super) async fn run(call: Call, socket: WebSocket, backlog: Backlog) {
    let has_one_request = !call.rpc.method.is_client_streaming();
    let to_text = if call.rpc.method.is_server_streaming() { stream_text } else { unary_text };
    let (mut outgoing, incoming) = socket.split();

    let (body_tx, mut body_rx) = mpsc::channel::<Result<Bytes, Status>>(1);
    let body = stream::poll_fn(move |cx| body_rx.poll_recv(cx));
    let requests = objects(body, call.gateway.request_bytes_max, Idling::Allowed).boxed();
    let mut responses = call.run(requests);

    let write = async {
        while let Some(response) = responses.next().await {
            // Holding `_charge` keeps the response counted in the pool until the message has been sent.
            let Charged { text, charge: _charge } = Charged::format(response, to_text);
            if outgoing.send(Message::text(text)).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = read(incoming, body_tx, backlog, has_one_request) => {}
        () = write => {}
    }

    // Closing needs a timeout, because the client may be gone, or may have stopped reading.
    let _ = timeout(FAREWELL_TIMEOUT, outgoing.close()).await;
}

fn stream_text(response: Result<String, Status>) -> String {
    json::stream_item(&response)
}

fn unary_text(response: Result<String, Status>) -> String {
    response.unwrap_or_else(|status| json::unary_error(&status))
}

/// Passes the client's messages on to `body`, until the client closes the WebSocket or a message cannot be read.
async fn read(
    mut incoming: SplitStream<WebSocket>,
    body: mpsc::Sender<Result<Bytes, Status>>,
    backlog: Backlog,
    has_one_request: bool,
) {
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

        // As in etcd, a newline is appended to each message. But if the method takes a single request and the message
        // is blank, `{}` is appended: like an empty POST body, it means a request without fields.
        let is_only_request = is_first && has_one_request;
        let ending: &'static [u8] = if is_only_request && data.trim_ascii().is_empty() { b"{}" } else { b"\n" };
        is_first = false;

        // A send fails once the call takes no more requests. Further messages are then ignored.
        let _ = body.send(Ok(data)).await;
        let _ = body.send(Ok(Bytes::from_static(ending))).await;
    };

    // The error becomes the call's last response. Returning would end the call at once, so give the writer time to send
    // that response and to end the call itself.
    let report = async {
        let _ = body.send(Err(Status::invalid_argument(format!("read a message: {error}")))).await;
        std::future::pending::<()>().await;
    };
    let _ = timeout(FAREWELL_TIMEOUT, report).await;
}
