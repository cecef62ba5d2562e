//! Tunnels: copies bytes between a client's upgraded connection and an upgraded connection to a kubelet.

use super::Answer;
use crate::limits::CLOSE_MAX;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::{BoxFuture, Either, select};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use mechi_model::rules::status::{Result, Status};
use std::pin::pin;
use tokio::io::{AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// A channel to the task that serves a connection, attached to each request as an HTTP extension.
///
/// A handler sends its tunnel here instead of spawning it, and the task runs the tunnel after the upgrade. This way a
/// tunnel counts towards the connection limit, and stops when the server does.
#[derive(Clone)]
pub(crate) struct Tunnels(pub(crate) mpsc::Sender<BoxFuture<'static, ()>>);

/// A client that asks for an upgrade.
pub(super) struct Client {
    upgrade: OnUpgrade,
    tunnels: Tunnels,
}

impl Client {
    pub(super) fn of(head: &mut Parts) -> Result<Self> {
        match (head.extensions.remove::<OnUpgrade>(), head.extensions.remove::<Tunnels>()) {
            (Some(upgrade), Some(tunnels)) => Ok(Self { upgrade, tunnels }),
            _ => Err(Status::bad_request("Upgrade request required")),
        }
    }

    /// Returns the upgrade response for the client, and sets up a tunnel to the kubelet that sent `answer`.
    pub(super) async fn connect(self, answer: Answer, permit: OwnedSemaphorePermit) -> Result<Response> {
        // Keep `_connection` alive: its task must run until hyper has handed over the upgraded connection.
        let Answer { response, connection: _connection } = answer;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(Status::internal("the kubelet did not upgrade the connection"));
        }

        let headers = handshake(response.headers());
        let kubelet = hyper::upgrade::on(response).await.map_err(Status::internal)?;
        self.switch(headers, permit, |client| copy_both_ways(client, kubelet))
    }

    /// Returns the upgrade response for the client, and arranges for `serve` to run on the upgraded connection.
    pub(super) fn switch<F: Future<Output = ()> + Send>(
        self,
        headers: HeaderMap,
        permit: OwnedSemaphorePermit,
        serve: impl FnOnce(Upgraded) -> F + Send + 'static,
    ) -> Result<Response> {
        let Self { upgrade, tunnels } = self;
        let tunnel = async move {
            if let Ok(client) = upgrade.await {
                serve(client).await;
            }
            drop(permit);
        };

        tunnels.0.try_send(Box::pin(tunnel)).map_err(|_| Status::bad_request("the connection is upgraded already"))?;
        Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
    }
}

/// Returns only the headers that negotiate an upgrade. In particular, the client's credentials are left out.
pub(super) fn handshake(headers: &HeaderMap) -> HeaderMap {
    let mut passed = HeaderMap::new();
    for (name, value) in headers {
        let negotiates_upgrade = matches!(name.as_str(), "connection" | "upgrade" | "x-stream-protocol-version")
            || name.as_str().starts_with("sec-websocket-");
        if negotiates_upgrade && let Some(value) = without_token(value) {
            passed.append(name.clone(), value);
        }
    }
    passed
}

/// Removes a bearer token from a list of WebSocket subprotocols. Browsers send their token there, because they cannot
/// set other headers.
fn without_token(value: &HeaderValue) -> Option<HeaderValue> {
    let items = value.to_str().ok()?.split(',');
    let kept: Vec<&str> = items.filter(|item| !item.trim().starts_with("base64url.bearer.")).collect();
    kept.join(",").trim().parse().ok()
}

/// Copies in both directions until one direction ends. The other direction then gets `CLOSE_MAX` to finish.
async fn copy_both_ways(client: Upgraded, kubelet: Upgraded) {
    let (from_client, to_client) = tokio::io::split(TokioIo::new(client));
    let (from_kubelet, to_kubelet) = tokio::io::split(TokioIo::new(kubelet));
    let upstream = pin!(copy(from_client, to_kubelet));
    let downstream = pin!(copy(from_kubelet, to_client));

    let other_direction = match select(upstream, downstream).await {
        Either::Left(((), downstream)) => downstream,
        Either::Right(((), upstream)) => upstream,
    };
    // Both connections are dropped whether or not the other direction ends in time.
    let _ = tokio::time::timeout(CLOSE_MAX, other_direction).await;
}

async fn copy(mut from: ReadHalf<TokioIo<Upgraded>>, mut to: WriteHalf<TokioIo<Upgraded>>) {
    // Treat an error like the end of the stream. The tunnelled protocol lets the peers detect a premature end.
    let _ = tokio::io::copy(&mut from, &mut to).await;
    let _ = to.shutdown().await;
}
