//! The standard gRPC health service; as with etcd, the empty name stands for the server as a whole.

use crate::api::grpc::answer::{End, Pieces};
use crate::api::grpc::status::Status;
use crate::api::grpc::{Server, frame};
use futures_util::{StreamExt, stream};
use mechi_proto::health::health_check_response::ServingStatus;
use mechi_proto::health::{HealthCheckRequest, HealthCheckResponse};
use std::sync::Arc;

/// A service that is known only to a member with `--insecure-peers`. `mechictl security status` asks for it.
const INSECURE_PEERS: &str = "mechi.v1.InsecurePeers";

/// `Health.Check`.
pub async fn check(server: Arc<Server>, request: HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
    match serving(&server, &request) {
        ServingStatus::Serving => Ok(response(ServingStatus::Serving)),
        _ => Err(Status::unknown_health_service()),
    }
}

/// `Health.Watch`: the state now, then silence until the server stops or the client leaves.
pub async fn watch(server: Arc<Server>, request: HealthCheckRequest) -> Result<Pieces, Status> {
    let now = frame::encode(&response(serving(&server, &request))).map_err(End::from);
    Ok(Box::pin(stream::iter([now]).chain(stream::pending())))
}

fn serving(server: &Server, request: &HealthCheckRequest) -> ServingStatus {
    let is_known = request.service.is_empty() || (request.service == INSECURE_PEERS && server.options.insecure_peers);
    if is_known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}
