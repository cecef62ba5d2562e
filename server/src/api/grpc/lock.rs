//! The Lock service: a mutex for clients, built on the queue of `lock_queue`.

use crate::api::grpc::session::Session;
use crate::api::grpc::status::Status;
use crate::api::grpc::{kv, lock_queue};
use bytes::Bytes;
use mechi_proto::etcdserverpb::DeleteRangeRequest;
use mechi_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

/// `Lock.Lock`. The header's revision grows from one holder to the next, so it serves as a fencing token.
pub async fn lock(session: Session, request: LockRequest) -> Result<LockResponse, Status> {
    let holder = lock_queue::win(session, &request.name, request.lease, Bytes::new()).await?;
    Ok(LockResponse { header: holder.header, key: holder.key })
}

/// `Lock.Unlock`.
pub async fn unlock(session: Session, UnlockRequest { key }: UnlockRequest) -> Result<UnlockResponse, Status> {
    let deleted = kv::delete_range(session, DeleteRangeRequest { key, ..Default::default() }).await?;
    Ok(UnlockResponse { header: deleted.header })
}
