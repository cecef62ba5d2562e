//! The JSON gateway: etcd's gRPC methods under `/v3/`, over HTTP/1 and WebSocket.
//!
//! In reading order: `paths`, `call`, `json`, `budget`.

mod budget;
mod call;
mod json;
mod paths;
mod codec;

pub use codec::RawCodec;

use crate::api::grpc;
use crate::api::listen::{Limits, Remote, Upgrades};
use crate::config::limits::GATEWAY_MEMORY_SHARE;
use crate::config::{Allowed, Config};
use axum::body::Body;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Router};
use budget::{Budget, Charged};
use bytes::Bytes;
use call::Call;
use futures_util::{SinkExt, Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use mechi_core::limits::GRPC_OVERHEAD_BYTES;
use std::convert::Infallible;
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
    budget: Budget,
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
        budget: Budget::new(config.memory_limit / GATEWAY_MEMORY_SHARE),
        request_bytes_max,
    };
    Router::new().route("/v3/{*path}", any(answer)).route("/v3beta/{*path}", any(answer)).with_state(gateway)
}

async fn answer(
    State(gateway): State<Gateway>,
    Path(path): Path<String>,
    Extension(remote): Extension<Remote>,
    Extension(upgrades): Extension<Upgrades>,
    request: Request,
) -> Result<Response, Refusal> {
    let (mut head, body) = request.into_parts();
    check_origin(&gateway.cors, &head.headers)?;
    let rpc = paths::find(&path).ok_or_else(|| Status::not_found("Not Found"))?;
    let (is_stream, bytes_max) = (rpc.method.is_server_streaming(), gateway.request_bytes_max);
    let call = Call { gateway, rpc, remote, metadata: metadata(&head.headers) };
    if let Ok(upgrade) = WebSocketUpgrade::from_request_parts(&mut head, &()).await {
        let upgrade = upgrade.protocols([BEARER]).max_message_size(bytes_max).max_frame_size(bytes_max);
        return Ok(upgrade.on_upgrade(async move |socket| upgrades.run(over_websocket(call, socket))));
    }
    if head.method != Method::POST {
        return Err(Status::unimplemented("Method Not Allowed").into());
    }
    let mut answers = call.run(objects(body, bytes_max));
    let first = answers.next().await;
    if !is_stream {
        return Ok(respond(StatusCode::OK, Bytes::from_owner(first.transpose()?.unwrap_or_default())));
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

/// CVE-2018-1098: any web page can make a browser post to a member on loopback. So the default of `--cors`, `*`, does not
/// open the gateway.
fn check_origin(cors: &Allowed, headers: &HeaderMap) -> Result<(), Status> {
    let Some(origin) = headers.get(header::ORIGIN).map(|origin| String::from_utf8_lossy(origin.as_bytes())) else {
        return Ok(());
    };
    if *cors != Allowed::All && cors.allows(&origin) {
        return Ok(());
    }
    Err(Status::permission_denied(format!("pages of {origin} may use the gateway only if --cors names that origin")))
}

fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|protocols| protocols.to_str().ok());
    let token = protocols.and_then(|protocols| protocols.strip_prefix(BEARER)?.strip_prefix(','));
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

/// The JSON objects of a body, whatever its content type says.
fn objects(body: Body, bytes_max: usize) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    stream::try_unfold(
        (body.into_data_stream().fuse(), json::Splitter::default()),
        move |(mut body, mut splitter)| async move {
            loop {
                if let Some(object) = splitter.next_object() {
                    return Ok(Some((object, (body, splitter))));
                }
                if splitter.buffer.len() > bytes_max {
                    return Err(Status::resource_exhausted(format!(
                        "the request has more than {bytes_max} bytes of JSON (see --max-request-bytes)"
                    )));
                }
                match body.next().await {
                    Some(piece) => {
                        splitter.buffer.extend_from_slice(&piece.map_err(|error| Status::cancelled(error.to_string()))?)
                    }
                    None if splitter.buffer.trim_ascii().is_empty() => return Ok(None),
                    // The parser says what is wrong with it.
                    None => return Ok(Some((splitter.buffer.freeze(), (body, json::Splitter::default())))),
                }
            }
        },
    )
}

/// Runs a call with one WebSocket message for each request and each answer, until either side ends it.
async fn over_websocket(call: Call, socket: WebSocket) {
    let (is_stream, (mut outgoing, mut incoming)) = (call.rpc.method.is_server_streaming(), socket.split());
    let (requests, mut received) = tokio::sync::mpsc::channel(1);
    let mut answers = call.run(stream::poll_fn(move |cx| received.poll_recv(cx)));
    let text = |answer| match is_stream {
        true => json::item(&answer),
        false => answer.unwrap_or_else(|status| json::error(&status)),
    };
    let write = async {
        while let Some(answer) = answers.next().await {
            let Charged { text, _charge } = Charged::format(answer, text);
            if outgoing.send(Message::text(text)).await.is_err() {
                break;
            }
        }
    };
    let read = async {
        while let Some(Ok(message)) = incoming.next().await {
            if matches!(message, Message::Text(_) | Message::Binary(_)) {
                // A method with one request ignores further ones.
                let _ = requests.send(Ok(message.into_data())).await;
            }
        }
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
    // An error says that the client has gone.
    let _ = outgoing.close().await;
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
