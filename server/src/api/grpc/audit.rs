//! The Audit service: who changed a key, and when.

use crate::api::grpc::session::Session;
use crate::api::grpc::status::Status;
use mechi_core::outcome::Error;
use mechi_proto::mechi::v1::{HistoryRequest, HistoryResponse, RevisionsRequest, RevisionsResponse};

/// `Audit.History`. The read is linearizable.
pub async fn history(session: Session, request: HistoryRequest) -> Result<HistoryResponse, Status> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey.into());
    }
    Ok(session.server.member.history(&session.caller, &request).await?)
}

/// `Audit.Revisions`. The read is linearizable.
pub async fn revisions(session: Session, request: RevisionsRequest) -> Result<RevisionsResponse, Status> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey.into());
    }
    Ok(session.server.member.revisions(&session.caller, &request, &session.queues()).await?)
}
