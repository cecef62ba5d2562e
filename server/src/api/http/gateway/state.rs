//! What all requests to the gateway share: the gRPC service, and the settings that follow from the flags.

use crate::api::connection::Limits;
use crate::api::grpc;
use crate::config::limits::{GATEWAY_MEMORY_SHARE, GATEWAY_RESPONSE_BYTES_MAX};
use crate::config::{Allowed, Config};
use mechi_core::limits::GRPC_OVERHEAD_BYTES;
use std::sync::Arc;

/// The state of the gateway's routes.
#[derive(Clone)]
pub(super) struct Gateway {
    pub(super) grpc: grpc::Service,
    /// The limits of the in-memory connections over which the gateway calls the gRPC service.
    pub(super) limits: Limits,
    /// `--cors`.
    pub(super) cors: Allowed,
    /// The host names that the operator has given to the member, and `localhost`.
    pub(super) known_hosts: Arc<[String]>,
    /// The maximum size of one response in a stream or a WebSocket, measured as protobuf.
    pub(super) response_bytes_max: usize,
    /// The maximum size of one request, measured as JSON.
    pub(super) request_bytes_max: usize,
}

impl Gateway {
    pub(super) fn new(grpc: grpc::Service, config: &Config) -> Self {
        // JSON may be twice as long as protobuf, because of base64 and the names of fields.
        let request_bytes_max = config.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES).saturating_mul(2);
        let response_bytes_max = (config.memory_limit / GATEWAY_MEMORY_SHARE).min(GATEWAY_RESPONSE_BYTES_MAX) as usize;

        Self {
            grpc,
            limits: Limits::new(config),
            cors: config.cors.clone(),
            known_hosts: known_hosts(config).into(),
            response_bytes_max,
            request_bytes_max,
        }
    }
}

fn known_hosts(config: &Config) -> Vec<String> {
    let mut hosts: Vec<String> = config.advertise_client_urls.iter().map(|url| url.host().to_owned()).collect();
    if let Allowed::Only(whitelist) = &config.host_whitelist {
        hosts.extend_from_slice(whitelist);
    }
    hosts.push("localhost".to_owned());
    hosts
}
