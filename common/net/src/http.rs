//! One HTTP/1.1 request on a connection of its own.

use bytes::Bytes;
use http::Request;
use http::header::{CONNECTION, HOST};
use http::request::Builder;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// Why a request has failed.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Begins a request for [`send`].
pub fn request(host: &str, path: &str) -> Builder {
    Request::builder().uri(path).header(HOST, host).header(CONNECTION, "close")
}

/// Sends the request; a GET becomes a POST if there is a `body`. Returns the response's status and body.
/// The caller sets the timeout.
///
/// - Errors: the connection fails, or the response's body has more than `bytes_max`.
pub async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Builder,
    body: String,
    bytes_max: usize,
) -> Result<(u16, Bytes), Error> {
    let posts = !body.is_empty() && request.method_ref().is_some_and(|method| method == "GET");
    let request = if posts { request.method("POST") } else { request }.body(Full::new(Bytes::from(body)))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let response = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok::<_, Error>((head.status.as_u16(), Limited::new(body, bytes_max).collect().await?.to_bytes()))
    };
    tokio::pin!(response);
    // etcd may keep the connection open after its response.
    tokio::select! {
        biased;
        // The connection's error has the cause, such as a TLS alert.
        ended = connection => response.await.map_err(|error| ended.err().map_or(error, Error::from)),
        response = &mut response => response,
    }
}
