//! The JSON gateway: etcd's gRPC methods under `/v3/`, over HTTP/1 and WebSocket.
//!
//! In reading order: `origin`, `paths`, `websocket`, `objects`, `call`, `request`, `json`, `budget`.

mod budget;
mod call;
mod json;
mod objects;
mod origin;
mod paths;
mod codec;
mod request;
mod websocket;

pub use codec::RawCodec;
pub use json::from_protobuf;
pub use objects::Splitter;
pub use paths::requests;
pub use request::to_protobuf;

use crate::api::grpc;
use crate::api::listen::{Ended, Limits, Remote, Upgrades};
use crate::config::limits::{GATEWAY_ANSWER_BYTES_MAX, GATEWAY_MEMORY_SHARE, HTTP1_READ_BYTES};
use crate::config::{Allowed, Config};
use crate::unsent::Outbox;
use axum::body::Body;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Router};
use budget::Charged;
use bytes::Bytes;
use call::Call;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use mechi_core::limits::GRPC_OVERHEAD_BYTES;
use std::convert::Infallible;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use tonic::Status;

/// The headers that a call passes on, each with its name in gRPC.
const METADATA: [(&str, &str); 5] = [
    ("authorization", "authorization"),
    ("grpc-timeout", "grpc-timeout"),
    ("grpc-metadata-token", "token"),
    ("grpc-metadata-authorization", "authorization"),
    ("grpc-metadata-hasleader", "hasleader"),
];

/// A browser cannot set a WebSocket's headers. It offers this subprotocol, and its token as a second one.
const BEARER: &str = "Bearer";

#[derive(Clone)]
struct Gateway {
    grpc: grpc::Service,
    limits: Limits,
    cors: Allowed,
    /// The names that the operator has given to the member.
    hosts: Arc<[String]>,
    /// Bytes of one response as protobuf.
    response_bytes_max: usize,
    /// Bytes of one request as JSON.
    request_bytes_max: usize,
}

/// The gateway's routes; none with `--enable-grpc-gateway=false`.
pub fn router(grpc: grpc::Service, config: &Config) -> Router {
    if !config.serves_gateway {
        return Router::new();
    }
    // Base64 and the names of fields make JSON longer.
    let request_bytes_max = config.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES).saturating_mul(2);
    let gateway = Gateway {
        grpc,
        limits: Limits::new(config),
        cors: config.cors.clone(),
        hosts: origin::hosts(config).into(),
        response_bytes_max: (config.memory_limit / GATEWAY_MEMORY_SHARE).min(GATEWAY_ANSWER_BYTES_MAX) as usize,
        request_bytes_max,
    };
    Router::new().route("/v3/{*path}", any(answer)).route("/v3beta/{*path}", any(answer)).with_state(gateway)
}

async fn answer(
    State(gateway): State<Gateway>,
    Path(path): Path<String>,
    Extension(mut remote): Extension<Remote>,
    Extension(outbox): Extension<Arc<Outbox>>,
    request: Request,
) -> Result<Response, Refusal> {
    let (mut head, body) = request.into_parts();
    let metadata = metadata(&head.headers);
    origin::check(&gateway, &head, &metadata, &remote).await?;
    let rpc = paths::find(&path).ok_or_else(|| Status::not_found("Not Found"))?;
    let (is_stream, bytes_max) = (rpc.method.is_server_streaming(), gateway.request_bytes_max);
    let has_one_request = !rpc.method.is_client_streaming();
    // As in etcd, a certificate without a common name is no user here, while to gRPC it is one without permissions.
    remote.name.take_if(|name| name.0.is_empty());
    let call = Call { gateway, rpc, remote, metadata, outbox };
    if let Some(upgrades) = head.extensions.remove::<Upgrades>()
        && let Ok(upgrade) = WebSocketUpgrade::from_request_parts(&mut head, &()).await
    {
        let upgrade = upgrade.protocols([BEARER]).max_message_size(bytes_max).max_frame_size(bytes_max);
        let run = async move |socket| upgrades.run(|backlog| websocket::run(call, socket, backlog));
        return Ok(upgrade.read_buffer_size(HTTP1_READ_BYTES).on_upgrade(run));
    }
    if head.method != Method::POST {
        return Err(Status::unimplemented("Method Not Allowed").into());
    }
    // The body is JSON whatever its content type says.
    let remote = call.remote.clone();
    let pieces = body.into_data_stream().map_err(move |error| unread(&error, &remote));
    let mut answers = call.run(objects::objects(pieces, bytes_max, has_one_request));
    let first = answers.next().await;
    if !is_stream {
        let Charged { text, charge } = first.transpose()?.unwrap_or_default();
        // In pieces, so that a client that reads slowly does not count as stalled.
        let (length, pieces) = (text.len(), stream::iter(charge.attach(text.into()).map(Ok::<_, Infallible>)));
        let response = respond(StatusCode::OK, Body::from_stream(pieces));
        return Ok(([(header::CONTENT_LENGTH, length)], response).into_response());
    }
    let code = first
        .as_ref()
        .and_then(|first| first.as_ref().err())
        .map_or(StatusCode::OK, |error| json::http_status(error.code()));
    // Clients expect each line in a chunk of its own.
    let lines =
        stream::iter(first).chain(answers).map(|answer| Charged::format(answer, |answer| json::item(&answer) + "\n"));
    let lines = lines.map(|line| Ok::<_, Infallible>(Bytes::from_owner(line)));
    Ok(respond(code, Body::from_stream(lines)))
}

/// The error of a body that is malformed, or whose client has gone.
fn unread(error: &(dyn Error + 'static), remote: &Remote) -> Status {
    let mut causes =
        std::iter::successors(Some(error), |error| (*error).source()).filter_map(|it| it.downcast_ref::<io::Error>());
    let Some(malformed) = causes.find(|cause| matches!(cause.kind(), ErrorKind::InvalidInput | ErrorKind::InvalidData))
    else {
        return Status::cancelled(error.to_string());
    };
    remote.log_refusal(Ended::Stream, malformed);
    Status::invalid_argument(malformed.to_string())
}

fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|protocols| protocols.to_str().ok());
    let token = protocols.and_then(|protocols| protocols.strip_prefix(BEARER)?.strip_prefix(','));
    let token = token.or_else(|| token_cookie(headers));
    metadata.extend(
        token.and_then(|token| HeaderValue::from_str(token.trim()).ok()).map(|token| (header::AUTHORIZATION, token)),
    );
    for (from, to) in METADATA {
        if let Some(value) = headers.get(from) {
            metadata.insert(to, value.clone());
        }
    }
    metadata
}

/// The cookie from which etcd takes a WebSocket's token.
fn token_cookie(headers: &HeaderMap) -> Option<&str> {
    let cookies = headers.get(header::COOKIE).filter(|_| headers.contains_key(header::SEC_WEBSOCKET_KEY))?;
    cookies.to_str().ok()?.split(';').find_map(|cookie| cookie.trim().strip_prefix("token="))
}

fn respond(code: StatusCode, body: impl Into<Body>) -> Response {
    (code, [("content-type", "application/json"), ("grpc-metadata-content-type", "application/grpc")], body.into())
        .into_response()
}

/// The error of a call with one answer.
struct Refusal(Status);

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        respond(json::http_status(self.0.code()), json::error(&self.0))
    }
}
