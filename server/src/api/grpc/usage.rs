//! The Usage service: which keys fill the store, and which clients cause this member's load.

use super::response_header::CURRENT_REVISION;
use crate::admission::fair_queue::Class;
use crate::api::grpc::session::Session;
use crate::api::grpc::status::Status;
use mechi_proto::mechi::v1::{InspectRequest, InspectResponse, inspect_request::Topic};

/// `Usage.Inspect`. It waits in the fair queues as a list of keys does.
pub async fn inspect(session: Session, request: InspectRequest) -> Result<InspectResponse, Status> {
    let member = &session.server.member;
    let queues = session.queues();
    queues.check_room(Class::List)?;

    match &request.topic {
        Some(Topic::Space(space_request)) => {
            member.linearize().await?;
            let (revision, space) = member.space(&session.caller, space_request, Some(&queues)).await?;
            Ok(InspectResponse { header: Some(member.header(revision)), space: Some(space), load: None })
        }
        Some(Topic::Load(_)) => {
            member.permit(&session.caller, &request)?;
            let mut load = member.load(&queues).await?;
            load.backup_place.clone_from(&session.server.options.backup_place);
            Ok(InspectResponse { header: Some(member.header(CURRENT_REVISION)), space: None, load: Some(load) })
        }
        None => Err(Status::unimplemented("Inspect knows the topics space and load")),
    }
}
