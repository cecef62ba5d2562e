//! Watch streams, plain HTTP/2 calls, and metrics.

use crate::client::Client;
use crate::wait::{SOON, until};
use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes, BytesMut};
use h2::RecvStream;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

/// A watch stream: requests in, responses out.
pub struct Watching {
    /// The sender of requests. Dropping it half-closes the stream.
    pub requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watching {
    /// Opens a stream with its first watch, and reads no response yet.
    pub async fn open(client: &mut Client, first: pb::WatchCreateRequest) -> Result<Self, Status> {
        let (requests, stream) = mpsc::channel(2_000);
        requests.try_send(create(first)).expect("the channel has room");
        let responses = client.watch.watch(tokio_stream::wrappers::ReceiverStream::new(stream)).await?.into_inner();
        Ok(Self { requests, responses })
    }

    /// Opens a stream with its first watch, and waits until the watch is created.
    pub async fn on(client: &mut Client, first: pb::WatchCreateRequest) -> Self {
        let mut watching = Self::open(client, first).await.expect("the stream opens");
        let created = watching.next().await;
        assert!(created.created && !created.canceled, "{created:?}");
        watching
    }

    /// Sends a request.
    pub async fn ask(&self, request: RequestUnion) {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).await.expect("the stream is open");
    }

    /// Requests a progress notification.
    pub async fn ask_progress(&self) {
        self.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    }

    /// The next response, or how the stream ended.
    pub async fn message(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        tokio::time::timeout(SOON, self.responses.message()).await.expect("a response or an end comes soon")
    }

    /// The next response.
    pub async fn next(&mut self) -> pb::WatchResponse {
        self.message().await.expect("the stream is well").expect("the stream goes on")
    }

    /// The next `count` events.
    ///
    /// # Panics
    ///
    /// Panics if a response creates or cancels a watch, or if more than `count` events arrive.
    pub async fn events(&mut self, count: usize) -> Vec<mechi_proto::mvccpb::Event> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await;
            assert!(!response.canceled && !response.created, "{response:?}");
            events.extend(response.events);
        }
        assert_eq!(events.len(), count, "no more events than that");
        events
    }

    /// The next response with only the revision in its header, since ids and terms differ between clusters.
    pub async fn next_without_ids(&mut self) -> pb::WatchResponse {
        let mut response = self.next().await;
        if let Some(header) = &mut response.header {
            *header = pb::ResponseHeader { revision: header.revision, ..Default::default() };
        }
        response
    }

    /// All events of the stream's only watch up to the one at `revision`.
    ///
    /// # Panics
    ///
    /// Panics if the watch is canceled, or a revision comes in the wrong order, twice, or in two responses.
    pub async fn until(&mut self, revision: i64) -> Vec<mechi_proto::mvccpb::Event> {
        let mut events = Vec::new();
        let mut seen = 0;
        while seen < revision {
            let response = self.next().await;
            assert!(!response.canceled, "canceled after revision {seen}: {response:?}");

            let seen_in_earlier_responses = seen;
            for event in response.events {
                let changed_at = event.kv.as_ref().map(|kv| kv.mod_revision).unwrap_or_default();
                let is_in_order = changed_at > seen_in_earlier_responses && changed_at >= seen;
                assert!(is_in_order, "revision {changed_at} after {seen}");
                seen = changed_at;
                events.push(event);
            }
        }
        events
    }
}

/// A create request.
pub fn create(request: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

/// A watch on the keys from `key` to `range_end`, as etcd interprets them.
pub fn range(key: &[u8], range_end: &[u8]) -> pb::WatchCreateRequest {
    let key = Bytes::copy_from_slice(key);
    let range_end = Bytes::copy_from_slice(range_end);
    pb::WatchCreateRequest { key, range_end, ..Default::default() }
}

/// A watch on every key that begins with `prefix`.
pub fn prefix(prefix: &str) -> pb::WatchCreateRequest {
    let (key, range_end) = span(prefix);
    pb::WatchCreateRequest { key, range_end, ..Default::default() }
}

/// Every key that begins with `prefix`, as key and range end.
pub fn span(prefix: &str) -> (Bytes, Bytes) {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("a prefix is not empty") += 1;
    (Bytes::copy_from_slice(prefix.as_bytes()), end.into())
}

/// A put in a transaction.
pub fn put_op(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

/// Puts all pairs, 100 in each transaction; returns the last revision.
pub async fn put_all(client: &mut Client, pairs: impl Iterator<Item = (String, Bytes)>) -> Result<i64, Status> {
    let mut revision = 0;
    let mut pairs = pairs.peekable();
    while pairs.peek().is_some() {
        let success = pairs.by_ref().take(100).map(|(key, value)| put_op(key, value)).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        revision = crate::client::revision(client.kv.txn(txn).await?.into_inner().header);
    }
    Ok(revision)
}

/// A gRPC frame around `message`; `is_compressed` marks it as compressed.
pub fn frame(message: &[u8], is_compressed: bool) -> Bytes {
    let mut frame = BytesMut::from(&[u8::from(is_compressed)][..]);
    frame.extend_from_slice(&(message.len() as u32).to_be_bytes());
    frame.extend_from_slice(message);
    frame.freeze()
}

/// Sends a gRPC call over a plain HTTP/2 connection, and returns the unread response body, so that the caller controls
/// when it is read. `body` must already be a gRPC frame.
pub async fn call(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    path: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> Result<RecvStream> {
    let (send, connection) = h2::client::handshake(io).await?;
    tokio::spawn(connection);
    let mut send = send.ready().await?;

    let mut request = http::Request::post(format!("http://localhost{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let (response, mut stream) = send.send_request(request.body(())?, false)?;

    // A refusal may end the stream and make the send fail. Check the response first, so that we report the refusal.
    let sent = stream.send_data(body, true);
    let response = response.await?;
    if let Some(status) = response.headers().get("grpc-status") {
        ensure!(status == "0", "refused: {:?}", response.headers());
    }
    sent?;

    // The connection ends when its last handle is dropped, so a task keeps one while the caller reads the response.
    let body = response.into_body();
    tokio::spawn(async move {
        let _send = send;
        tokio::time::sleep(SOON * 2).await;
    });
    Ok(body)
}

/// Reads a response's single message.
///
/// # Errors
///
/// Fails if the response has no message, or its status is not 0.
pub async fn finish(mut body: RecvStream) -> Result<Bytes> {
    let mut bytes = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        bytes.extend_from_slice(&data);
    }

    let trailers = body.trailers().await?.context("no trailers")?;
    ensure!(trailers.get("grpc-status").is_some_and(|status| status == "0"), "trailers {trailers:?}");

    ensure!(bytes.len() >= mechi_proto::PREFIX_BYTES, "no message");
    bytes.advance(mechi_proto::PREFIX_BYTES);
    Ok(bytes.freeze())
}

/// Waits until a metric has the `wanted` value. Waiting is necessary, since the server may update a metric after it
/// responds.
///
/// # Panics
///
/// Panics if the metric still has another value after [`SOON`].
pub async fn counts(endpoint: &str, series: &str, wanted: f64) {
    let poll = async || match metric(endpoint, series) {
        Some(found) if found == wanted => Ok(()),
        other => Err(other),
    };
    until(&format!("{series} is {wanted}"), poll).await;
}

/// The value of a metric; `None` if there is no such series.
pub fn metric(endpoint: &str, series: &str) -> Option<f64> {
    let (_, text) = crate::process::http_get(endpoint, "/metrics").ok()?;
    text.lines().find_map(|found| found.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}
