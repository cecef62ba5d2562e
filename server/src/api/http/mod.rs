//! The plain HTTP routes: health checks, metrics, versions and the JSON gateway, with etcd's paths, codes and bodies.
//!
//! Each kind of listener has a router of its own, which this file puts together. [`health`] serves `/health`, `/livez`
//! and `/readyz`; [`info`] serves `/metrics`, `/version` and the like; `report` serves the member's report;
//! [`gateway`] serves `/v3/…`. On client URLs, [`host_check`] runs before all of them.

mod responses;
mod state;
pub mod health;
pub mod info;
mod report;
pub mod gateway;
pub mod host_check;

pub use state::{Asker, Member, Shared};

use axum::Router;
use responses::not_found;

/// The HTTP router for client URLs, which also serve gRPC, and for `--listen-client-http-urls`.
pub fn client_router(shared: Shared, gateway: Router) -> Router {
    let routes = health::routes().merge(info::metrics_route()).merge(info::client_routes());
    let routes = routes.merge(report::client_route()).fallback(not_found);
    let router = routes.with_state(shared.clone()).merge(gateway);
    host_check::guard(router, shared)
}

/// The router of metrics URLs: health checks, metrics and the report.
pub fn metrics_router(shared: Shared) -> Router {
    health::routes().merge(info::metrics_route()).merge(report::metrics_route()).fallback(not_found).with_state(shared)
}

/// The router of peer URLs: the version, and what members ask each other outside of raft.
pub fn peer_router(shared: Shared) -> Router {
    info::peer_routes().fallback(not_found).with_state(shared)
}

#[cfg(test)]
mod tests;
