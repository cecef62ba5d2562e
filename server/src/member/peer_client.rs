//! Asks other members over HTTP on their peer URLs.
//!
//! Unlike the connections that carry raft, these requests work before this member has an identity.

use crate::config::urls::Url;
use crate::limits::{PEER_HTTP_BODY_BYTES_MAX, QUOTED_BODY_BYTES_MAX};
use crate::peer::Transport;
use anyhow::{Error, Result};
use mechi_net::http;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

/// Why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The name lookup, the connection or the TLS handshake failed.
    #[error("{0}")]
    Unreachable(String),
    /// The connection was accepted, and the response is late, broken or unexpected.
    #[error("{0}")]
    Silent(String),
}

/// Gets `path` from one peer URL; returns the response's code and body.
pub(super) async fn get(url: &Url, transport: Transport<'_>, path: &str) -> Result<(u16, Vec<u8>), Failure> {
    let stream = transport.dial(url, b"http/1.1").await.map_err(|error| Failure::Unreachable(error.to_string()))?;

    let patience = transport.timeouts.first_response(url);
    let no_body = "";
    match timeout(patience, exchange(stream, path, no_body)).await {
        Ok(response) => response.map_err(|error| Failure::Silent(format!("{error:#}"))),
        Err(_) => Err(Failure::Silent(format!("no response within {patience:?}"))),
    }
}

/// Describes an unexpected response. The body may say why the other member refuses this one.
pub(crate) fn unexpected(status: u16, body: &[u8]) -> String {
    let quoted = &body[..body.len().min(QUOTED_BODY_BYTES_MAX)];
    match String::from_utf8_lossy(quoted).trim() {
        "" => format!("it responds with status {status}"),
        body => format!("it responds with status {status}: {body:?}"),
    }
}

/// Gets `path` and decodes its JSON; `None` after any failure.
pub(super) async fn json<T: DeserializeOwned>(url: &Url, transport: Transport<'_>, path: &str) -> Option<T> {
    match get(url, transport, path).await {
        Ok((200, body)) => serde_json::from_slice(&body).ok(),
        _ => None,
    }
}

/// Sends one HTTP request over `stream`: a GET if `body` is empty, and otherwise a POST. Returns the response's status
/// and body.
pub(crate) async fn exchange(stream: impl http::Stream, path: &str, body: &str) -> Result<(u16, Vec<u8>)> {
    let request = http::request("peer", path).method(if body.is_empty() { "GET" } else { "POST" });
    let response = http::send(stream, request, body.to_owned(), PEER_HTTP_BODY_BYTES_MAX).await;
    response.map(|(status, body)| (status, body.into())).map_err(Error::from_boxed)
}
