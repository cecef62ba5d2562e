//! The service for other members, on the peer URLs.
//!
//! Every call begins with a check of its handshake. For the streaming call `messages`, a task then passes the caller's
//! messages to the local member until the connection ends. If the caller opens a new stream on the same lane, the task
//! of its old stream ends.

use super::hello::{Caller, Lane};
use super::lease;
use super::offer::Answer;
use super::offered::Offer;
use super::serve;
use super::shared::{Member, Shared};
use crate::limits::PEER_STOP_GRACE;
use futures_util::stream;
use futures_util::{Stream, StreamExt};
use mechi_core::feature_level;
use mechi_core::input::Input;
use mechi_core::types::LeaseId;
use mechi_proto::mechipeerpb::peer_message::Message;
use mechi_proto::mechipeerpb::peer_server::Peer;
use mechi_proto::mechipeerpb::{
    BatchRefused, Digest, FetchPart, FetchRequest, PeerEnd, PeerLeaseRequest, PeerLeaseResponse, PeerMessage, PeerProbe,
};
use prost::Message as _;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

/// Answers the calls of other members.
pub(super) struct Inbound(pub(super) Arc<Shared>);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for Inbound {
    type MessagesStream = ResponseStream<PeerEnd>;
    type FetchStream = ResponseStream<FetchPart>;

    async fn messages(
        &self,
        request: Request<Streaming<PeerMessage>>,
    ) -> Result<Response<Self::MessagesStream>, Status> {
        let (member, caller) = self.0.admit(request.metadata())?;
        let Caller { lane, version, feature_level, urls, .. } = caller;

        let (number, replaced) = member.begin_inbound(lane);
        member.note_alive();
        if !urls.is_empty() {
            member.set_announced_urls(urls);
        }

        tracing::debug!(member = member.label, lane = lane.name(), version, feature_level, "another member talks");
        if feature_level < feature_level::LEVEL && lane == Lane::Bulk {
            tracing::info!(
                member = member.label,
                version,
                feature_level,
                "this member is older: new commands are refused until it is upgraded"
            );
        }
        (self.0.local.input)(Input::Supports { member: member.id, level: feature_level });

        let (end, ended) = oneshot::channel();
        let receiving = Receiving { shared: self.0.clone(), member, lane, number };
        let task = async move { receiving.run(request.into_inner(), replaced, end).await };
        if !self.0.spawn(task) {
            return Err(Status::unavailable("this member stops"));
        }

        // The response has a single item, which tells the caller whether the stream has ended cleanly.
        let answers = stream::once(async move {
            match ended.await {
                Ok(()) => Ok(PeerEnd {}),
                Err(_) => Err(Status::aborted("the talk is over")),
            }
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn probe(&self, request: Request<PeerProbe>) -> Result<Response<PeerProbe>, Status> {
        self.0.admit(request.metadata())?;
        Ok(Response::new(PeerProbe {}))
    }

    async fn fetch(&self, request: Request<FetchRequest>) -> Result<Response<Self::FetchStream>, Status> {
        let (member, _) = self.0.admit(request.metadata())?;
        let parts = serve::parts(&self.0, member, request.into_inner()).await?;
        Ok(Response::new(parts.boxed()))
    }

    async fn keep_alive(&self, request: Request<PeerLeaseRequest>) -> Result<Response<PeerLeaseResponse>, Status> {
        self.0.admit(request.metadata())?;
        let ttl = (self.0.local.keep_alive)(LeaseId(request.into_inner().id)).await.map_err(lease::to_status)?;
        Ok(Response::new(PeerLeaseResponse { ttl, granted_ttl: 0 }))
    }

    async fn time_to_live(&self, request: Request<PeerLeaseRequest>) -> Result<Response<PeerLeaseResponse>, Status> {
        self.0.admit(request.metadata())?;

        let lease = LeaseId(request.into_inner().id);
        let answer = match (self.0.local.time_to_live)(lease).await.map_err(lease::to_status)? {
            Some(remaining) => PeerLeaseResponse { ttl: remaining.ttl, granted_ttl: remaining.granted_ttl },
            None => PeerLeaseResponse::default(),
        };
        Ok(Response::new(answer))
    }
}

/// One stream of messages from another member.
struct Receiving {
    shared: Arc<Shared>,
    member: Arc<Member>,
    lane: Lane,
    /// Distinguishes this stream from later streams on the same lane.
    number: u64,
}

impl Receiving {
    /// Receives messages until the stream ends or is `replaced`. Signalling `end` tells the sender that the end was
    /// clean.
    async fn run(
        &self,
        mut stream: Streaming<PeerMessage>,
        mut replaced: oneshot::Receiver<()>,
        end: oneshot::Sender<()>,
    ) {
        let member = &*self.member;
        let received = self.shared.config.metrics.peer_received_bytes_total.with_label_values(&[&member.label]);
        let mut stopped = std::pin::pin!(self.shared.stopped_or_gone(member));

        loop {
            let message = tokio::select! {
                biased;
                () = &mut stopped => {
                    // Announce the end, and wait for the sender to close its half of the stream. If this process exited
                    // before that, the sender would see a crash.
                    let _ = end.send(());
                    let closed = async { while let Ok(Some(_)) = stream.message().await {} };
                    let _ = timeout(PEER_STOP_GRACE, closed).await;
                    return;
                }
                _ = &mut replaced => return,
                message = stream.message() => message,
            };

            match message {
                Ok(Some(message)) => {
                    received.inc_by(message.encoded_len() as u64);
                    member.note_alive();
                    self.dispatch(member, message);
                }
                Ok(None) => {
                    // Sending fails only if the caller has already disconnected.
                    let _ = end.send(());
                    return;
                }
                Err(status) => return self.report_break(member, &status),
            }
        }
    }

    /// Passes a message to the member, or to the task that waits for it.
    fn dispatch(&self, member: &Member, message: PeerMessage) {
        let from = member.id;
        let input = &self.shared.local.input;

        match message.message {
            Some(Message::Raft(message)) => input(Input::Peer(message)),
            Some(Message::Batch(batch)) => input(Input::Forwarded { from, batch }),
            Some(Message::Refused(BatchRefused { boot, number, why })) => {
                tracing::error!(by = %from, boot, number, why, "a batch of this member is refused");
                input(Input::BatchRefused { boot, number });
            }
            Some(Message::Digest(Digest { index, chain })) => input(Input::Digest { from, index, chain }),
            Some(Message::Offer(offer)) => {
                let offer = Offer { from, snapshot: offer };
                // A new offer replaces the previous one. Repeating the current offer does not disturb its fetch.
                self.shared.wanted.send_replace(Some(offer));
            }
            Some(Message::Taken(taken)) => {
                // The queue fills up only with stale answers that no offer waits for, so dropping the answer is
                // harmless.
                let _ = member.answers.try_send(Answer { index: taken.index, is_taken: taken.ok });
            }
            // Ignore a kind of message that only a newer version knows.
            None => {}
        }
    }

    fn report_break(&self, member: &Member, status: &Status) {
        // The break does not matter if a newer connection has already replaced this one.
        if !member.is_current(self.lane, self.number) {
            return;
        }

        let why = status.message();
        tracing::warn!(member = member.label, lane = self.lane.name(), why, "another member's connection broke");
        self.shared.config.metrics.peer_received_failures_total.with_label_values(&[&member.label]).inc();
        self.shared.report_reset(member);
    }
}
