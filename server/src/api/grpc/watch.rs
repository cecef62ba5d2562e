//! The Watch service: connects a client's stream to the watch hub.
//!
//! Requests and responses must not wait for each other. So a task of its own forwards the client's requests to the hub,
//! while the call's task sends the hub's responses. If the forwarding task fails, its status ends the stream. If the
//! stream ends first, the task is aborted.
//!
//! The hub's responses are in wire form, in pieces that watchers share. They are only framed here, never encoded again.

use crate::admission::pool;
use crate::api::grpc::frame::{self, Messages};
use crate::api::grpc::limits::CHUNK_BYTES;
use crate::api::grpc::response::{End, Pieces};
use crate::api::grpc::session::Session;
use crate::api::grpc::status::{Code, Status};
use crate::limits::COPY_BYTES_MAX;
use crate::read::Reads;
use crate::traffic::{Cost, Folders};
use crate::watch::{CreditGuard, Expansion, Queued, Requests, WatchMessage};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt, stream};
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use mechi_core::watch::refusal;
use mechi_proto::etcdserverpb::{WatchRequest, watch_request::RequestUnion};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

/// `Watch.Watch`.
///
/// As with etcd, a client that has sent its last request keeps its watches. The stream ends when it is reset, when its
/// deadline passes, or when the server stops. A reset by the client counts as [`Error::WatchCanceled`].
pub async fn watch(session: Session, messages: Messages) -> Result<Pieces, Status> {
    let hub_stream = session.open_watch_stream();
    let client = Arc::new(WatchClient { session, last_caller: Mutex::new(Caller::Anonymous) });

    let identify = {
        let client = client.clone();
        move || client.clone().identify().boxed()
    };
    let (failure_tx, failure_rx) = oneshot::channel::<Status>();
    let forwarding = forward_requests(identify, messages, hub_stream.requests).unwrap_or_else(move |status| {
        // The send fails only if the stream has ended for another reason.
        let _ = failure_tx.send(status);
    });

    let outgoing = Outgoing {
        responses: hub_stream.responses,
        failure: Some(failure_rx),
        ready: VecDeque::new(),
        expansion: None,
        _forwarding: AbortOnDrop { task: tokio::spawn(forwarding) },
    };
    let pieces =
        stream::try_unfold((outgoing, client), async |(mut outgoing, client): (Outgoing, Arc<WatchClient>)| {
            while outgoing.fill().await? == Filled::Expansion {
                // The box keeps the future of an idle stream small.
                Box::pin(outgoing.expand(client.session.server.member.reads())).await?;
            }

            let piece = outgoing.ready.pop_front().expect("a piece is ready");
            client.record_sent(&piece);
            Ok::<_, End>(Some((piece, (outgoing, client))))
        });
    Ok(Box::pin(pieces))
}

/// The client of a watch stream. The task that forwards requests and the task that sends responses share it.
struct WatchClient {
    session: Session,
    /// The user who was identified last. The traffic statistics count the stream's bytes for this user.
    last_caller: Mutex<Caller>,
}

impl WatchClient {
    async fn identify(self: Arc<Self>) -> Result<Caller, Error> {
        let caller = self.session.identify().await?;
        *self.last_caller.lock() = caller.clone();
        Ok(caller)
    }

    /// Records that the connection has taken `piece`.
    fn record_sent(&self, piece: &Bytes) {
        self.session.origin.outbox.note_progress();
        let cost = Cost { bytes: piece.len() as u64, ..Cost::default() };
        self.session.record_traffic(&self.last_caller.lock(), &Folders::default(), cost);
    }
}

/// Forwards the client's requests to the hub, whose bounded queue applies backpressure.
///
/// A stream can outlive its token, so `identify` is called anew for each watch that the client creates.
async fn forward_requests(
    identify: impl Fn() -> BoxFuture<'static, Result<Caller, Error>>,
    mut messages: Messages,
    hub: Requests,
) -> Result<(), Status> {
    // The user for whom the hub creates this stream's watches.
    let mut hub_caller = Caller::Anonymous;

    while let Some(request) = messages.decode::<WatchRequest>().await.map_err(reword_cancellation)? {
        let forward = async {
            if matches!(request.request_union, Some(RequestUnion::CreateRequest(_))) {
                let caller = match identify().await {
                    Ok(caller) => caller,
                    Err(error) => return hub.refuse(refusal(&error)).await,
                };
                if caller != hub_caller {
                    hub_caller = caller.clone();
                    hub.identify(caller).await?;
                }
            }
            hub.send(request).await
        };

        // The box keeps the future of an idle stream small.
        let has_hub_stopped = Box::pin(forward).await.is_err();
        if has_hub_stopped {
            return Ok(());
        }
    }

    // The client has sent its last request. Dropping `hub` now would end its watches.
    hub.closed().await;
    Ok(())
}

/// Gives the cancellation of a watch stream the special text that it has in etcd.
fn reword_cancellation(status: Status) -> Status {
    if status.code() == Code::Cancelled { Error::WatchCanceled.into() } else { status }
}

