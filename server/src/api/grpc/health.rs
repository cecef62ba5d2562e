//! The standard gRPC health service. As with etcd, the empty service name stands for the whole server.

use crate::api::grpc::frame;
use crate::api::grpc::response::{End, Pieces};
use crate::api::grpc::server::Server;
use crate::api::grpc::status::Status;
use futures_util::{StreamExt, stream};
use mechi_proto::health::health_check_response::ServingStatus;
use mechi_proto::health::{HealthCheckRequest, HealthCheckResponse};
use std::sync::Arc;

/// A pseudo-service that is reported as serving only if the member runs with `--insecure-peers`. `mechictl security
/// status` queries it to detect that flag.
const INSECURE_PEERS: &str = "mechi.v1.InsecurePeers";

/// `Health.Check`.
pub async fn check(server: Arc<Server>, request: HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
    match serving_status(&server, &request) {
        ServingStatus::Serving => Ok(response(ServingStatus::Serving)),
        _ => Err(Status::unknown_health_service()),
    }
}

/// `Health.Watch`: sends the current status, and then nothing until the server stops or the client leaves.
pub async fn watch(server: Arc<Server>, request: HealthCheckRequest) -> Result<Pieces, Status> {
    let first = frame::encode(&response(serving_status(&server, &request))).map_err(End::from);
    Ok(Box::pin(stream::iter([first]).chain(stream::pending())))
}

fn serving_status(server: &Server, request: &HealthCheckRequest) -> ServingStatus {
    let is_known = match request.service.as_str() {
        "" => true,
        INSECURE_PEERS => server.options.insecure_peers,
        _ => false,
    };
    if is_known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}
