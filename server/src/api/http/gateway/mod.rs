//! The JSON gateway: etcd's gRPC methods under `/v3/`, over plain HTTP and WebSocket.
//!
//! The gateway has no handlers of its own. It translates each request from JSON to protobuf, calls the gRPC service
//! over a connection in memory, and translates the responses back. So every check, limit and metric exists only once.
//!
//! This file picks the transport. A POST to a unary method gets one JSON object. A POST to a streaming method gets one
//! line for each response. Over a WebSocket, each response is one message.
//!
//! Each module imports only those that are listed before it.

// From an HTTP request to a gRPC call.
mod state;
mod paths;
mod metadata;
mod origin;

// The translation between JSON and protobuf.
mod json_objects;
mod integers;
mod request;
mod json;
mod transcode;

// The call, and the transports of its responses.
mod codec;
mod budget;
mod call;
mod unary;
mod websocket;

pub use codec::RawCodec;
pub use json::from_protobuf;
pub use json_objects::Splitter;
pub use paths::requests;
pub use request::to_protobuf;

use crate::admission::pool::Outbox;
use crate::api::connection::{Ended, HangUp, Remote, Upgrades};
use crate::api::grpc;
use crate::config::Config;
use crate::config::limits::HTTP1_READ_BYTES;
use axum::body::Body;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Router};
use budget::Charged;
use bytes::Bytes;
use call::{Call, JsonRequests};
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode, header};
use json_objects::Idling;
use state::Gateway;
use std::convert::Infallible;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use tonic::Status;

/// The gateway's routes; none with `--enable-grpc-gateway=false`.
pub fn router(grpc: grpc::Service, config: &Config) -> Router {
    if !config.serves_gateway {
        return Router::new();
    }

    let gateway = Gateway::new(grpc, config);
    Router::new().route("/v3/{*path}", any(serve)).route("/v3beta/{*path}", any(serve)).with_state(gateway)
}

async fn serve(
    State(gateway): State<Gateway>,
    Path(path): Path<String>,
    Extension(remote): Extension<Remote>,
    Extension(outbox): Extension<Arc<Outbox>>,
    request: Request,
) -> Result<Response, Refusal> {
    if let Some(why) = gateway.grpc.why_stepped_out() {
        return Ok((Extension(HangUp), Refusal::from(Status::unavailable(&*why))).into_response());
    }

    let (mut head, body) = request.into_parts();
    let metadata = metadata::from_headers(&head.headers);
    origin::check(&gateway, &head, &metadata, &remote).await?;

    let rpc = paths::find(&path).ok_or_else(|| Status::not_found("Not Found"))?;
    let call = Call { gateway, rpc, remote: remote_for_grpc(remote), metadata, outbox };

    if let Some(upgrades) = head.extensions.remove::<Upgrades>()
        && let Ok(upgrade) = WebSocketUpgrade::from_request_parts(&mut head, &()).await
    {
        return Ok(serve_websocket(call, upgrade, upgrades));
    }
    if head.method != Method::POST {
        return Err(Status::unimplemented("Method Not Allowed").into());
    }

    let requests = read_requests(&call, body);
    if call.rpc.method.is_server_streaming() {
        Ok(serve_stream(call, requests).await)
    } else {
        Ok(serve_unary(call, requests).await?)
    }
}

/// Adjusts the description of the HTTP client for the in-memory connection to the gRPC service.
fn remote_for_grpc(mut remote: Remote) -> Remote {
    // As in etcd, the gateway ignores a certificate without a common name. The gRPC service would treat the empty name
    // as a user who has no permissions.
    if remote.name.as_ref().is_some_and(|name| name.0.is_empty()) {
        remote.name = None;
    }
    // The connection in memory has no socket.
    remote.socket = None;
    remote
}

/// Accepts a WebSocket. The call then runs in the task of the HTTP connection.
fn serve_websocket(call: Call, upgrade: WebSocketUpgrade, upgrades: Upgrades) -> Response {
    let bytes_max = call.gateway.request_bytes_max;
    let run = async move |socket| upgrades.run(|backlog| websocket::run(call, socket, backlog));

    upgrade
        .protocols([metadata::BEARER])
        .max_message_size(bytes_max)
        .max_frame_size(bytes_max)
        .read_buffer_size(HTTP1_READ_BYTES)
        .on_upgrade(run)
}

/// Cuts the body of a POST into requests. The body is read as JSON, whatever its content type says.
fn read_requests(call: &Call, body: Body) -> JsonRequests {
    let remote = call.remote.clone();
    let pieces = body.into_data_stream().map_err(move |error| body_error(&error, &remote));

    let idling = if call.rpc.method.is_client_streaming() { Idling::Allowed } else { Idling::Limited };
    json_objects::objects(pieces, call.gateway.request_bytes_max, idling).boxed()
}

/// The status for a body that cannot be read: either it is malformed, or its client has gone.
fn body_error(error: &(dyn Error + 'static), remote: &Remote) -> Status {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let malformed = causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .find(|cause| matches!(cause.kind(), ErrorKind::InvalidInput | ErrorKind::InvalidData));

    match malformed {
        Some(malformed) => {
            remote.log_refusal(Ended::Stream, malformed);
            Status::invalid_argument(malformed.to_string())
        }
        None => Status::cancelled(error.to_string()),
    }
}

/// Responds with one JSON object.
async fn serve_unary(call: Call, requests: JsonRequests) -> Result<Response, Status> {
    let response_type = call.rpc.method.output();
    let outbox = call.outbox.clone();
    let (body, length) = unary::body(call.run_in_parts(requests), response_type, outbox).await?;

    let length_header = length.map(|length| [(header::CONTENT_LENGTH, length)]);
    Ok((length_header, json_response(StatusCode::OK, body)).into_response())
}

/// Responds with one line for each message. The HTTP status is sent before the body, so it reflects an error only if
/// the error is the first item.
async fn serve_stream(call: Call, requests: JsonRequests) -> Response {
    let mut responses = call.run(requests);
    let first = responses.next().await;
    let http_status = match &first {
        Some(Err(status)) => json::http_status(status.code()),
        Some(Ok(_)) | None => StatusCode::OK,
    };

    // Clients expect each line in an HTTP chunk of its own.
    let lines = stream::iter(first).chain(responses).map(|response| {
        let line = Charged::format(response, |text| json::stream_item(&text) + "\n");
        Ok::<_, Infallible>(Bytes::from_owner(line))
    });
    json_response(http_status, Body::from_stream(lines))
}

fn json_response(status: StatusCode, body: impl Into<Body>) -> Response {
    let headers = [("content-type", "application/json"), ("grpc-metadata-content-type", "application/grpc")];
    (status, headers, body.into()).into_response()
}

/// An error that becomes the whole HTTP response.
struct Refusal {
    status: Status,
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self { status }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        json_response(json::http_status(self.status.code()), json::unary_error(&self.status))
    }
}