/// Aborts a task when it is dropped.
struct AbortOnDrop {
    task: JoinHandle<()>,
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The response side of a watch stream.
struct Outgoing {
    responses: mpsc::Receiver<Queued>,
    /// Receives the error of the forwarding task; `None` once that task has ended.
    failure: Option<oneshot::Receiver<Status>>,
    /// The pieces of the current batch that the connection has not taken yet.
    ready: VecDeque<Bytes>,
    /// The fragments that follow that batch.
    expansion: Option<Box<Expansion>>,
    _forwarding: AbortOnDrop,
}

/// What a stream sends next.
#[derive(PartialEq, Eq)]
enum Filled {
    Ready,
    Expansion,
}

impl Outgoing {
    /// Waits until there is something to send. The stream ends only with an error.
    async fn fill(&mut self) -> Result<Filled, End> {
        loop {
            if !self.ready.is_empty() {
                return Ok(Filled::Ready);
            }
            if self.expansion.is_some() {
                return Ok(Filled::Expansion);
            }

            let failure = async {
                match &mut self.failure {
                    Some(failure) => failure.await,
                    None => std::future::pending().await,
                }
            };
            let message = tokio::select! {
                biased;
                failure = failure => {
                    self.failure = None;
                    match failure {
                        Ok(status) => return Err(status.into()),
                        // The forwarding task has ended without an error.
                        Err(_) => continue,
                    }
                }
                message = self.responses.recv() => message,
            };

            let Some(message) = message else { return Err(Error::Stopped.into()) };
            self.ready = self.frame_batch(*message)?;
        }
    }

    /// Makes the next fragment ready.
    async fn expand(&mut self, reads: &Reads) -> Result<(), Status> {
        let Some(expansion) = self.expansion.take() else { return Ok(()) };
        let (pieces, rest) = expansion.next(reads).await?;
        self.expansion = rest.map(Box::new);

        let mut batch = Batch::default();
        batch.push(pieces.into())?;
        self.ready = batch.into_pieces();
        Ok(())
    }

    /// Frames `first` together with the responses that are already queued after it, up to about [`CHUNK_BYTES`], or up
    /// to an expansion.
    fn frame_batch(&mut self, first: WatchMessage) -> Result<VecDeque<Bytes>, Status> {
        let mut batch = Batch::default();
        let mut next = Some(first);
        while let Some(message) = next {
            if message.expansion.is_some() {
                self.expansion = message.expansion;
                break;
            }
            batch.push(message)?;
            next = if batch.bytes < CHUNK_BYTES { self.responses.try_recv().ok().map(|next| *next) } else { None };
        }
        Ok(batch.into_pieces())
    }
}

/// Framed responses that are sent together. Small pieces are joined, and large ones are passed on without a copy.
#[derive(Default)]
struct Batch {
    pieces: VecDeque<Bytes>,
    /// The small pieces that have been joined since the last entry of `pieces`.
    buffer: BytesMut,
    bytes: usize,
    /// Guards that keep the responses counted against their stream's limit until the guards are dropped.
    credit_guards: Vec<CreditGuard>,
}

impl Batch {
    fn push(&mut self, message: WatchMessage) -> Result<(), Status> {
        let bytes = message.pieces.iter().map(Bytes::len).sum::<usize>();
        let copied_bytes: usize = message.pieces.iter().map(Bytes::len).filter(|bytes| *bytes <= COPY_BYTES_MAX).sum();
        self.buffer.reserve(mechi_proto::PREFIX_BYTES + copied_bytes);
        frame::put_prefix(&mut self.buffer, bytes as u64)?;
        self.bytes += mechi_proto::PREFIX_BYTES + bytes;
        if let Some(guard) = message.credit_guard {
            self.credit_guards.push(guard);
        }

        for piece in message.pieces {
            if piece.len() <= COPY_BYTES_MAX {
                self.buffer.extend_from_slice(&piece);
                continue;
            }

            // The buffer is empty between two large pieces, and must not be sent then: the HTTP/2 library of Rust
            // clients treats a hundred empty frames as an attack, and ends the connection.
            if !self.buffer.is_empty() {
                self.pieces.push_back(self.buffer.split().freeze());
            }
            self.pieces.push_back(piece);
        }
        Ok(())
    }

