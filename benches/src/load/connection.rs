//! A connection of the `h2` crate for single calls and lists, which decodes only the fields that are needed.

use super::limits::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use anyhow::{Context, Result, bail, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use h2::RecvStream;
use h2::client::SendRequest;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use tokio::net::TcpStream;

/// The gRPC methods that the load uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Method {
    Put,
    Range,
    Txn,
    Watch,
    LeaseGrant,
    LeaseKeepAlive,
}

impl Method {
    pub(super) fn path(self) -> &'static str {
        match self {
            Method::Put => "/etcdserverpb.KV/Put",
            Method::Range => "/etcdserverpb.KV/Range",
            Method::Txn => "/etcdserverpb.KV/Txn",
            Method::Watch => "/etcdserverpb.Watch/Watch",
            Method::LeaseGrant => "/etcdserverpb.Lease/LeaseGrant",
            Method::LeaseKeepAlive => "/etcdserverpb.Lease/LeaseKeepAlive",
        }
    }
}

/// An HTTP/2 connection. Clones share it.
#[derive(Clone)]
pub struct Connection {
    send: SendRequest<Bytes>,
    authority: Authority,
    headers: HeaderMap,
}

impl Connection {
    /// Connects to `host:port`.
    ///
    /// - Panics: outside a `LocalSet`, whose local task drives the connection.
    pub async fn open(endpoint: &str) -> Result<Self> {
        let tcp = TcpStream::connect(endpoint).await.with_context(|| format!("connect to {endpoint}"))?;
        tcp.set_nodelay(true)?;
        let (send, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .enable_push(false)
            .handshake(tcp)
            .await?;
        // Each stream returns the error of a broken connection.
        tokio::task::spawn_local(async move { drop(connection.await) });
        let mut headers = HeaderMap::with_capacity(2);
        headers.insert(HeaderName::from_static("content-type"), HeaderValue::from_static("application/grpc"));
        headers.insert(HeaderName::from_static("te"), HeaderValue::from_static("trailers"));
        Ok(Self { send: send.ready().await?, authority: endpoint.parse()?, headers })
    }

    fn request(&self, method: Method) -> Result<Request<()>> {
        let mut parts = http::uri::Parts::default();
        parts.scheme = Some(Scheme::HTTP);
        parts.authority = Some(self.authority.clone());
        parts.path_and_query = Some(PathAndQuery::from_static(method.path()));
        let mut request = Request::new(());
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = Uri::from_parts(parts)?;
        *request.headers_mut() = self.headers.clone();
        Ok(request)
    }

    /// Sends a unary call and passes the response's message, without its prefix, to `take`. For single calls;
    /// [`super::calls`] needs less CPU time under load.
    ///
    /// - Errors: a gRPC status other than OK, and a broken connection.
    pub async fn unary<T>(&mut self, method: Method, frame: Bytes, take: impl FnOnce(&[u8]) -> Result<T>) -> Result<T> {
        let mut body = self.begin(method, frame).await?;
        let first = match body.data().await {
            Some(data) => data?,
            None => {
                status(body.trailers().await?.as_ref())?;
                bail!("the response to {method:?} has no message");
            }
        };
        body.flow_control().release_capacity(first.len())?;
        let taken = match message(&first)? {
            Some(whole) => take(whole)?,
            None => {
                let mut all = BytesMut::from(&first[..]);
                while let Some(data) = body.data().await {
                    let data = data?;
                    body.flow_control().release_capacity(data.len())?;
                    all.extend_from_slice(&data);
                }
                take(message(&all)?.context("an incomplete response")?)?
            }
        };
        status(body.trailers().await?.as_ref())?;
        Ok(taken)
    }

    /// Sends a unary call and passes its response piece by piece, for lists. The first piece begins with the five bytes
    /// of the gRPC prefix.
    pub async fn pieces(
        &mut self,
        method: Method,
        frame: Bytes,
        mut see: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let mut body = self.begin(method, frame).await?;
        while let Some(data) = body.data().await {
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            see(&data)?;
        }
        status(body.trailers().await?.as_ref())
    }

    async fn begin(&mut self, method: Method, frame: Bytes) -> Result<RecvStream> {
        std::future::poll_fn(|cx| self.send.poll_ready(cx)).await?;
        let (response, mut body) = self.send.send_request(self.request(method)?, false)?;
        body.send_data(frame, true)?;
        let response = response.await?;
        ensure!(response.status() == 200, "HTTP status {}", response.status());
        if response.headers().contains_key("grpc-status") {
            status(Some(response.headers()))?;
        }
        Ok(response.into_body())
    }
}

/// The message after its prefix; `None` if it is incomplete.
fn message(frame: &[u8]) -> Result<Option<&[u8]>> {
    let mut found = None;
    let Some(header) = frame.get(..5) else { return Ok(None) };
    let len = u32::from_be_bytes(header[1..5].try_into().expect("four bytes")) as usize;
    ensure!(header[0] == 0, "a compressed message");
    ensure!(frame.len() <= len + 5, "{} bytes after the message", frame.len() - len - 5);
    if frame.len() == len + 5 {
        found = Some(&frame[5..]);
    }
    Ok(found)
}

fn status(trailers: Option<&HeaderMap>) -> Result<()> {
    let trailers = trailers.context("no trailers")?;
    let code = trailers.get("grpc-status").context("no grpc-status")?;
    if code.as_bytes() == b"0" {
        return Ok(());
    }
    let text = trailers.get("grpc-message").map(|text| String::from_utf8_lossy(text.as_bytes()).into_owned());
    bail!("grpc-status {}: {}", String::from_utf8_lossy(code.as_bytes()), text.unwrap_or_default())
}

/// Encodes a message with its gRPC prefix.
pub fn frame(message: &impl prost::Message) -> Bytes {
    let len = message.encoded_len();
    let mut frame = BytesMut::with_capacity(len + 5);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(len).expect("requests are small"));
    message.encode(&mut frame).expect("the room was counted");
    frame.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_message_is_none_and_a_longer_one_fails() {
        assert_eq!(message(&[0, 0, 0, 0, 1, 9]).expect("well-formed"), Some(&[9][..]));
        assert_eq!(message(&[0, 0, 0, 0, 2, 9]).expect("well-formed"), None);
        assert_eq!(message(&[0, 0]).expect("well-formed"), None);
        message(&[0, 0, 0, 0, 0, 9]).expect_err("a byte too many");
        message(&[1, 0, 0, 0, 1, 9]).expect_err("compressed");
    }
}
