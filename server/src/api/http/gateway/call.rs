//! Runs one call of the JSON gateway. The gateway acts as a gRPC client of its own member, over an in-memory
//! connection.
//!
//! That connection carries the address and the certificate of the HTTP client. So the call passes the same checks as
//! any other gRPC call, and the gateway has no identity of its own that a client could borrow (CVE-2018-16886).
//!
//! A call is a stream of responses that owns both ends of the connection. Nothing happens until the stream is polled,
//! and dropping it ends the call.

use super::budget::{self, Charged};
use super::codec::RawCodec;
use super::json_objects::abandoned_status;
use super::paths::Rpc;
use super::state::Gateway;
use super::{json, request};
use crate::admission::pool::{Charge, Outbox};
use crate::admission::request_budget::{CLIENTS, Unfinished};
use crate::api::connection::{self, Http2, Remote};
use crate::api::grpc::limits::SHARED_TASK_BYTES_MAX;
use crate::config::limits::{GATEWAY_TRANSLATIONS_MAX, SEND_BUFFER_BYTES};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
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
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::io::DuplexStream;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Extensions, Request, Status};
use tower::ServiceExt;

/// The requests of a call, each as the text of one JSON object.
pub(super) type JsonRequests = BoxStream<'static, Result<Bytes, Status>>;

/// What the gRPC service sends back. An error is the last item.
type Responses = BoxStream<'static, Result<Received, Status>>;

/// A response message or a part of one, with its *charge*: the memory that is reserved for it in the pool.
struct Received {
    bytes: Bytes,
    charge: Charge,
}

/// The form in which a call returns its responses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// Whole messages.
    Messages,
    /// The bytes of the response with gRPC's prefixes, as they arrive.
    Parts,
}

/// A call that has not begun.
pub(super) struct Call {
    pub(super) gateway: Gateway,
    pub(super) rpc: Rpc,
    pub(super) remote: Remote,
    pub(super) metadata: HeaderMap,
    /// The account of the HTTP client's connection in the pool.
    pub(super) outbox: Arc<Outbox>,
}

impl Call {
    /// Runs the call, and returns each response as JSON. An error is the last item.
    pub(super) fn run(self, requests: JsonRequests) -> BoxStream<'static, Result<Charged, Status>> {
        let response_type = self.rpc.method.output();
        let responses = self.responses(requests, Delivery::Messages);

        let texts = stream::try_unfold((responses, response_type), async |(mut responses, response_type)| {
            let Some(Received { bytes, charge }) = responses.try_next().await? else { return Ok(None) };
            let text = translate(json::from_protobuf, response_type.clone(), bytes).await?;
            Ok(Some((Charged { text, charge }, (responses, response_type))))
        });
        texts.boxed()
    }

    /// Like [`Call::run`], but returns the response in wire form, including gRPC's prefix, in parts that may be split
    /// at any byte.
    pub(super) fn run_in_parts(self, requests: JsonRequests) -> BoxStream<'static, Result<Bytes, Status>> {
        self.responses(requests, Delivery::Parts).map_ok(|part| part.bytes).boxed()
    }

    fn responses(self, requests: JsonRequests, delivery: Delivery) -> Responses {
        // The gRPC client's stream of requests cannot carry an error, so a bad request is reported through a separate
        // channel.
        let (request_error_tx, request_error_rx) = mpsc::channel(1);
        let mut requests = translate_requests(&self.rpc, requests, request_error_tx).fuse();

        let responses = stream::once(async move {
            // Open the in-memory connection only once a complete request has arrived. It takes much more memory than an
            // HTTP client that is still sending.
            let Some(first) = requests.next().await else { return Ok(stream::empty().boxed()) };
            self.exchange(stream::iter([first]).chain(requests).boxed(), delivery).await
        });
        end_at_request_error(responses.try_flatten().boxed(), request_error_rx)
    }

    /// Connects to the gRPC service, and starts the call with `requests` in protobuf.
    async fn exchange(self, requests: BoxStream<'static, Bytes>, delivery: Delivery) -> Result<Responses, Status> {
        let Self { gateway, rpc, remote, metadata, outbox } = self;
        let path = PathAndQuery::from_static(rpc.path);
        let bytes_max = gateway.response_bytes_max;

        let (client_end, server_end) = tokio::io::duplex(SEND_BUFFER_BYTES);
        let server = spawn_server(gateway, remote, server_end);

        // Each frame of the response passes the gate before the gRPC client gathers it into a message.
        let gate = Arc::new(Gate::new(rpc, delivery, bytes_max, outbox));
        let pass_gate = {
            let gate = gate.clone();
            move |frame: Frame<Bytes>| gate.clone().pass(frame)
        };
        let channel = connect(client_end).await?.map_response(move |response| {
            response.map(|body| StreamBody::new(BodyStream::new(body).and_then(pass_gate).boxed()))
        });

        let mut client = Grpc::new(channel).max_decoding_message_size(bytes_max);
        client.ready().await.map_err(unavailable)?;
        let request = Request::from_parts(MetadataMap::from_headers(metadata), Extensions::new(), requests);
        let messages = client.streaming(request, path, RawCodec).await?.into_inner();

        let responses = messages.map_ok(move |message| gate.attach_charge(message));
        // The stream owns `server`, so that dropping it also ends the server's side.
        Ok(responses.scan(server, |_server, response| ready(Some(response))).boxed())
    }
}

