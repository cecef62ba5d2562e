//! The task that maintains the stream of a client's watches, and moves it to another endpoint after a failure.
//!
//! The task owns the [`Registry`], which decides what to send and what to deliver; this module does the I/O. A stream
//! is open only while there are watches. When it fails, the task opens another one, and the registry creates its
//! watches again. The watches themselves end only if the error would recur on every new stream.
//!
//! Callers reach the task in two ways. [`Request`]s go through a bounded channel, and wait for room in it. [`Signal`]s
//! come from `drop` and `poll`, which cannot wait, so they go into a list.
//!
//! Invariant: the task never waits for a reader, so a slow reader delays no other watch.

use crate::call::Failure;
use crate::client::{Client, Inner};
use crate::connection::{Connection, Link};
use crate::error::{Code, Error};
use crate::kind::Kind;
use crate::limits::{BACKOFF_MIN, STREAM_QUEUE, TOKEN_RENEWALS_MAX, WATCH_ASKS_MAX, WATCH_OPEN_MAX};
use crate::watch::registry::{Action, NewWatch, Registry, WatchKey};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mechi_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::{Notify, mpsc};
use tonic::{Status, Streaming};

/// The handle of the task. The client's first watch starts it.
pub(crate) struct StreamHandle {
    requests: mpsc::Sender<Request>,
    next_key: AtomicU64,
    shared: Arc<Shared>,
}

/// The state that the task shares with its handle.
#[derive(Default)]
struct Shared {
    /// The signals that the task has not handled yet, at most two for each watch.
    signals: Mutex<Vec<Signal>>,
    signalled: Notify,
    /// Why the last stream failed, until a server confirms a watch again. Calls that time out report it.
    last_error: Mutex<Option<Error>>,
}

/// What a caller asks of the task.
enum Request {
    Add(WatchKey, NewWatch),
    Progress,
}

/// What the reader of a watch reports to the task.
enum Signal {
    /// The reader is gone.
    Dropped(WatchKey),
    /// The reader has emptied the queue of its paused watch.
    Drained(WatchKey),
}

impl StreamHandle {
    /// Starts the task.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub(crate) fn start(client: Weak<Inner>) -> Self {
        let (requests, incoming) = mpsc::channel(WATCH_ASKS_MAX);
        let shared = Arc::<Shared>::default();

        let registry = Registry::default();
        let task = StreamTask { client, registry, incoming, shared: shared.clone(), token_renewals: 0 };
        tokio::spawn(task.run());

        Self { requests, next_key: AtomicU64::new(0), shared }
    }

    /// Returns the key for a new watch.
    pub(crate) fn new_key(&self) -> WatchKey {
        self.next_key.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) async fn add(&self, key: WatchKey, new_watch: NewWatch) -> Result<(), Error> {
        self.requests.send(Request::Add(key, new_watch)).await.map_err(|_| Error::Closed)
    }

    pub(crate) async fn request_progress(&self) -> Result<(), Error> {
        self.requests.send(Request::Progress).await.map_err(|_| Error::Closed)
    }

    pub(crate) fn report_dropped(&self, key: WatchKey) {
        self.signal(Signal::Dropped(key));
    }

    pub(crate) fn report_drained(&self, key: WatchKey) {
        self.signal(Signal::Drained(key));
    }

    /// Why the last stream failed, unless a server has confirmed a watch since.
    pub(crate) fn last_error(&self) -> Option<Error> {
        self.shared.last_error.lock().clone()
    }

    fn signal(&self, signal: Signal) {
        self.shared.signals.lock().push(signal);
        self.shared.signalled.notify_one();
    }
}

struct StreamTask {
    /// Weak, so that dropping the client ends the task. Every watch keeps its client alive.
    client: Weak<Inner>,
    registry: Registry,
    incoming: mpsc::Receiver<Request>,
    shared: Arc<Shared>,
    /// The number of tokens that servers have refused since a watch was last confirmed.
    token_renewals: u32,
}

/// Why a stream ended.
enum StreamEnd {
    /// It failed. The watches continue on another endpoint.
    Failed,
    /// It has no watches any more.
    Idle,
    /// The client was dropped.
    Closed,
}

/// The client was dropped.
struct Closed;

