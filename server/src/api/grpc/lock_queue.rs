//! The queue behind a lock or an election.
//!
//! Each *candidate* creates the key `NAME/LEASE`, attached to its lease. The candidate whose key is the oldest holds
//! the lock, or leads the election. Any other candidate watches only its predecessor, so a release wakes one waiter
//! rather than all of them. etcd's client libraries use the same keys, so they and these services can share a lock.
//!
//! A key that is deleted and created again belongs to another candidate. So every txn on a candidate's key compares its
//! create revision. All reads and writes are made with the calling user's permissions.

use crate::api::grpc::session::Session;
use crate::api::grpc::status::{Code, Status};
use crate::api::grpc::{kv, lease};
use crate::watch::WatchStream;
use bytes::Bytes;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::Event;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use prost::Message;

/// The TTL of the lease that a candidate gets if its request names no lease, as in etcd.
const DEFAULT_TTL_SECONDS: i64 = 60;

/// The create revision that a comparison sees for a key that does not exist.
const ABSENT: i64 = 0;

/// A candidate that has become the oldest.
pub(super) struct Winner {
    pub(super) header: Option<pb::ResponseHeader>,
    pub(super) key: Bytes,
    pub(super) create_revision: i64,
    pub(super) lease: i64,
}

/// Adds a candidate, and waits until it is the oldest. If the wait fails or is canceled, the candidate is withdrawn.
pub(super) async fn win(mut session: Session, name: &[u8], mut lease: i64, value: Bytes) -> Result<Winner, Status> {
    if lease == 0 {
        lease = lease::grant(session.clone(), pb::LeaseGrantRequest { ttl: DEFAULT_TTL_SECONDS, id: 0 }).await?.id;
    }
    let key = candidate_key(name, lease);
    let put = pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };

    // If this future were dropped during the txn, the key would be created and never withdrawn. So the txn runs in a
    // separate task, which always finishes. If this future is gone by then, the task's result is dropped, and its
    // `Withdrawal` removes the key.
    let enqueuing = tokio::spawn(enqueue(session.clone(), put.clone()));
    let Enqueued { create_revision, existing_value, mut withdrawal } =
        enqueuing.await.map_err(|_| Error::Stopped)??;

    // A candidate that was in the queue already keeps its place, and gets the new value.
    if existing_value.is_some_and(|existing| existing != value) {
        kv::txn(session.clone(), if_created_at(&key, create_revision, Op::RequestPut(put))).await?;
    }

    let header = wait_until_oldest(&mut session, name, &key, create_revision).await?;
    withdrawal.cancel();
    Ok(Winner { header, key, create_revision, lease })
}

/// The key `NAME/LEASE`. The lease is in hexadecimal as Go prints it, so a negative one has a sign.
fn candidate_key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let suffix = format!("/{sign}{:x}", lease.unsigned_abs());
    Bytes::from([name, suffix.as_bytes()].concat())
}

/// A candidate whose key exists.
struct Enqueued {
    create_revision: i64,
    /// The key's value, if the key existed before this call.
    existing_value: Option<Bytes>,
    withdrawal: Withdrawal,
}

/// Creates a candidate's key with `put`, unless it exists.
async fn enqueue(session: Session, put: pb::PutRequest) -> Result<Enqueued, Status> {
    let key = put.key.clone();
    let read_existing = Op::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
    let create_or_read = pb::TxnRequest {
        failure: vec![pb::RequestOp { request: Some(read_existing) }],
        ..if_created_at(&key, ABSENT, Op::RequestPut(put))
    };
    let found = range_of_txn(kv::txn(session.clone(), create_or_read).await?);

    // If the key already existed, this call must not withdraw it, because an earlier call may hold the lock with it.
    if let Some(existing) = found.kvs.first() {
        return Ok(Enqueued {
            create_revision: existing.create_revision,
            existing_value: Some(existing.value.clone()),
            withdrawal: Withdrawal { pending: None },
        });
    }

    let create_revision = header_revision(&found);
    let pending = Some(Removal { session, txn: remove_candidate(&key, create_revision) });
    Ok(Enqueued { create_revision, existing_value: None, withdrawal: Withdrawal { pending } })
}

