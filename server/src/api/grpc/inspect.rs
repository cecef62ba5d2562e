//! The Usage service: what fills the store, and who loads this member.

use crate::api::grpc::Session;
use crate::api::grpc::status::Status;
use crate::fairness::Class;
use mechi_proto::mechi::v1::{InspectRequest, InspectResponse, inspect_request::Topic};

/// `Usage.Inspect`; it takes seats as a list does.
pub async fn inspect(session: Session, request: InspectRequest) -> Result<InspectResponse, Status> {
    let (member, queues) = (&session.server.member, session.queues());
    queues.check_room(Class::List)?;
    match &request.topic {
        Some(Topic::Space(request)) => {
            member.linearize().await?;
            let (revision, space) = member.space(&session.caller, request, Some(&queues)).await?;
            Ok(InspectResponse { header: Some(member.header(revision)), space: Some(space), load: None })
        }
        Some(Topic::Load(_)) => {
            member.permit(&session.caller, &request)?;
            let load = member.load(&queues).await?;
            Ok(InspectResponse { header: Some(member.header(0)), space: None, load: Some(load) })
        }
        None => Err(Status::unimplemented("Inspect knows the topics space and load")),
    }
}