impl StreamTask {
    async fn run(mut self) {
        loop {
            while self.registry.is_empty() {
                if self.handle_next_input().await.is_err() {
                    return;
                }
            }

            match self.run_stream().await {
                StreamEnd::Closed => return,
                StreamEnd::Idle => {}
                // The pool offers the next endpoint at once. Without a pause, streams that fail at once would spin.
                StreamEnd::Failed => tokio::time::sleep(BACKOFF_MIN).await,
            }
        }
    }

    /// Waits for a request or for signals, and passes them to the registry. Cancellation safe.
    async fn handle_next_input(&mut self) -> Result<(), Closed> {
        tokio::select! {
            biased;
            () = self.shared.signalled.notified() => self.handle_signals(),
            request = self.incoming.recv() => self.handle_request(request.ok_or(Closed)?),
        }
        Ok(())
    }

    fn handle_request(&mut self, request: Request) {
        match request {
            // The caller was canceled before its request arrived here.
            Request::Add(_, new_watch) if new_watch.confirm.is_closed() => {}
            Request::Add(key, new_watch) => self.registry.add(key, new_watch),
            // Without watches there is no stream.
            Request::Progress if self.registry.is_empty() => {}
            Request::Progress => self.registry.request_progress(),
        }
    }

    fn handle_signals(&mut self) {
        let signals = std::mem::take(&mut *self.shared.signals.lock());
        for signal in signals {
            match signal {
                Signal::Dropped(key) => self.registry.remove(key),
                Signal::Drained(key) => self.registry.resume(key),
            }
        }
    }

    /// Opens a stream, and serves it until it ends.
    async fn run_stream(&mut self) -> StreamEnd {
        match self.connect().await {
            Ok(link) => {
                self.registry.begin_stream();
                self.serve(Stream::open(link)).await
            }
            Err(end) => end,
        }
    }

    /// Waits for a connection. Callers may add and remove watches meanwhile.
    async fn connect(&mut self) -> Result<Link, StreamEnd> {
        let inner = self.client.upgrade().ok_or(StreamEnd::Closed)?;
        let client = Client { inner, timeout: None };
        let mut linking = Box::pin(client.link());

        loop {
            tokio::select! {
                linked = &mut linking => return linked.map_err(|error| self.end_stream(error)),
                handled = self.handle_next_input() => if handled.is_err() {
                    return Err(StreamEnd::Closed);
                },
            }

            if self.registry.is_empty() {
                return Err(StreamEnd::Idle);
            }
        }
    }

    /// Sends the registry's messages and hands it the responses, until the stream fails or has no watches.
    async fn serve(&mut self, mut stream: Stream) -> StreamEnd {
        let open_timeout = tokio::time::sleep(WATCH_OPEN_MAX);
        tokio::pin!(open_timeout);

        loop {
            let is_opening = stream.is_opening();
            let requests = stream.requests.clone();
            let result = tokio::select! {
                biased;
                handled = self.handle_next_input() => match handled {
                    Ok(()) => Ok(()),
                    Err(Closed) => return StreamEnd::Closed,
                },
                response = stream.next() => match response {
                    Ok(Some(response)) => self.handle_response(response, &stream),
                    Ok(None) => Err(self.report_unavailable("the server ended the stream", &stream)),
                    Err(status) => Err(self.report_failure(&status, &stream)),
                },
                // `reserve` fails if the connection has ended. We ignore that here, since `stream.next()` above returns
                // the reason.
                Ok(permit) = requests.reserve(), if self.registry.has_message() => {
                    permit.send(self.registry.take_message().expect("the branch's condition saw a message"));
                    Ok(())
                }
                () = &mut open_timeout, if is_opening => {
                    Err(self.report_unavailable("no response to a new watch stream", &stream))
                }
            };

            if let Err(error) = result {
                return self.end_stream(error);
            }
            // Dropping the stream cancels its watches on the server.
            if self.registry.is_empty() {
                return StreamEnd::Idle;
            }
        }
    }

    /// Hands a response to the registry, and does what the registry asks for. An error ends the stream.
    fn handle_response(&mut self, response: pb::WatchResponse, stream: &Stream) -> Result<(), Error> {
        match self.registry.handle_response(response) {
            Action::Continue => Ok(()),
            Action::Confirmed => {
                self.token_renewals = 0;
                *self.shared.last_error.lock() = None;
                if let Some(inner) = self.client.upgrade() {
                    inner.pool.report_success(&stream.connection);
                }
                Ok(())
            }
            Action::Refused(key, reason) => self.handle_refusal(key, reason, stream),
            Action::ProtocolViolation(what) => {
                tracing::warn!(what, "restarting a watch stream after a protocol violation");
                Err(self.report_unavailable(what, stream))
            }
        }
    }

