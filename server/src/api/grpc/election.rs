//! The Election service.

use crate::api::grpc::answer::{End, Pieces};
use crate::api::grpc::candidates::{self, Changes, Winner};
use crate::api::grpc::status::{Code, Status};
use crate::api::grpc::{Session, frame, kv};
use bytes::Bytes;
use mechi_proto::etcdserverpb::{self as pb, request_op::Request as Op};
use mechi_proto::mvccpb::event::EventType;
use mechi_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use std::collections::VecDeque;

/// `Election.Campaign`.
pub async fn campaign(session: Session, request: CampaignRequest) -> Result<CampaignResponse, Status> {
    let CampaignRequest { name, lease, value } = request;
    let Winner { header, key, create_revision: rev, lease } = candidates::win(session, &name, lease, value).await?;
    Ok(CampaignResponse { header, leader: Some(LeaderKey { name, key, rev, lease }) })
}

/// `Election.Proclaim`.
pub async fn proclaim(session: Session, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
    let LeaderKey { key, rev, lease, .. } = required(request.leader)?;
    let put = pb::PutRequest { key: key.clone(), value: request.value, lease, ..Default::default() };
    match kv::txn(session, candidates::if_created(&key, rev, Op::RequestPut(put))).await? {
        done if done.succeeded => Ok(ProclaimResponse { header: done.header }),
        _ => Err(Status::new(Code::Unknown, "election: not leader")),
    }
}

/// `Election.Resign`.
pub async fn resign(session: Session, request: ResignRequest) -> Result<ResignResponse, Status> {
    let LeaderKey { key, rev, .. } = required(request.leader)?;
    Ok(ResignResponse { header: kv::txn(session, candidates::removal(&key, rev)).await?.header })
}

/// `Election.Leader`.
pub async fn leader(session: Session, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let mut found = read_leader(&session, &request.name).await?;
    let kv = found.kvs.pop().ok_or_else(|| Status::new(Code::Unknown, "election: no leader"))?;
    Ok(LeaderResponse { header: found.header, kv: Some(kv) })
}

/// `Election.Observe`: the leader, its proclamations, and then the next leader.
pub async fn observe(session: Session, LeaderRequest { name }: LeaderRequest) -> Result<Pieces, Status> {
    let observer = Observer { session, name, leader: None, changes: None, ready: VecDeque::new() };
    Ok(Box::pin(futures_util::stream::try_unfold(observer, async |mut observer| {
        Ok::<_, End>(Some((frame::encode(&observer.next().await?)?, observer)))
    })))
}

struct Observer {
    session: Session,
    name: Bytes,
    /// The leader's key, if there is one.
    leader: Option<Bytes>,
    /// The changes of all candidates; `None` if the leader must be read.
    changes: Option<Changes>,
    /// The answers for one response of the watch.
    ready: VecDeque<LeaderResponse>,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(response);
            }
            self.changes = match self.changes.take() {
                None => Some(self.read().await?),
                Some(mut changes) => self.follow(&mut changes).await?.then_some(changes),
            };
        }
    }

    async fn read(&mut self) -> Result<Changes, Status> {
        self.session.refresh().await;
        let mut found = read_leader(&self.session, &self.name).await?;
        self.leader = found.kvs.first().map(|kv| kv.key.clone());
        self.ready.extend(found.kvs.pop().map(|kv| LeaderResponse { header: found.header, kv: Some(kv) }));
        let all = candidates::oldest(&self.name);
        Ok(Changes::after(&self.session, candidates::revision(&found), &[(all.key, all.range_end)]).await?)
    }

    /// Takes the next events; returns whether the leader is still known.
    async fn follow(&mut self, changes: &mut Changes) -> Result<bool, Status> {
        let Some(events) = changes.next().await? else { return Ok(false) };
        for event in events {
            let (kind, kv) = (event.r#type(), event.kv.unwrap_or_default());
            // The first candidate of an empty election leads.
            if *self.leader.get_or_insert_with(|| kv.key.clone()) != kv.key {
                continue;
            }
            if kind == EventType::Delete {
                return Ok(false);
            }
            let header = Some(self.session.server.member.header(kv.mod_revision));
            self.ready.push_back(LeaderResponse { header, kv: Some(kv) });
        }
        Ok(true)
    }
}

async fn read_leader(session: &Session, name: &[u8]) -> Result<pb::RangeResponse, Status> {
    let success = vec![pb::RequestOp { request: Some(Op::RequestRange(candidates::oldest(name))) }];
    kv::txn(session.clone(), pb::TxnRequest { success, ..Default::default() }).await.map(candidates::range_in)
}

fn required(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::new(Code::Unknown, r#""leader" field must be provided"#))
}