/// Waits until no candidate is older than the one with `key`. Returns the header of the read that found no older
/// candidate.
///
/// # Errors
///
/// The candidate's own key is gone, or a read or a watch fails.
async fn wait_until_oldest(
    session: &mut Session,
    name: &[u8],
    key: &Bytes,
    create_revision: i64,
) -> Result<Option<pb::ResponseHeader>, Status> {
    let find_predecessor = pb::RangeRequest {
        sort_order: SortOrder::Descend.into(),
        max_create_revision: create_revision - 1,
        ..find_oldest(name)
    };

    loop {
        let txn = if_created_at(key, create_revision, Op::RequestRange(find_predecessor.clone()));
        let response = kv::txn(session.clone(), txn).await?;
        if !response.succeeded {
            return Err(Status::new(Code::Unknown, "mutex: session is expired"));
        }
        let found = range_of_txn(response);
        let Some(predecessor) = found.kvs.first() else { return Ok(found.header) };

        // Look again when the predecessor or the candidate's own key changes, or when the watch ends.
        let watched = [KeyRange::single(&predecessor.key), KeyRange::single(key)];
        let mut changes = Changes::after(session, header_revision(&found), &watched).await?;
        changes.next().await?;
        drop(changes);

        session.refresh_caller().await;
    }
}

/// A guard that removes a candidate's key when the guard is dropped. If the removal fails, the key is deleted when its
/// lease expires.
struct Withdrawal {
    pending: Option<Removal>,
}

/// The txn that removes a candidate, and the session in which to run it.
struct Removal {
    session: Session,
    txn: pb::TxnRequest,
}

impl Withdrawal {
    /// Leaves the key in place.
    fn cancel(&mut self) {
        self.pending = None;
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        if let Some(Removal { mut session, txn }) = self.pending.take() {
            tokio::spawn(async move {
                session.refresh_caller().await;
                kv::txn(session, txn).await
            });
        }
    }
}

/// The range request that finds the oldest candidate.
pub(super) fn find_oldest(name: &[u8]) -> pb::RangeRequest {
    let KeyRange { key, range_end } = KeyRange::of_candidates(name);
    pb::RangeRequest {
        key,
        range_end,
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        limit: 1,
        ..Default::default()
    }
}

/// A txn that runs `op` if `key` has this `create_revision`.
pub(super) fn if_created_at(key: &Bytes, create_revision: i64, op: Op) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: key.clone(),
        target: pb::compare::CompareTarget::Create.into(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(create_revision)),
        ..Default::default()
    };
    pb::TxnRequest { compare: vec![compare], success: vec![pb::RequestOp { request: Some(op) }], failure: Vec::new() }
}

/// A txn that deletes a candidate's key, unless the key has been deleted and created again since `create_revision`.
pub(super) fn remove_candidate(key: &Bytes, create_revision: i64) -> pb::TxnRequest {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    if_created_at(key, create_revision, Op::RequestDeleteRange(delete))
}

/// The range that a txn has read, with the txn's header. It is empty if the txn has read none.
pub(super) fn range_of_txn(mut txn: pb::TxnResponse) -> pb::RangeResponse {
    match txn.responses.pop().and_then(|op| op.response) {
        Some(pb::response_op::Response::ResponseRange(range)) => pb::RangeResponse { header: txn.header, ..range },
        _ => pb::RangeResponse { header: txn.header, ..Default::default() },
    }
}

pub(super) fn header_revision(range: &pb::RangeResponse) -> i64 {
    range.header.map_or(0, |header| header.revision)
}

/// One key or a range of keys, in the form of etcd's requests.
pub(super) struct KeyRange {
    key: Bytes,
    range_end: Bytes,
}

impl KeyRange {
    fn single(key: &Bytes) -> Self {
        Self { key: key.clone(), range_end: Bytes::new() }
    }

    /// All keys with the prefix `NAME/`. The range ends at `NAME0`, because the character `0` follows `/` in ASCII.
    pub(super) fn of_candidates(name: &[u8]) -> Self {
        Self { key: [name, b"/"].concat().into(), range_end: [name, b"0"].concat().into() }
    }
}

/// An internal watch stream, whose events go to a handler instead of a client.
pub(super) struct Changes {
    stream: WatchStream,
}

impl Changes {
    /// Watches `ranges` for changes after `revision`.
    pub(super) async fn after(session: &Session, revision: i64, ranges: &[KeyRange]) -> Result<Self, Error> {
        let stream = session.open_watch_stream();
        stream.requests.identify(session.caller.clone()).await.map_err(|_| Error::Stopped)?;

        for range in ranges {
            let create = pb::WatchCreateRequest {
                key: range.key.clone(),
                range_end: range.range_end.clone(),
                start_revision: revision + 1,
                ..Default::default()
            };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            stream.requests.send(pb::WatchRequest { request_union }).await.map_err(|_| Error::Stopped)?;
        }
        Ok(Self { stream })
    }

    /// Waits for the next events. Returns `None` if a compaction or a change of permissions has canceled the watch.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Event>>, Status> {
        loop {
            let message = self.stream.responses.recv().await.ok_or(Error::Stopped)?;
            let response = pb::WatchResponse::decode(&message.pieces.concat()[..]).map_err(Status::bug)?;
            if response.canceled {
                return Ok(None);
            }
            if !response.events.is_empty() {
                return Ok(Some(response.events));
            }
        }
    }
}
