//! The task that maintains the stream of a client's watches, and moves it to another endpoint after a failure.

use crate::call::Failure;
use crate::client::{Client, Inner};
use crate::connection::{Connection, Link};
use crate::error::{Code, Error, ServerError};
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
    shared: Arc<Shared>,
}

/// State that the task shares with readers.
#[derive(Default)]
pub(crate) struct Shared {
    next_key: AtomicU64,
    /// Signals of readers, at most two for each watch.
    signals: Mutex<Vec<Signal>>,
    signalled: Notify,
    /// The error of the last attempt to open a stream, for calls that time out.
    last: Mutex<Option<Error>>,
}

enum Signal {
    Dropped(WatchKey),
    Drained(WatchKey),
}

enum Request {
    Add(WatchKey, NewWatch),
    Progress,
}

/// Why a stream ended.
enum StreamEnd {
    /// It failed. The watches continue on another endpoint.
    Lost,
    /// It has no watches any more.
    Idle,
    /// The client was dropped.
    Closed,
}

impl StreamHandle {
    /// Starts the task. Must be called in a runtime.
    pub(crate) fn start(client: Weak<Inner>) -> Self {
        let (requests, incoming) = mpsc::channel(WATCH_ASKS_MAX);
        let shared = Arc::<Shared>::default();
        let keeper =
            StreamTask { client, registry: Registry::default(), incoming, shared: shared.clone(), renewals: 0 };
        tokio::spawn(keeper.run());
        Self { requests, shared }
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(crate) async fn add(&self, key: WatchKey, new_watch: NewWatch) -> Result<(), Error> {
        self.requests.send(Request::Add(key, new_watch)).await.map_err(|_| Error::Closed)
    }

    pub(crate) async fn progress(&self) -> Result<(), Error> {
        self.requests.send(Request::Progress).await.map_err(|_| Error::Closed)
    }
}

impl Shared {
    pub(crate) fn key(&self) -> WatchKey {
        self.next_key.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn dropped(&self, key: WatchKey) {
        self.signal(Signal::Dropped(key));
    }

    pub(crate) fn drained(&self, key: WatchKey) {
        self.signal(Signal::Drained(key));
    }

    pub(crate) fn last(&self) -> Option<Error> {
        self.last.lock().clone()
    }

    fn signal(&self, signal: Signal) {
        self.signals.lock().push(signal);
        self.signalled.notify_one();
    }
}

struct StreamTask {
    // Weak, so that dropping the client ends the task. Every watch keeps its client alive.
    client: Weak<Inner>,
    registry: Registry,
    incoming: mpsc::Receiver<Request>,
    shared: Arc<Shared>,
    /// New tokens since the last successful response.
    renewals: u32,
}

impl StreamTask {
    async fn run(mut self) {
        loop {
            while self.registry.is_empty() {
                if !self.wait_for_request().await {
                    return;
                }
            }
            match self.stream().await {
                StreamEnd::Closed => return,
                StreamEnd::Idle => {}
                // The endpoint has a back-off, and the next one is tried at once. This pause limits failures that
                // happen faster.
                StreamEnd::Lost => tokio::time::sleep(BACKOFF_MIN).await,
            }
        }
    }

    /// Waits for a request or a signal. Returns whether the client still exists.
    async fn wait_for_request(&mut self) -> bool {
        tokio::select! {
            biased;
            () = self.shared.signalled.notified() => self.take_signals(),
            request = self.incoming.recv() => match request {
                Some(request) => self.take(request),
                None => return false,
            },
        }
        true
    }

    fn take(&mut self, request: Request) {
        match request {
            // The caller was canceled before the request arrived here.
            Request::Add(_, new_watch) if new_watch.confirm.is_closed() => {}
            Request::Add(key, new_watch) => self.registry.add(key, new_watch),
            // Without watches there is no stream.
            Request::Progress if self.registry.is_empty() => {}
            Request::Progress => self.registry.request_progress(),
        }
    }

    fn take_signals(&mut self) {
        let signals = std::mem::take(&mut *self.shared.signals.lock());
        for signal in signals {
            match signal {
                Signal::Dropped(key) => self.registry.remove(key),
                Signal::Drained(key) => self.registry.resume(key),
            }
        }
    }

    /// Opens a stream and maintains it until it ends.
    async fn stream(&mut self) -> StreamEnd {
        let Some(inner) = self.client.upgrade() else { return StreamEnd::Closed };
        let client = Client { inner, timeout: None };
        let mut linking = Box::pin(client.link());
        let linked = loop {
            // Watches may be added and removed while the stream is being opened.
            tokio::select! {
                linked = &mut linking => break linked,
                lives = self.wait_for_request() => if !lives { return StreamEnd::Closed },
            }
            if self.registry.is_empty() {
                return StreamEnd::Idle;
            }
        };
        drop(linking);
        drop(client);
        match linked {
            Ok(link) => {
                self.registry.begin_stream();
                self.keep(Stream::open(link)).await
            }
            Err(error) => self.lost(error),
        }
    }