/// Translates requests to protobuf. The stream ends at the first error, which goes to `errors`.
fn translate_requests(rpc: &Rpc, texts: JsonRequests, errors: mpsc::Sender<Status>) -> BoxStream<'static, Bytes> {
    let texts = if rpc.method.is_client_streaming() {
        texts
    } else {
        // The method takes exactly one request. If the client sends none, an empty request is used.
        texts.chain(stream::iter([Ok(Bytes::new())])).take(1).boxed()
    };

    let request_type = rpc.method.input();
    let translated = texts.and_then(move |text| translate_request(request_type.clone(), text));
    let until_error = translated.scan(errors, |errors, request| match request {
        Ok(request) => ready(Some(request)),
        Err(status) => {
            // The send fails only if the call has ended.
            let _ = errors.try_send(status);
            ready(None)
        }
    });
    until_error.boxed()
}

/// Forwards `responses`, but ends with an error as soon as `errors` reports a bad request.
fn end_at_request_error(responses: Responses, errors: mpsc::Receiver<Status>) -> Responses {
    let responses = stream::try_unfold((responses, errors), async |(mut responses, mut errors)| {
        let response = tokio::select! {
            biased;
            Some(status) = errors.recv() => return Err(status),
            response = responses.try_next() => response,
        };

        // A bad request cuts the stream of requests short, and the server may respond to that with an error of its own.
        // Prefer the request's error, which names the actual cause.
        if let Ok(status) = errors.try_recv() {
            return Err(status);
        }
        let response = response?;
        Ok(response.map(|response| (response, (responses, errors))))
    });
    responses.boxed()
}

/// Spawns a task that serves the server's end of the in-memory connection. Dropping the result aborts the task.
fn spawn_server(gateway: Gateway, mut remote: Remote, pipe: DuplexStream) -> JoinSet<Result<(), connection::Error>> {
    remote.uses_gateway = true;
    let mut server = JoinSet::new();
    server.spawn(async move {
        let no_shutdown = watch::Sender::new(false);
        gateway.grpc.serve(pipe, remote, gateway.limits, no_shutdown.subscribe()).await
    });
    server
}

/// Opens a gRPC channel on the client's end of the in-memory connection.
async fn connect(pipe: DuplexStream) -> Result<Channel, Status> {
    // There is only one pipe, so an attempt to reconnect fails.
    let mut pipe = Some(TokioIo::new(pipe));
    let connector = tower::service_fn(move |_| ready(pipe.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))));

    // With the default flow-control window, megabytes would be buffered outside the pool if the HTTP client
    // does not read.
    let endpoint = Endpoint::from_static("http://gateway").initial_stream_window_size(SEND_BUFFER_BYTES as u32);
    endpoint.connect_with_connector(connector).await.map_err(unavailable)
}

