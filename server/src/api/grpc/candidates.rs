//! The queue behind a lock or an election: each candidate has the key `NAME/LEASE`, and the oldest key wins.
//!
//! etcd's client libraries use the same keys, so they and these services can share a lock. All reads and writes are made for
//! the calling user.

use crate::api::grpc::status::{Code, Status};
use crate::api::grpc::{Session, kv, lease};
use crate::watch::WatchStream;
use bytes::Bytes;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::Event;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use prost::Message;

/// Seconds of the lease that a candidate gets if it brings none (etcd: 60).
const SESSION_TTL: i64 = 60;

/// A candidate that has become the oldest.
pub(super) struct Winner {
    pub(super) header: Option<pb::ResponseHeader>,
    pub(super) key: Bytes,
    pub(super) create_revision: i64,
    pub(super) lease: i64,
}

/// Adds a candidate, and waits until it is the oldest. If the client gives up or there is an error, the candidate is removed.
pub(super) async fn win(mut session: Session, name: &[u8], mut lease: i64, value: Bytes) -> Result<Winner, Status> {
    if lease == 0 {
        lease = lease::grant(session.clone(), pb::LeaseGrantRequest { ttl: SESSION_TTL, id: 0 }).await?.id;
    }
    // Go writes a negative number with a sign.
    let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
    let key = Bytes::from([name, suffix.as_bytes()].concat());
    let put = Op::RequestPut(pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() });
    let own = Op::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
    let request =
        pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(own) }], ..if_created(&key, 0, put.clone()) };
    // In a task of its own: if the client gives up meanwhile, the key is still created, and the task then drops the withdrawal.
    let entering = tokio::spawn(enter(session.clone(), key.clone(), request));
    let (entered, mut withdrawal) = entering.await.map_err(|_| Error::Stopped)??;
    let create_revision = entered.kvs.first().map_or(revision(&entered), |kv| kv.create_revision);
    if entered.kvs.first().is_some_and(|kv| kv.value != value) {
        kv::txn(session.clone(), if_created(&key, create_revision, put)).await?;
    }
    let newest_older = pb::RangeRequest {
        sort_order: SortOrder::Descend.into(),
        max_create_revision: create_revision - 1,
        ..oldest(name)
    };
    loop {
        let read =
            kv::txn(session.clone(), if_created(&key, create_revision, Op::RequestRange(newest_older.clone()))).await?;
        if !read.succeeded {
            return Err(Status::new(Code::Unknown, "mutex: session is expired"));
        }
        let older = range_in(read);
        let Some(predecessor) = older.kvs.first() else {
            withdrawal.0 = None;
            return Ok(Winner { header: older.header, key, create_revision, lease });
        };
        let keys = [&predecessor.key, &key].map(|key| (key.clone(), Bytes::new()));
        Changes::after(&session, revision(&older), &keys).await?.next().await?;
        session.refresh().await;
    }
}

/// Runs the txn that creates `key`. A key that existed is never withdrawn: an earlier call may hold the lock with it.
async fn enter(
    session: Session,
    key: Bytes,
    request: pb::TxnRequest,
) -> Result<(pb::RangeResponse, Withdrawal), Status> {
    let existing = range_in(kv::txn(session.clone(), request).await?);
    let withdrawal = Withdrawal(existing.kvs.is_empty().then(|| (session, removal(&key, revision(&existing)))));
    Ok((existing, withdrawal))
}

/// Sends its txn when it is dropped. If that fails, the key ends with its lease.
struct Withdrawal(Option<(Session, pb::TxnRequest)>);

impl Drop for Withdrawal {
    fn drop(&mut self) {
        if let Some((mut session, request)) = self.0.take() {
            tokio::spawn(async move {
                session.refresh().await;
                kv::txn(session, request).await
            });
        }
    }
}

/// The range that finds the oldest candidate.
pub(super) fn oldest(name: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, b"0"].concat().into(),
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        limit: 1,
        ..Default::default()
    }
}

/// A txn that does `op` if `key` was created at `revision`; with 0, if it does not exist.
pub(super) fn if_created(key: &Bytes, revision: i64, op: Op) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: key.clone(),
        target: pb::compare::CompareTarget::Create.into(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(revision)),
        ..Default::default()
    };
    pb::TxnRequest { compare: vec![compare], success: vec![pb::RequestOp { request: Some(op) }], failure: Vec::new() }
}

/// A txn that removes a candidate, but no later one with the same key.
pub(super) fn removal(key: &Bytes, create_revision: i64) -> pb::TxnRequest {
    if_created(
        key,
        create_revision,
        Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() }),
    )
}

/// The range that a txn has read, empty if it read none, with the txn's header.
pub(super) fn range_in(mut txn: pb::TxnResponse) -> pb::RangeResponse {
    match txn.responses.pop().and_then(|op| op.response) {
        Some(pb::response_op::Response::ResponseRange(range)) => pb::RangeResponse { header: txn.header, ..range },
        _ => pb::RangeResponse { header: txn.header, ..Default::default() },
    }
}

pub(super) fn revision(range: &pb::RangeResponse) -> i64 {
    range.header.map_or(0, |header| header.revision)
}

/// A watch within this member.
pub(super) struct Changes(WatchStream);

impl Changes {
    /// Watches ranges (key and end) after `revision`.
    pub(super) async fn after(session: &Session, revision: i64, ranges: &[(Bytes, Bytes)]) -> Result<Self, Error> {
        let stream = session.server.member.watch(session.origin.named.clone(), session.origin.outbox.clone());
        stream.requests.identify(session.caller.clone()).await.map_err(|_| Error::Stopped)?;
        for (key, range_end) in ranges.iter().cloned() {
            let create = pb::WatchCreateRequest { key, range_end, start_revision: revision + 1, ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            stream.requests.send(pb::WatchRequest { request_union }).await.map_err(|_| Error::Stopped)?;
        }
        Ok(Self(stream))
    }

    /// The next events; `None` if the watch has ended, by a compaction or a change of permissions.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Event>>, Status> {
        loop {
            let message = self.0.responses.recv().await.ok_or(Error::Stopped)?;
            let response = pb::WatchResponse::decode(&message.pieces.concat()[..]).map_err(Status::bug)?;
            if response.canceled || !response.events.is_empty() {
                return Ok((!response.canceled).then_some(response.events));
            }
        }
    }
}
