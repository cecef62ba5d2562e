//! The client's end of a watch stream.
//!
//! Each response has a *cost* in bytes, which counts against the stream's limit until the client has taken the
//! response. The cost then returns to the hub as *credit*, which allows it to send more.

use super::{Expansion, Shared};
use crate::admission::pool::{Charge, Outbox};
use crate::traffic::Address;
use bytes::Bytes;
use mechi_core::auth::Caller;
use mechi_core::limits::WATCH_STREAM_REQUESTS_MAX;
use mechi_core::watch::{StreamId, prompting_key};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::etcdserverpb::watch_request::RequestUnion;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use tokio::sync::{Semaphore, mpsc};

/// One client's watch stream.
#[derive(Debug)]
pub struct WatchStream {
    /// The client's requests; when the last clone is dropped the stream ends.
    pub requests: Requests,
    /// Whole `WatchResponse` messages in wire form; ends when the member stops.
    pub responses: mpsc::Receiver<Queued>,
}

/// A response in its stream's channel. It is boxed because even an idle channel allocates 32 slots.
pub type Queued = Box<WatchMessage>;

/// One `WatchResponse` in wire form, which counts against its stream until it is dropped.
#[derive(Debug)]
pub struct WatchMessage {
    /// The pieces, in order, to be concatenated; events are shared between watchers.
    pub pieces: Vec<Bytes>,
    /// A guard that credits the message's cost to the stream when it is dropped.
    pub credit_guard: Option<CreditGuard>,
    /// The responses that take the place of this one. Only a watcher that accepts fragments gets any.
    pub expansion: Option<Box<Expansion>>,
}

impl From<Vec<Bytes>> for WatchMessage {
    /// Makes a message without cost.
    fn from(pieces: Vec<Bytes>) -> Self {
        Self { pieces, credit_guard: None, expansion: None }
    }
}

/// A guard for the cost of a message. Dropping it credits the cost to the stream and to its connection.
#[derive(Debug)]
pub struct CreditGuard {
    pub(super) link: Arc<Link>,
    pub(super) shared: Arc<Shared>,
    pub(super) cost: usize,
    pub(super) events: usize,
    pub(super) _charge: Charge,
}

impl Drop for CreditGuard {
    fn drop(&mut self) {
        self.shared.metrics.pending_events.fetch_sub(self.events, Relaxed);

        // We add the credit first, and then read `awaits_credit`. The watch thread sets `awaits_credit` first, and then
        // collects the credit. So at least one side sees the other's change, and no wake-up is lost.
        self.link.credit.fetch_add(self.cost, SeqCst);
        if self.link.awaits_credit.swap(false, SeqCst) {
            let mut inbox = self.shared.inbox.lock();
            inbox.credited.push(Arc::clone(&self.link));
            self.shared.notify(&mut inbox);
        }
    }
}

/// The state that both ends of a stream share.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) stream: StreamId,
    pub(super) address: Arc<Address>,
    pub(super) outbox: Arc<Outbox>,

    /// One permit for each further request that the client may send.
    pub(super) request_room: Semaphore,
    /// Signals the end of the stream. The semaphore never has a permit, so acquiring it waits until it is closed.
    ended: Semaphore,

    /// The cost of the messages that the client has taken, and that the hub does not know of yet.
    pub(super) credit: AtomicUsize,
    /// Whether the hub waits for credit on this stream, so that taking a message must wake it.
    pub(super) awaits_credit: AtomicBool,
}

impl Link {
    pub(super) fn new(stream: StreamId, address: Arc<Address>, outbox: Arc<Outbox>) -> Self {
        Self {
            stream,
            address,
            outbox,
            request_room: Semaphore::new(WATCH_STREAM_REQUESTS_MAX),
            ended: Semaphore::new(0),
            credit: AtomicUsize::new(0),
            awaits_credit: AtomicBool::new(false),
        }
    }

    /// Ends the stream: requests that wait for room fail, and [`Requests::closed`] resolves.
    pub(super) fn close(&self) {
        self.request_room.close();
        self.ended.close();
    }
}

/// What the client's end of a stream sends to the hub.
#[derive(Debug)]
pub(super) enum StreamInput {
    Request(pb::WatchRequest),
    Caller(Caller),
    Refuse(String),
}

impl StreamInput {
    /// If this input creates a watcher on a folder with progress notifications, returns the key that a client can read
    /// to trigger such a notification.
    pub(super) fn prompting_key(&self) -> Option<&[u8]> {
        let Self::Request(request) = self else { return None };
        match &request.request_union {
            Some(RequestUnion::CreateRequest(create)) if create.progress_notify => prompting_key(&create.key),
            _ => None,
        }
    }

    #[cfg(feature = "failpoints")]
    pub(super) fn is_for_progress(&self) -> bool {
        let Self::Request(request) = self else { return false };
        matches!(request.request_union, Some(RequestUnion::ProgressRequest(_)))
    }
}

/// The error for a stream that has ended, for example because the member is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("etcdserver: server stopped")]
pub struct Stopped;

/// The client's side of a stream's requests.
///
/// Sending waits while the stream has too many unhandled requests, or its client does not read the responses. It fails
/// with [`Stopped`] once the stream has ended.
#[derive(Clone, Debug)]
pub struct Requests(Arc<RequestSender>);

/// Tells the hub to close the stream when it is dropped.
#[derive(Debug)]
struct RequestSender {
    link: Arc<Link>,
    shared: Arc<Shared>,
}

impl Requests {
    pub(super) fn new(link: Arc<Link>, shared: Arc<Shared>) -> Self {
        Self(Arc::new(RequestSender { link, shared }))
    }

    /// Sends a request.
    pub async fn send(&self, request: pb::WatchRequest) -> Result<(), Stopped> {
        self.enqueue(StreamInput::Request(request)).await
    }

    /// Sets the user for the stream's later watches.
    pub async fn identify(&self, caller: Caller) -> Result<(), Stopped> {
        self.enqueue(StreamInput::Caller(caller)).await
    }

    /// Queues the refusal of a create request, so that it is answered in order with the stream's other requests.
    pub async fn refuse(&self, reason: String) -> Result<(), Stopped> {
        self.enqueue(StreamInput::Refuse(reason)).await
    }

    /// Resolves when the stream ends: the responses were dropped, or the member stops.
    pub async fn closed(&self) {
        let closed = self.0.link.ended.acquire().await;
        assert!(closed.is_err(), "this semaphore never has a permit");
    }

    async fn enqueue(&self, input: StreamInput) -> Result<(), Stopped> {
        let RequestSender { link, shared } = &*self.0;

        // The thread gives the permit back once it has handled the request, and the stream has room for responses.
        link.request_room.acquire().await.map_err(|_| Stopped)?.forget();

        let mut inbox = shared.inbox.lock();
        if inbox.is_stopping {
            return Err(Stopped);
        }
        inbox.requests.push((link.stream, input));
        shared.notify(&mut inbox);
        Ok(())
    }
}

impl Drop for RequestSender {
    fn drop(&mut self) {
        let mut inbox = self.shared.inbox.lock();
        inbox.closed.push(self.link.stream);
        self.shared.notify(&mut inbox);
    }
}