/// Intercepts the frames of a response on their way to the gRPC client, because that client only ever returns whole
/// messages.
///
/// For [`Delivery::Parts`], it makes each frame look like a whole message. For [`Delivery::Messages`], it holds a unary
/// response back until the budget has room for it.
struct Gate {
    rpc: Rpc,
    delivery: Delivery,
    bytes_max: usize,
    outbox: Arc<Outbox>,
    /// Whether the next data frame is the start of a unary response.
    expects_unary_start: AtomicBool,
    /// The charge of a unary response, from its first frame until it is complete.
    unary_charge: Mutex<Option<Charge>>,
}

impl Gate {
    fn new(rpc: Rpc, delivery: Delivery, bytes_max: usize, outbox: Arc<Outbox>) -> Self {
        let expects_unary_start = AtomicBool::new(!rpc.method.is_server_streaming());
        Self { rpc, delivery, bytes_max, outbox, expects_unary_start, unary_charge: Mutex::new(None) }
    }

    async fn pass(self: Arc<Self>, frame: Frame<Bytes>) -> Result<Frame<Bytes>, Status> {
        if self.delivery == Delivery::Parts {
            return Ok(frame.map_data(with_grpc_prefix));
        }

        self.outbox.note_progress();
        if let Some(data) = frame.data_ref()
            && self.expects_unary_start.swap(false, Relaxed)
        {
            let charge = budget::admit(&self.rpc, data, self.bytes_max, &self.outbox).await?;
            *self.unary_charge.lock() = charge;
        }
        Ok(frame)
    }

    /// Pairs a complete message with the charge that was reserved at its first frame. If none was, charges the message
    /// now.
    fn attach_charge(&self, message: Bytes) -> Received {
        let obtained = self.unary_charge.lock().take();
        let charge = obtained.unwrap_or_else(|| self.outbox.charge_admitted(message.len(), 0));
        Received { bytes: message, charge }
    }
}

/// Puts the prefix of an uncompressed gRPC message before `part`.
fn with_grpc_prefix(part: Bytes) -> Bytes {
    let flag = [0_u8];
    let length = (part.len() as u32).to_be_bytes();
    [&flag[..], &length[..], &part[..]].concat().into()
}

/// Translates a request. While it waits for a thread, it still counts against the budget for incomplete input.
async fn translate_request(request_type: MessageDescriptor, text: Bytes) -> Result<Bytes, Status> {
    let text_bytes = text.len();
    let translation = translate(request::to_protobuf, request_type, text);

    let mut unfinished = Unfinished::within(&CLIENTS);
    match unfinished.wait_for(translation, text_bytes).await {
        Ok(translated) => translated,
        Err(why) => Err(abandoned_status(why)),
    }
}

/// Translates a message with `convert`.
///
/// Translating a large message is slow, and needs many times the message's size in memory. So that work runs on a
/// blocking thread, and only [`GATEWAY_TRANSLATIONS_MAX`] of those run at once.
async fn translate<T: Send + 'static>(
    convert: fn(MessageDescriptor, Bytes) -> Result<T, Status>,
    message_type: MessageDescriptor,
    message: Bytes,
) -> Result<T, Status> {
    static THREADS: Semaphore = Semaphore::const_new(GATEWAY_TRANSLATIONS_MAX);

    if message.len() <= SHARED_TASK_BYTES_MAX {
        return convert(message_type, message);
    }

    let permit = THREADS.acquire().await.map_err(unavailable)?;
    let translating = tokio::task::spawn_blocking(move || {
        // The thread holds the permit, because it runs on even if this future is dropped.
        let _permit = permit;
        convert(message_type, message)
    });
    translating.await.map_err(unavailable)?
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}
