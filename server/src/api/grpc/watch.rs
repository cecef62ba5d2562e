//! The Watch service: requests in, responses out, neither waiting for the other.
//!
//! Responses come in wire form, in pieces that watchers share; they are framed here and never encoded again.

use crate::api::grpc::Session;
use crate::api::grpc::answer::{End, Pieces};
use crate::api::grpc::frame::{self, Messages};
use crate::api::grpc::limits::CHUNK_BYTES;
use crate::api::grpc::status::Status;
use crate::limits::COPY_BYTES_MAX;
use crate::traffic::{Cost, Folders};
use crate::unsent;
use crate::watch::{Queued, Requests, Taken, WatchMessage};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt, TryStreamExt, stream};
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
/// As with etcd, a client that has sent its last request keeps its watches: the stream ends when it is reset, when the
/// deadline passes, or with the server. A stream that the client resets is read as [`Error::WatchCanceled`].
pub async fn watch(session: Session, messages: Messages) -> Result<Pieces, Status> {
    let stream = session.server.member.watch(session.origin.named.clone(), session.origin.outbox.clone());
    let (failed, failure) = oneshot::channel();
    let requests = stream.requests;
    // The stream's bytes count for the user of its last watch.
    let shared = Arc::new((session, Mutex::new(Caller::Anonymous)));
    let identifying = shared.clone();
    let identify = move || {
        let shared = identifying.clone();
        async move { shared.0.identify().await.inspect(|caller| *shared.1.lock() = caller.clone()) }.boxed()
    };
    let account = move |piece: &Bytes| {
        let (session, caller) = &*shared;
        session.origin.outbox.note_progress();
        session.account(&caller.lock(), &Folders::default(), Cost { bytes: piece.len() as u64, ..Cost::default() });
    };
    // The stream may have ended for another reason meanwhile; then the status is not needed.
    let reading = forward(identify, messages, requests).unwrap_or_else(|status| drop(failed.send(status)));
    let outgoing = Outgoing {
        responses: stream.responses,
        failure: Some(failure),
        ready: VecDeque::new(),
        _reading: AbortOnDrop(tokio::spawn(reading)),
    };
    let pieces = stream::try_unfold(outgoing, async |mut outgoing| {
        Ok::<_, End>(outgoing.next().await?.map(|piece| (piece, outgoing)))
    });
    Ok(Box::pin(pieces.inspect_ok(account)))
}

/// Forwards the client's requests until it half-closes; the bounded channel applies backpressure. Each watch is made
/// for the user that `identify` finds.
async fn forward(
    identify: impl Fn() -> BoxFuture<'static, Result<Caller, Error>>,
    mut messages: Messages,
    requests: Requests,
) -> Result<(), Status> {
    let mut caller = Caller::Anonymous;
    while let Some(request) = messages.decode::<WatchRequest>().await.map_err(canceled)? {
        let hand_on = async {
            if matches!(request.request_union, Some(RequestUnion::CreateRequest(_))) {
                match identify().await {
                    Ok(now) if now == caller => {}
                    Ok(now) => {
                        caller = now;
                        requests.identify(caller.clone()).await?;
                    }
                    Err(refused) => return requests.refuse(refusal(&refused)).await,
                }
            }
            requests.send(request).await
        };
        // On the heap, so that an idle stream has a small future.
        if Box::pin(hand_on).await.is_err() {
            return Ok(());
        }
    }
    // The sender lives on with the stream: dropping it would say that the client has left.
    requests.closed().await;
    Ok(())
}

/// etcd gives a canceled watch stream a text of its own.
fn canceled(status: Status) -> Status {
    if status.code() == Status::canceled().code() { Error::WatchCanceled.into() } else { status }
}

/// Aborts the task that reads requests when the stream is dropped.
struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The response side of the stream.
struct Outgoing {
    responses: mpsc::Receiver<Queued>,
    /// Receives the error of the request reader; `None` once the reader has ended without one.
    failure: Option<oneshot::Receiver<Status>>,
    /// Framed and not yet taken by the connection: at most one buffer and one message's pieces.
    ready: VecDeque<Bytes>,
    _reading: AbortOnDrop,
}

impl Outgoing {
    async fn next(&mut self) -> Result<Option<Bytes>, End> {
        loop {
            if let Some(piece) = self.ready.pop_front() {
                return Ok(Some(piece));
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
                        Err(_) => continue,
                    }
                }
                message = self.responses.recv() => message,
            };
            let Some(message) = message else { return Err(Error::Stopped.into()) };
            let mut framer = Framer::default();
            framer.push(*message)?;
            while framer.bytes < CHUNK_BYTES
                && let Ok(message) = self.responses.try_recv()
            {
                framer.push(*message)?;
            }
            self.ready = framer.finish();
        }
    }
}

/// Frames messages, small pieces joined and big ones left uncopied.
#[derive(Default)]
struct Framer {
    pieces: VecDeque<Bytes>,
    buffer: BytesMut,
    bytes: usize,
    /// The messages count against their stream until the last piece is sent.
    taken: Vec<Taken>,
}

impl Framer {
    fn push(&mut self, message: WatchMessage) -> Result<(), Status> {
        let bytes = message.pieces.iter().map(Bytes::len).sum::<usize>();
        frame::put_prefix(&mut self.buffer, bytes as u64)?;
        self.bytes += mechi_proto::PREFIX_BYTES + bytes;
        self.taken.extend(message.taken);
        for piece in message.pieces {
            if piece.len() <= COPY_BYTES_MAX {
                self.buffer.extend_from_slice(&piece);
            } else {
                // Two big pieces in a row have nothing between them. The HTTP/2 library of Rust clients takes a hundred
                // empty frames for an attack and ends the connection.
                if !self.buffer.is_empty() {
                    self.pieces.push_back(self.buffer.split().freeze());
                }
                self.pieces.push_back(piece);
            }
        }
        Ok(())
    }

    fn finish(mut self) -> VecDeque<Bytes> {
        if !self.buffer.is_empty() {
            self.pieces.push_back(self.buffer.freeze());
        }
        let last = self.pieces.pop_back().map(|last| unsent::guarded(last, self.taken));
        self.pieces.extend(last);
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

    fn outgoing(capacity: usize) -> (mpsc::Sender<Queued>, oneshot::Sender<Status>, Outgoing) {
        let (sender, responses) = mpsc::channel(capacity);
        let (failed, failure) = oneshot::channel();
        let reading = AbortOnDrop(tokio::spawn(std::future::pending()));
        (sender, failed, Outgoing { responses, failure: Some(failure), ready: VecDeque::new(), _reading: reading })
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
            values,
            Box::new(crate::watch::deliver_inline),
            fatal,
        )
        .unwrap();
        let mut stream = watches.open(Arc::default(), unsent::BUDGET.outbox());
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let body = Body::Chunks([frame::encode(&request).unwrap()].into());
        let messages = Messages::new(Kind::BidiStream, &HeaderMap::new(), body, 1000);
        let identify = || async { Ok(Caller::Anonymous) }.boxed();
        let forwarding = tokio::spawn(forward(identify, messages, stream.requests));
        let created = stream.responses.recv().await.unwrap();
        assert!(WatchResponse::decode(&created.pieces.concat()[..]).unwrap().created);
        assert!(!forwarding.is_finished(), "the client may have sent its last request and still watch");
        watches.stop();
        forwarding.await.unwrap().unwrap();
        thread.join().unwrap();
    }
}
