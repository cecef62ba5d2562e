//! The Election service, built on the queue of `lock_queue`.
//!
//! The oldest candidate is the election's leader, which has nothing to do with raft's. It *proclaims* a value by
//! writing it to its key.

use crate::api::grpc::lock_queue::{self, Changes, KeyRange, Winner};
use crate::api::grpc::response::{End, Pieces};
use crate::api::grpc::session::Session;
use crate::api::grpc::status::{Code, Status};
use crate::api::grpc::{frame, kv};
use bytes::Bytes;
use mechi_proto::etcdserverpb::{self as pb, request_op::Request as Op};
use mechi_proto::mvccpb::event::EventType;
use mechi_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use std::collections::VecDeque;

/// `Election.Campaign`: waits until the client leads.
pub async fn campaign(session: Session, request: CampaignRequest) -> Result<CampaignResponse, Status> {
    let CampaignRequest { name, lease, value } = request;
    let Winner { header, key, create_revision, lease } = lock_queue::win(session, &name, lease, value).await?;
    Ok(CampaignResponse { header, leader: Some(LeaderKey { name, key, rev: create_revision, lease }) })
}

/// `Election.Proclaim`: changes the leader's value.
pub async fn proclaim(session: Session, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
    let LeaderKey { key, rev: create_revision, lease, .. } = require_leader_key(request.leader)?;
    let put = pb::PutRequest { key: key.clone(), value: request.value, lease, ..Default::default() };

    let response = kv::txn(session, lock_queue::if_created_at(&key, create_revision, Op::RequestPut(put))).await?;
    if !response.succeeded {
        return Err(Status::new(Code::Unknown, "election: not leader"));
    }
    Ok(ProclaimResponse { header: response.header })
}

/// `Election.Resign`.
pub async fn resign(session: Session, request: ResignRequest) -> Result<ResignResponse, Status> {
    let LeaderKey { key, rev: create_revision, .. } = require_leader_key(request.leader)?;
    let response = kv::txn(session, lock_queue::remove_candidate(&key, create_revision)).await?;
    Ok(ResignResponse { header: response.header })
}

fn require_leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::new(Code::Unknown, r#""leader" field must be provided"#))
}

/// `Election.Leader`.
pub async fn leader(session: Session, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let mut found = read_leader(&session, &request.name).await?;
    let kv = found.kvs.pop().ok_or_else(|| Status::new(Code::Unknown, "election: no leader"))?;
    Ok(LeaderResponse { header: found.header, kv: Some(kv) })
}

/// Reads the leader's key-value. The result is empty if the election has no candidate.
async fn read_leader(session: &Session, name: &[u8]) -> Result<pb::RangeResponse, Status> {
    let success = vec![pb::RequestOp { request: Some(Op::RequestRange(lock_queue::find_oldest(name))) }];
    let response = kv::txn(session.clone(), pb::TxnRequest { success, ..Default::default() }).await?;
    Ok(lock_queue::range_of_txn(response))
}

/// `Election.Observe`: streams the leader and its proclamations, then the next leader, and so on.
pub async fn observe(session: Session, LeaderRequest { name }: LeaderRequest) -> Result<Pieces, Status> {
    let observer = Observer { session, name, leader_key: None, changes: None, ready: VecDeque::new() };
    Ok(Box::pin(futures_util::stream::try_unfold(observer, async |mut observer| {
        let response = observer.next().await?;
        Ok::<_, End>(Some((frame::encode(&response)?, observer)))
    })))
}

/// One stream of `Election.Observe`.
///
/// It reads the leader, and watches all candidates from that revision on. When the leader's key is deleted or the
/// watch is canceled, it starts over.
struct Observer {
    session: Session,
    name: Bytes,
    /// `None` while the election has no candidate.
    leader_key: Option<Bytes>,
    /// The watch on all candidates; `None` if the leader must be read.
    changes: Option<Changes>,
    /// The responses that have not been sent yet.
    ready: VecDeque<LeaderResponse>,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(response);
            }
            match self.changes.take() {
                None => self.read_and_watch().await?,
                Some(changes) => self.follow(changes).await?,
            }
        }
    }

    /// Reads the leader, and starts the watch.
    async fn read_and_watch(&mut self) -> Result<(), Status> {
        self.session.refresh_caller().await;
        let mut found = read_leader(&self.session, &self.name).await?;

        self.leader_key = None;
        if let Some(kv) = found.kvs.pop() {
            self.leader_key = Some(kv.key.clone());
            self.ready.push_back(LeaderResponse { header: found.header, kv: Some(kv) });
        }

        let candidates = [KeyRange::of_candidates(&self.name)];
        let changes = Changes::after(&self.session, lock_queue::header_revision(&found), &candidates).await?;
        self.changes = Some(changes);
        Ok(())
    }

    /// Waits for the next events, and queues a response for each write by the leader. If the leader's key is deleted or
    /// the watch is canceled, the watch is dropped, so that the leader is read again.
    async fn follow(&mut self, mut changes: Changes) -> Result<(), Status> {
        let Some(events) = changes.next().await? else { return Ok(()) };

        for event in events {
            let is_deletion = event.r#type() == EventType::Delete;
            let kv = event.kv.unwrap_or_default();

            // If the election had no candidate, the first candidate to appear is the leader.
            let leader_key = self.leader_key.get_or_insert_with(|| kv.key.clone());
            if kv.key != *leader_key {
                continue;
            }
            if is_deletion {
                return Ok(());
            }

            let header = Some(self.session.server.member.header(kv.mod_revision));
            self.ready.push_back(LeaderResponse { header, kv: Some(kv) });
        }

        self.changes = Some(changes);
        Ok(())
    }
}
