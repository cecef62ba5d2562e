//! The routes that report on the member: its metrics, its version, `/debug/vars`, and its view of the cluster.

use super::responses::{self, method_not_allowed, plain_text};
use super::state::Shared;
use crate::config::{CLUSTER_VERSION, ETCD_VERSION};
use crate::member::peer_info;
use crate::telemetry::metrics::process::open_files_limit;
use axum::Router;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use serde_json::{Value, json};

pub(super) fn metrics_route() -> Router<Shared> {
    Router::new().route("/metrics", any(metrics))
}

pub(super) fn client_routes() -> Router<Shared> {
    Router::new().route("/version", get(version).fallback(method_not_allowed)).route("/debug/vars", get(debug_vars))
}

pub(super) fn peer_routes() -> Router<Shared> {
    Router::new()
        .route("/version", get(version).fallback(method_not_allowed))
        .route("/members", get(members).fallback(method_not_allowed))
        .route(peer_info::PATH, get(cluster_info).fallback(method_not_allowed))
        .route(&format!("{}/{{member}}", peer_info::REACHED_PATH), get(progress).fallback(method_not_allowed))
}

async fn metrics(State(shared): State<Shared>) -> Response {
    let text = shared.render_metrics();
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

async fn version() -> Response {
    // Clients parse these versions, so they must contain only digits and dots.
    responses::json(format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{CLUSTER_VERSION}","storage":"{CLUSTER_VERSION}"}}"#
    ))
}

async fn debug_vars(State(shared): State<Shared>) -> Response {
    let status = (shared.member.status)();
    // The arguments are left out, because they may contain a password.
    let program = std::env::args().next().unwrap_or_default();

    let variables = json!({
        "cmdline": [program],
        "file_descriptor_limit": open_files_limit(),
        "raft.status": {
            "term": status.term,
            "commit": status.committed_index,
            "applied": status.applied_index,
            "lead": format!("{:x}", status.leader),
        },
    });
    responses::json(format!("{variables:#}\n"))
}

/// Lists the members in etcd's form.
async fn members(State(shared): State<Shared>) -> Response {
    match (shared.member.members)() {
        Ok(members) => {
            let list = Value::Array(members.iter().map(member_json).collect());
            responses::json(format!("{list}\n"))
        }
        Err(error) => unavailable(&error),
    }
}

fn member_json(member: &pb::Member) -> Value {
    let mut object = json!({ "id": member.id, "peerURLs": member.peer_ur_ls });
    if !member.name.is_empty() {
        object["name"] = json!(member.name);
    }
    object["clientURLs"] = json!(member.client_ur_ls);
    if member.is_learner {
        object["isLearner"] = json!(true);
    }
    object
}

async fn cluster_info(State(shared): State<Shared>) -> Response {
    json_or_unavailable((shared.member.cluster)())
}

/// Tells how far the leader has replicated its log to a member.
async fn progress(State(shared): State<Shared>, Path(member_id): Path<u64>) -> Response {
    json_or_unavailable((shared.member.reached)(member_id).await)
}

fn json_or_unavailable<T: serde::Serialize>(result: Result<T, Error>) -> Response {
    let value = match result {
        Ok(value) => value,
        Err(error) => return unavailable(&error),
    };

    match serde_json::to_string(&value) {
        Ok(text) => responses::json(text),
        Err(error) => plain_text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

/// The status 503, after which the caller may retry later or at another member.
fn unavailable(error: &Error) -> Response {
    plain_text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"))
}
