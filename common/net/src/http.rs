//! A minimal HTTP/1.1 client.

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

/// Begins a request for [`send`] or [`Connection::send`].
pub fn request(host: &str, path: &str) -> Builder {
    Request::builder().uri(path).header(HOST, host)
}

/// Sends the only request of a connection.
///
/// # Errors
///
/// Those of [`Connection::send`].
pub async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Builder,
    body: String,
    bytes_max: usize,
) -> Result<(u16, Bytes), Error> {
    let mut connection = Connection::new(stream).await?;
    connection.send(request.header(CONNECTION, "close"), body, bytes_max).await
}

/// A connection for one request after another. It has no task, so it notices only at the next request that the server
/// has closed it.
pub struct Connection<S: AsyncRead + AsyncWrite> {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Reads and writes the stream while it is polled. `None` once the connection has ended.
    driver: Option<http1::Connection<TokioIo<S>, Full<Bytes>>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Speaks HTTP on `stream`.
    ///
    /// # Errors
    ///
    /// The stream has failed.
    pub async fn new(stream: S) -> Result<Self, Error> {
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        Ok(Self { sender, driver: Some(driver) })
    }

    /// Sends the request, and returns the response's status and body. A GET becomes a POST if there is a `body`.
    ///
    /// It has no timeout, so the caller must set one. Drop the connection after a timeout or an error.
    ///
    /// # Errors
    ///
    /// Fails on a connection error, or if the response body exceeds `bytes_max`.
    pub async fn send(&mut self, mut request: Builder, body: String, bytes_max: usize) -> Result<(u16, Bytes), Error> {
        if !body.is_empty() && request.method_ref().is_some_and(|method| method == "GET") {
            request = request.method("POST");
        }
        let request = request.body(Full::new(Bytes::from(body)))?;
        let driver = self.driver.as_mut().ok_or("the connection is closed")?;

        let sender = &mut self.sender;
        let response = async move {
            sender.ready().await?;
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, bytes_max).collect().await?.to_bytes();
            Ok::<_, Error>((head.status.as_u16(), body))
        };
        tokio::pin!(response);

        let ending = tokio::select! {
            biased;
            ending = driver => ending,
            result = &mut response => return result,
        };

        // The response may have arrived before the end. Otherwise it fails once the driver is gone.
        self.driver = None;
        match (response.await, ending) {
            // If both failed, prefer the connection's error, which names the cause, such as a TLS alert.
            (Err(_), Err(cause)) => Err(cause.into()),
            (result, _) => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, duplex};

    #[tokio::test]
    async fn a_connection_serves_requests_until_the_server_closes_it() {
        let (near, far) = duplex(1_024);
        tokio::spawn(async move {
            let mut lines = BufReader::new(far).lines();
            for body in ["one", "two"] {
                while !lines.next_line().await.unwrap().unwrap().is_empty() {}
                let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\n{body}");
                lines.get_mut().write_all(response.as_bytes()).await.unwrap();
            }
        });

        let mut connection = Connection::new(near).await.unwrap();
        let mut get = async || connection.send(request("peer", "/"), String::new(), 3).await.ok();
        assert_eq!(get().await, Some((200, Bytes::from("one"))));
        assert_eq!(get().await, Some((200, Bytes::from("two"))));
        assert_eq!([get().await, get().await], [None, None]);
    }
}