    async fn keep(&mut self, mut stream: Stream) -> StreamEnd {
        let opened_by = tokio::time::sleep(WATCH_OPEN_MAX);
        tokio::pin!(opened_by);
        loop {
            let is_opening = stream.is_opening();
            let requests = stream.requests.clone();
            let ended = tokio::select! {
                biased;
                lives = self.wait_for_request() => match lives {
                    true => None,
                    false => return StreamEnd::Closed,
                },
                answer = stream.next() => match answer {
                    Ok(Some(answer)) => self.answered(answer, &stream).err(),
                    Ok(None) => Some(self.failed(&Status::unavailable("the server ended the stream"), &stream)),
                    Err(status) => Some(self.failed(&status, &stream)),
                },
                // An error means that the connection ended; its reason arrives in the branch above.
                Ok(room) = requests.reserve(), if self.registry.has_message() => {
                    room.send(self.registry.take_message().expect("nothing was taken since it was looked at"));
                    None
                }
                () = &mut opened_by, if is_opening => {
                    Some(self.failed(&Status::unavailable("no response to a new watch stream"), &stream))
                }
            };
            match ended {
                Some(error) => return self.lost(error),
                // Ending the stream cancels its watches on the server.
                None if self.registry.is_empty() => return StreamEnd::Idle,
                None => {}
            }
        }
    }

    /// Processes a response. An error ends the stream.
    fn answered(&mut self, answer: pb::WatchResponse, stream: &Stream) -> Result<(), Error> {
        match self.registry.answer(answer) {
            Action::Continue => Ok(()),
            Action::Confirmed => {
                self.renewals = 0;
                *self.shared.last.lock() = None;
                if let Some(inner) = self.client.upgrade() {
                    inner.pool.succeeded(&stream.connection);
                }
                Ok(())
            }
            Action::Refused(key, reason) => {
                let mut kind = Kind::of_refusal(&reason);
                // etcd 3.5.1 denies permission to a watch whose token has expired.
                if kind == Kind::PermissionDenied && self.registry.deny(key) {
                    kind = Kind::InvalidAuthToken;
                }
                if self.renews(kind, stream) {
                    return Err(Error::WatchCanceled { reason });
                }
                self.registry.fail(key, reason);
                Ok(())
            }
            Action::ProtocolViolation(what) => {
                tracing::warn!(what, "restarting a watch stream after a protocol violation");
                Err(self.failed(&Status::unavailable(what), stream))
            }
        }
    }

    /// Whether a new token on a new stream may help.
    fn renews(&mut self, kind: Kind, stream: &Stream) -> bool {
        let renewed = self.client.upgrade().is_some_and(|inner| inner.tokens.renew(stream.token.as_ref(), kind));
        self.renewals += u32::from(renewed);
        renewed && self.renewals <= TOKEN_RENEWALS_MAX
    }

    /// Converts a stream's failure, and starts a back-off for its endpoint.
    fn failed(&mut self, status: &Status, stream: &Stream) -> Error {
        let connection = &stream.connection;
        let Some(inner) = self.client.upgrade() else { return Error::Closed };
        let failure = inner.pool.failed(status, connection);
        if let Failure::Server(error) = &failure {
            if self.renews(error.kind, stream) {
                return Error::WatchCanceled { reason: error.message.clone() };
            }
            inner.pool.back_off(connection, false);
        }
        failure.into_error(connection)
    }

    /// Decides whether an error ends the watches or only their stream.
    fn lost(&mut self, error: Error) -> StreamEnd {
        let is_final = match &error {
            Error::Server(error) => is_final(error),
            Error::Config(_) | Error::Closed => true,
            _ => false,
        };
        tracing::debug!(%error, is_final, "watch stream ended");
        *self.shared.last.lock() = Some(error.clone());
        if is_final {
            self.registry.fail_all(&error);
            return StreamEnd::Idle;
        }
        StreamEnd::Lost
    }
}

/// Whether another attempt to open a stream would fail in the same way.
fn is_final(error: &ServerError) -> bool {
    matches!(
        error.code,
        Code::Unimplemented
            | Code::InvalidArgument
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::NotFound
    )
}

/// A stream on one endpoint, which ends on drop.
struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    answers: Answers,
    connection: Connection,
    token: Option<http::HeaderValue>,
}

enum Answers {
    /// etcd sends its headers with the first response, so requests must be sent before the stream is open.
    Opening(BoxFuture<'static, Result<Streaming<pb::WatchResponse>, Status>>),
    Open(Box<Streaming<pb::WatchResponse>>),
}

impl Stream {
    fn open(link: Link) -> Self {
        let Link { connection, token, .. } = link.clone();
        let (requests, mut outgoing) = mpsc::channel(STREAM_QUEUE);
        let outgoing = futures_util::stream::poll_fn(move |cx| outgoing.poll_recv(cx));
        let opening = async move { Ok(link.watch().watch(outgoing).await?.into_inner()) };
        Self { requests, answers: Answers::Opening(opening.boxed()), connection, token }
    }

    fn is_opening(&self) -> bool {
        matches!(self.answers, Answers::Opening(_))
    }

    /// Waits for the next response. Cancellation safe.
    async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        loop {
            match &mut self.answers {
                Answers::Opening(opening) => self.answers = Answers::Open(Box::new(opening.await?)),
                Answers::Open(answers) => return answers.message().await,
            }
        }
    }
}
