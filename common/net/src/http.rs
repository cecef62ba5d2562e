//! Sends HTTP/1.1 requests with hyper, over a stream that the caller has opened.
//!
//! A client that takes URLs cannot reach all of etcd's: those of Unix sockets with TLS, and IPv6 addresses with a zone.
//! Nothing here has a timeout, so the caller must set one.

use bytes::Bytes;
use http::header::{CONNECTION, HOST};
use http::request::Builder;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// Why a request has failed.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A connection that takes further requests.
pub type Connection<B = Full<Bytes>> = http1::SendRequest<B>;

/// A stream that can carry a connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// Begins a request.
pub fn request(host: &str, path: &str) -> Builder {
    Request::builder().uri(path).header(HOST, host)
}

/// Sends the only request of a connection, and returns the response's status and body.
///
/// # Errors
///
/// Those of [`open`] and [`read`].
pub async fn send(stream: impl Stream, head: Builder, body: String, bytes_max: usize) -> Result<(u16, Bytes), Error> {
    let request = head.header(CONNECTION, "close").body(Full::new(Bytes::from(body)))?;
    read(open(stream, request).await?.1, bytes_max).await
}

/// Sends the first request of a connection. The stream is closed when both results are dropped.
///
/// # Errors
///
/// The stream has failed before the response's head.
pub async fn open<B>(stream: impl Stream, request: Request<B>) -> Result<(Connection<B>, Response<Incoming>), Error>
where
    B: Body<Data: Send, Error: Into<Error>> + Send + 'static,
{
    let (mut connection, driver) = http1::handshake(TokioIo::new(stream)).await?;

    // The request is queued before the driver runs, so that it gets any error of the stream, such as a TLS alert.
    let response = connection.send_request(request);
    tokio::spawn(driver);
    Ok((connection, response.await?))
}

/// Returns a response's status and body.
///
/// # Errors
///
/// The stream has failed, or the body exceeds `bytes_max`.
pub async fn read(response: Response<Incoming>, bytes_max: usize) -> Result<(u16, Bytes), Error> {
    let (head, body) = response.into_parts();
    Ok((head.status.as_u16(), Limited::new(body, bytes_max).collect().await?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn a_body_beyond_the_bound_is_an_error() {
        for (bytes_max, wanted) in [(3, Some((200, Bytes::from("one")))), (2, None)] {
            let (near, mut far) = duplex(1_024);
            let server = async {
                far.read_u8().await.unwrap();
                far.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\none").await.unwrap();
            };
            let (response, ()) = tokio::join!(send(near, request("peer", "/"), String::new(), bytes_max), server);
            assert_eq!(response.ok(), wanted);
        }
    }

    #[tokio::test]
    async fn a_caller_that_gives_up_closes_the_stream() {
        let (near, mut far) = duplex(1_024);
        let mut response = send(near, request("peer", "/"), String::new(), 0).boxed();
        tokio::select! {
            _ = &mut response => panic!("nobody has responded"),
            first = far.read_u8() => assert_eq!(first.unwrap(), b'G'),
        }
        drop(response);
        far.read_to_end(&mut Vec::new()).await.unwrap();
    }
}
