//! One call of the gateway: a gRPC call over a connection in memory, which has the address and the certificate of the HTTP
//! client. So it passes the same checks as any other call, and the gateway has no identity of its own (CVE-2018-16886).

use super::Gateway;
use super::RawCodec;
use super::budget::{self, Charged};
use super::objects::abandoned;
use super::paths::Rpc;
use super::{json, request};
use crate::api::grpc::limits::SHARED_TASK_BYTES_MAX;
use crate::api::listen::{Http2, Remote};
use crate::config::limits::{GATEWAY_TRANSLATIONS_MAX, SEND_BUFFER_BYTES};
use crate::unfinished::{CLIENTS, Unfinished};
use crate::unsent::{Charge, Outbox};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use http::HeaderMap;
use http::uri::PathAndQuery;
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prost_reflect::MessageDescriptor;
use std::future::ready;
use std::io;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Extensions, Request, Status};
use tower::ServiceExt;

/// A call that has not begun.
pub(super) struct Call {
    pub(super) gateway: Gateway,
    pub(super) rpc: Rpc,
    pub(super) remote: Remote,
    pub(super) metadata: HeaderMap,
    /// The outbox of the HTTP client's connection.
    pub(super) outbox: Arc<Outbox>,
}

impl Call {
    /// Sends requests and returns answers, both as JSON. An error is the last answer. Dropping the answers ends the call.
    pub(super) fn run(
        self,
        texts: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<Charged, Status>> {
        let (input, output) = (self.rpc.method.input(), self.rpc.method.output());
        let texts = match self.rpc.method.is_client_streaming() {
            true => texts.boxed(),
            false => texts.chain(stream::iter([Ok(Bytes::new())])).take(1).boxed(),
        };
        let (failed, failure) = mpsc::channel(1);
        let requests = texts.and_then(move |text| translate_request(input.clone(), text));
        let requests =
            requests.scan(failed, |failed, request| ready(request.map_err(|status| failed.try_send(status)).ok()));
        let mut requests = requests.boxed().fuse();
        let answers = stream::once(async move {
            // The connection in memory takes much more than a client that has not sent a whole request yet.
            let Some(first) = requests.next().await else { return Ok(stream::empty().boxed()) };
            self.exchange(stream::iter([first]).chain(requests).boxed()).await
        });
        let answers = answers.try_flatten().boxed();
        let answers = stream::try_unfold((answers, failure, output), async |(mut answers, mut failure, output)| {
            let answer = tokio::select! {
                biased;
                Some(status) = failure.recv() => return Err(status),
                answer = answers.try_next() => answer,
            };
            // A malformed request ends the requests, and its error explains more than the server's answer to that.
            let Some((message, charge)) = failure.try_recv().map_or(answer, Err)? else { return Ok(None) };
            let text = translate(json::from_protobuf, output.clone(), message).await?;
            Ok(Some((Charged { text, charge }, (answers, failure, output))))
        });
        answers.boxed()
    }

    async fn exchange(
        self,
        requests: BoxStream<'static, Bytes>,
    ) -> Result<BoxStream<'static, Result<(Bytes, Charge), Status>>, Status> {
        let (near, far) = tokio::io::duplex(SEND_BUFFER_BYTES);
        // Dropping the set aborts the server side of the connection.
        let mut server = JoinSet::new();
        server.spawn(async move {
            let never = watch::Sender::new(false);
            self.gateway.grpc.serve(far, self.remote, self.gateway.limits, never.subscribe()).await
        });
        let (charge, bytes_max) = (Arc::<Mutex<Option<Charge>>>::default(), self.gateway.response_bytes_max);
        let (outbox, charged) = (self.outbox.clone(), charge.clone());
        let mut unary = Some(self.rpc.clone()).filter(|rpc| !rpc.method.is_server_streaming());
        let mut admit = move |frame: Frame<Bytes>| {
            outbox.note_progress();
            if let Some(data) = frame.data_ref()
                && let Some(rpc) = unary.take()
            {
                *charged.lock() = budget::admit(&rpc, data, bytes_max, &outbox)?;
            }
            Ok::<_, Status>(frame)
        };
        let admit = move |frame| ready(admit(frame));
        let channel = channel(near)
            .await?
            .map_response(move |response| response.map(|body| StreamBody::new(BodyStream::new(body).and_then(admit))));
        let mut grpc = Grpc::new(channel).max_decoding_message_size(bytes_max);
        grpc.ready().await.map_err(broken)?;
        let request = Request::from_parts(MetadataMap::from_headers(self.metadata), Extensions::new(), requests);
        let answers = grpc.streaming(request, PathAndQuery::from_static(self.rpc.path), RawCodec).await?.into_inner();
        let answers = answers.map_ok(move |message| {
            let charge = charge.lock().take().unwrap_or_else(|| self.outbox.charge_admitted(message.len(), 0));
            (message, charge)
        });
        Ok(answers.scan(server, |_, answer| ready(Some(answer))).boxed())
    }
}

/// Translates a request. While it waits for a thread, it still counts as unfinished input.
async fn translate_request(kind: MessageDescriptor, text: Bytes) -> Result<Bytes, Status> {
    let bytes = text.len();
    Unfinished::within(&CLIENTS)
        .wait_for(translate(request::to_protobuf, kind, text), bytes)
        .await
        .map_err(abandoned)?
}

/// Translates a message. A large one takes long, and many times its size in memory: it waits for a thread of its own.
async fn translate<T: Send + 'static>(
    how: fn(MessageDescriptor, Bytes) -> Result<T, Status>,
    kind: MessageDescriptor,
    message: Bytes,
) -> Result<T, Status> {
    static THREADS: Semaphore = Semaphore::const_new(GATEWAY_TRANSLATIONS_MAX);
    if message.len() <= SHARED_TASK_BYTES_MAX {
        return how(kind, message);
    }
    let permit = THREADS.acquire().await.map_err(broken)?;
    tokio::task::spawn_blocking(move || (how(kind, message), permit).0).await.map_err(broken)?
}

async fn channel(pipe: tokio::io::DuplexStream) -> Result<Channel, Status> {
    let mut pipe = Some(TokioIo::new(pipe));
    let connector = tower::service_fn(move |_| ready(pipe.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))));
    Endpoint::from_static("http://gateway").connect_with_connector(connector).await.map_err(broken)
}

fn broken(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}
