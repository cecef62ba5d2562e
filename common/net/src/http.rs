//! A minimal HTTP/1.1 client that sends one request per connection.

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

/// Sends the request, and returns the response's status and body. A GET becomes a POST if there is a `body`.
///
/// It has no timeout, so the caller must set one.
///
/// # Errors
///
/// Fails on a connection error, or if the response body exceeds `bytes_max`.
pub async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut request: Builder,
    body: String,
    bytes_max: usize,
) -> Result<(u16, Bytes), Error> {
    if !body.is_empty() && request.method_ref().is_some_and(|method| method == "GET") {
        request = request.method("POST");
    }
    let request = request.body(Full::new(Bytes::from(body)))?;

    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let response = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, bytes_max).collect().await?.to_bytes();
        Ok::<_, Error>((head.status.as_u16(), body))
    };
    tokio::pin!(response);

    // The connection makes progress only while it is polled. We return as soon as the response is complete, since etcd
    // may keep the connection open.
    tokio::select! {
        biased;
        connection_result = connection => match (response.await, connection_result) {
            // If both failed, prefer the connection's error, which names the cause, such as a TLS alert.
            (Err(_), Err(cause)) => Err(cause.into()),
            (result, _) => result,
        },
        result = &mut response => result,
    }
}