    /// Ends the stream with an error if a new token may help the refused watch. Otherwise ends only that watch.
    fn handle_refusal(&mut self, key: WatchKey, reason: String, stream: &Stream) -> Result<(), Error> {
        let mut kind = Kind::of_refusal(&reason);
        // etcd 3.5.1 reports an expired token as "permission denied", so treat a watch's first denial as an invalid
        // token.
        if kind == Kind::PermissionDenied && self.registry.note_denial(key) {
            kind = Kind::InvalidAuthToken;
        }

        if self.prepare_new_token(kind, stream) {
            return Err(Error::WatchCanceled { reason });
        }
        self.registry.fail(key, reason);
        Ok(())
    }

    /// Discards the stream's token if an error of this `kind` means that the server refused the token. Returns whether
    /// to try a new stream with a new token.
    fn prepare_new_token(&mut self, kind: Kind, stream: &Stream) -> bool {
        let Some(inner) = self.client.upgrade() else { return false };
        if !inner.tokens.discard_if_refused(stream.token.as_ref(), kind) {
            return false;
        }

        self.token_renewals += 1;
        self.token_renewals <= TOKEN_RENEWALS_MAX
    }

    /// Converts a stream's failure into an error, and starts a back-off for its endpoint unless a new token may help.
    fn report_failure(&mut self, status: &Status, stream: &Stream) -> Error {
        let Some(inner) = self.client.upgrade() else { return Error::Closed };
        let failure = inner.pool.report_failure(status, &stream.connection);

        if let Failure::Server(error) = &failure {
            if self.prepare_new_token(error.kind, stream) {
                return Error::WatchCanceled { reason: error.message.clone() };
            }
            inner.pool.back_off(&stream.connection);
        }
        failure.into_error(&stream.connection)
    }

    /// Reports a failure that the task itself has found, as if the server had declared itself unavailable.
    fn report_unavailable(&mut self, message: &str, stream: &Stream) -> Error {
        self.report_failure(&Status::unavailable(message), stream)
    }

    /// Decides whether an error ends the watches, or only their stream.
    fn end_stream(&mut self, error: Error) -> StreamEnd {
        let is_final = is_final(&error);
        tracing::debug!(%error, is_final, "watch stream ended");
        *self.shared.last_error.lock() = Some(error.clone());

        if is_final {
            self.registry.fail_all(&error);
            return StreamEnd::Idle;
        }
        StreamEnd::Failed
    }
}

/// Whether another attempt to open a stream would fail in the same way.
fn is_final(error: &Error) -> bool {
    match error {
        Error::Server(error) => matches!(
            error.code,
            Code::Unimplemented
                | Code::InvalidArgument
                | Code::PermissionDenied
                | Code::Unauthenticated
                | Code::FailedPrecondition
                | Code::OutOfRange
                | Code::NotFound
        ),
        Error::Config(_) | Error::Closed => true,
        _ => false,
    }
}

/// A gRPC stream to one endpoint. Dropping it ends the stream.
struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Responses,
    connection: Connection,
    /// The token with which the stream was opened.
    token: Option<http::HeaderValue>,
}

enum Responses {
    /// etcd sends its headers only with the first response, so requests must be sent before the stream is open.
    Opening(BoxFuture<'static, Result<Streaming<pb::WatchResponse>, Status>>),
    Open(Box<Streaming<pb::WatchResponse>>),
}

impl Stream {
    fn open(link: Link) -> Self {
        let connection = link.connection.clone();
        let token = link.token.clone();

        let (requests, mut outgoing) = mpsc::channel(STREAM_QUEUE);
        let outgoing = futures_util::stream::poll_fn(move |cx| outgoing.poll_recv(cx));
        let opening = async move { Ok(link.watch().watch(outgoing).await?.into_inner()) };

        Self { requests, responses: Responses::Opening(opening.boxed()), connection, token }
    }

    fn is_opening(&self) -> bool {
        matches!(self.responses, Responses::Opening(_))
    }

    /// Waits for the next response. Cancellation safe.
    async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        loop {
            match &mut self.responses {
                Responses::Opening(opening) => self.responses = Responses::Open(Box::new(opening.await?)),
                Responses::Open(responses) => return responses.message().await,
            }
        }
    }
}
