//! The Lock service.

use crate::api::grpc::status::Status;
use crate::api::grpc::{Session, candidates, kv};
use bytes::Bytes;
use mechi_proto::etcdserverpb::DeleteRangeRequest;
use mechi_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

/// `Lock.Lock`. The revision in the header is higher for each next holder, and so serves as a fencing token.
pub async fn lock(session: Session, request: LockRequest) -> Result<LockResponse, Status> {
    let holder = candidates::win(session, &request.name, request.lease, Bytes::new()).await?;
    Ok(LockResponse { header: holder.header, key: holder.key })
}

/// `Lock.Unlock`.
pub async fn unlock(session: Session, UnlockRequest { key }: UnlockRequest) -> Result<UnlockResponse, Status> {
    let deleted = kv::delete_range(session, DeleteRangeRequest { key, ..Default::default() }).await?;
    Ok(UnlockResponse { header: deleted.header })
}
