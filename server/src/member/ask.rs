//! Asks other members over HTTP on their peer URLs: this member may not have an identity yet, which their other
//! connections need.

use crate::config::urls::Url;
use crate::limits::KNOWN_ANSWER_BYTES_MAX;
use crate::peer::Transport;
use anyhow::{Error, Result};
use bytes::Bytes;
use http::header::{CONNECTION, HOST};
use http::{Method, Request};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use std::io::ErrorKind;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

/// Why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The machine refused the connection. Only this proves that no member listens there.
    #[error("connection refused")]
    Refused,
    /// The name lookup, the connection or the TLS handshake failed.
    #[error("{0}")]
    Unreachable(String),
    /// The connection was accepted, and the response is late, broken or unexpected.
    #[error("{0}")]
    Silent(String),
}

/// Gets `path` from one peer URL; returns the response's code and body.
pub(super) async fn get(url: &Url, transport: Transport<'_>, path: &str) -> Result<(u16, Vec<u8>), Failure> {
    let stream = transport.dial(url, b"http/1.1").await.map_err(|error| match error.kind() {
        ErrorKind::ConnectionRefused => Failure::Refused,
        _ => Failure::Unreachable(error.to_string()),
    })?;
    let patience = transport.timeouts.first_response(url);
    match timeout(patience, exchange(stream, path, "")).await {
        Ok(response) => response.map_err(|error| Failure::Silent(format!("{error:#}"))),
        Err(_) => Err(Failure::Silent(format!("no response within {patience:?}"))),
    }
}

/// Gets `path` and decodes its JSON; `None` after any failure.
pub(super) async fn json<T: DeserializeOwned>(url: &Url, transport: Transport<'_>, path: &str) -> Option<T> {
    let (_, body) = get(url, transport, path).await.ok().filter(|(code, _)| *code == 200)?;
    serde_json::from_slice(&body).ok()
}

/// One HTTP exchange on its own connection, a POST if there is a `body`. Returns the answer's code and body.
pub(crate) async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    path: &str,
    body: &str,
) -> Result<(u16, Vec<u8>)> {
    let method = if body.is_empty() { Method::GET } else { Method::POST };
    let request = Request::builder().method(method).uri(path).header(HOST, "peer").header(CONNECTION, "close");
    let request = request.body(Full::new(Bytes::copy_from_slice(body.as_bytes())))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let exchanged = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, KNOWN_ANSWER_BYTES_MAX).collect().await.map_err(Error::from_boxed)?;
        Ok((head.status.as_u16(), body.to_bytes().to_vec()))
    };
    tokio::pin!(exchanged);
    // etcd may keep the connection open after its response.
    tokio::select! {
        biased;
        // The connection's error has the cause, such as a TLS alert.
        ended = connection => exchanged.await.map_err(|error| ended.err().map_or(error, Error::from)),
        exchanged = &mut exchanged => exchanged,
    }
}
