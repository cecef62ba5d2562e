//! The service for other members, on the peer URLs.

use super::fetch::Offer;
use super::hello::{Caller, Lane};
use super::lease;
use super::serve;
use super::shared::{Member, Shared};
use crate::limits::PEER_STOP_GRACE;
use futures_util::stream;
use futures_util::{Stream, StreamExt};
use mechi_core::feature;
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

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for Inbound {
    type MessagesStream = Answers<PeerEnd>;
    type FetchStream = Answers<FetchPart>;

    async fn messages(
        &self,
        request: Request<Streaming<PeerMessage>>,
    ) -> Result<Response<Self::MessagesStream>, Status> {
        let (member, caller) = self.0.admit(request.metadata())?;
        let (id, lane) = (member.id, caller.lane);
        let (number, replaced) = member.begin_inbound(lane);
        member.heard();
        let Caller { version, feature_level, urls, .. } = caller;
        if !urls.is_empty() {
            member.moved(urls);
        }
        tracing::debug!(member = member.label, lane = lane.name(), version, feature_level, "another member talks");
        if feature_level < feature::LEVEL && lane == Lane::Bulk {
            tracing::info!(
                member = member.label,
                version,
                feature_level,
                "this member is older: new commands are refused until it is upgraded"
            );
        }
        (self.0.local.input)(Input::Supports { member: id, level: feature_level });
        let (end, ended) = oneshot::channel();
        let shared = self.0.clone();
        let receiving = Receiving { shared, member, lane, number };
        let task = async move { receiving.run(request.into_inner(), replaced, end).await };
        if !self.0.spawn(task) {
            return Err(Status::unavailable("this member stops"));
        }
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
        let remaining = (self.0.local.time_to_live)(LeaseId(request.into_inner().id)).await;
        let remaining = remaining.map_err(lease::to_status)?;
        let answer = remaining.map_or_else(PeerLeaseResponse::default, |remaining| PeerLeaseResponse {
            ttl: remaining.ttl,
            granted_ttl: remaining.granted_ttl,
        });
        Ok(Response::new(answer))
    }
}

/// One stream of messages.
struct Receiving {
    shared: Arc<Shared>,
    member: Arc<Member>,
    lane: Lane,
    number: u64,
}

impl Receiving {
    /// Takes messages until the stream ends; `end` confirms an orderly end to the sender.
    async fn run(
        &self,
        mut stream: Streaming<PeerMessage>,
        mut replaced: oneshot::Receiver<()>,
        end: oneshot::Sender<()>,
    ) {
        let member = &*self.member;
        let received = self.shared.config.metrics.peer_received_bytes_total.with_label_values(&[&member.label]);
        let stopped = self.shared.over(member);
        let mut stopped = std::pin::pin!(stopped);
        loop {
            let message = tokio::select! {
                biased;
                () = &mut stopped => {
                    // The sender then closes its half. If this process ended before that, it would look like a crash.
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
                    member.heard();
                    self.take(member, message);
                }
                Ok(None) => {
                    // An error says that the caller has gone.
                    let _ = end.send(());
                    return;
                }
                Err(status) => return self.broken(member, &status),
            }
        }
    }

    fn take(&self, member: &Member, message: PeerMessage) {
        let (from, input) = (member.id, &self.shared.local.input);
        match message.message {
            Some(Message::Raft(message)) => input(Input::Peer(message)),
            Some(Message::Batch(batch)) => input(Input::Forwarded { from, batch }),
            Some(Message::Refused(BatchRefused { boot, number, why })) => {
                tracing::error!(by = %from, boot, number, why, "a batch of this member is refused");
                input(Input::BatchRefused { boot, number });
            }
            Some(Message::Digest(Digest { index, chain })) => input(Input::Digest { from, index, chain }),
            Some(Message::Offer(offer)) => {
                let offer = Offer { from, index: offer.index, term: offer.term };
                // A newer offer replaces an older one. A repeated one changes nothing while it is fetched.
                self.shared.wanted.send_replace(Some(offer));
            }
            Some(Message::Taken(taken)) => {
                // A full queue has only answers to former offers.
                let _ = member.taken.try_send((taken.index, taken.ok));
            }
            // A message of a newer member that this version does not know.
            None => {}
        }
    }

    fn broken(&self, member: &Member, status: &Status) {
        // A newer connection has replaced this one.
        if !member.is_current(self.lane, self.number) {
            return;
        }
        let why = status.message();
        tracing::warn!(member = member.label, lane = self.lane.name(), why, "another member's connection broke");
        self.shared.config.metrics.peer_received_failures_total.with_label_values(&[&member.label]).inc();
        self.shared.broke(member);
    }
}