    /// Ends the batch. The credit guards are attached to the last piece, and are dropped once that piece is sent.
    fn into_pieces(mut self) -> VecDeque<Bytes> {
        if !self.buffer.is_empty() {
            self.pieces.push_back(self.buffer.freeze());
        }
        if let Some(last) = self.pieces.pop_back() {
            self.pieces.push_back(pool::guarded(last, self.credit_guards));
        }
        self.pieces
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::grpc::frame::Body;
    use crate::api::grpc::metadata::Kind;
    use crate::watch::Watches;
    use http::HeaderMap;
    use mechi_core::auth::users::Auth;
    use mechi_core::mvcc::Mvcc;
    use mechi_core::store::AllInMemory;
    use mechi_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
    use prost::Message;

    impl Outgoing {
        async fn next(&mut self) -> Result<Option<Bytes>, End> {
            self.fill().await.map(|_| self.ready.pop_front())
        }
    }

    fn outgoing(capacity: usize) -> (mpsc::Sender<Queued>, oneshot::Sender<Status>, Outgoing) {
        let (sender, responses) = mpsc::channel(capacity);
        let (failed, failure) = oneshot::channel();
        let forwarding = AbortOnDrop { task: tokio::spawn(std::future::pending()) };
        (
            sender,
            failed,
            Outgoing {
                responses,
                failure: Some(failure),
                ready: VecDeque::new(),
                expansion: None,
                _forwarding: forwarding,
            },
        )
    }

    fn message(response: &WatchResponse, cut: usize) -> Queued {
        let mut wire = Bytes::from(response.encode_to_vec());
        let first = wire.split_to(cut.min(wire.len()));
        Box::new(WatchMessage::from(vec![first, wire]))
    }

    #[tokio::test]
    async fn waiting_responses_leave_together_and_whole() {
        let (sender, _failed, mut outgoing) = outgoing(8);
        let responses: Vec<_> =
            (0..5).map(|watch_id| WatchResponse { watch_id, created: true, ..Default::default() }).collect();
        for (cut, response) in responses.iter().enumerate() {
            sender.try_send(message(response, cut)).unwrap();
        }
        let mut sent = outgoing.next().await.unwrap().unwrap();
        for response in &responses {
            let prefix = sent.split_to(mechi_proto::PREFIX_BYTES);
            let bytes = u32::from_be_bytes(prefix[1..].try_into().unwrap());
            assert_eq!(&WatchResponse::decode(sent.split_to(bytes as usize)).unwrap(), response);
        }
        assert!(sent.is_empty());
        assert!(outgoing.next().now_or_never().is_none(), "nothing more is there");
    }

    #[tokio::test]
    async fn shared_big_pieces_are_not_copied() {
        let (sender, _failed, mut outgoing) = outgoing(8);
        let big = Bytes::from(vec![1; COPY_BYTES_MAX + 1]);
        let pieces = vec![Bytes::from_static(b"head"), big.clone(), big.clone(), Bytes::from_static(b"tail")];
        sender.try_send(Box::new(WatchMessage::from(pieces))).unwrap();
        let head = outgoing.next().await.unwrap().unwrap();
        assert_eq!(u32::from_be_bytes(head[1..5].try_into().unwrap()) as usize, big.len() * 2 + 8);
        assert_eq!(&head[5..], b"head");
        for _ in 0..2 {
            assert_eq!(outgoing.next().await.unwrap().unwrap().as_ptr(), big.as_ptr(), "with no empty frame before it");
        }
        assert_eq!(&outgoing.next().await.unwrap().unwrap()[..], b"tail");
    }

    #[tokio::test]
    async fn a_stopping_hub_ends_the_stream_so_that_clients_resume_elsewhere() {
        let (sender, _failed, mut outgoing) = outgoing(1);
        drop(sender);
        let Err(End::Status(status)) = outgoing.next().await else { panic!("the stream ends with a status") };
        assert_eq!(status.text(), "etcdserver: server stopped");
    }

    #[tokio::test]
    async fn a_bad_request_ends_the_stream_and_a_half_close_does_not() {
        let (_sender, failed, mut bad) = outgoing(1);
        failed.send(Status::malformed_message(true)).unwrap();
        assert!(matches!(bad.next().await, Err(End::Status(_))));

        let (sender, failed, mut good) = outgoing(1);
        drop(failed);
        sender.try_send(message(&WatchResponse::default(), 0)).unwrap();
        assert!(good.next().await.unwrap().is_some());
    }

    #[tokio::test]
    async fn requests_are_forwarded_and_the_stream_stays_open_after_a_half_close() {
        let source = Box::new(|look: &mut dyn FnMut(&Mvcc, &Auth, u64)| look(&Mvcc::new(), &Auth::default(), 1));
        let values = Arc::new(AllInMemory);
        let fatal = Box::new(|fatal| panic!("{fatal}"));
        let (watches, thread) = Watches::spawn(
            Default::default(),
            Default::default(),
            1,
            source,
            (values, Arc::default()),
            Box::new(crate::watch::deliver_inline),
            fatal,
        )
        .unwrap();
        let mut stream = watches.open(Arc::default(), pool::POOL.outbox());
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let body = Body::Chunks([frame::encode(&request).unwrap()].into());
        let messages = Messages::new(Kind::BidiStream, &HeaderMap::new(), body, 1000);
        let identify = || async { Ok(Caller::Anonymous) }.boxed();
        let forwarding = tokio::spawn(forward_requests(identify, messages, stream.requests));
        let created = stream.responses.recv().await.unwrap();
        assert!(WatchResponse::decode(&created.pieces.concat()[..]).unwrap().created);
        assert!(!forwarding.is_finished(), "the client may have sent its last request and still watch");
        watches.stop();
        forwarding.await.unwrap().unwrap();
        thread.join().unwrap();
    }
}
