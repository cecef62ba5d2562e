//! Answers the requests of [`super::peers`] on this member's peer URLs, during a takeover and after it.

use super::directory::{Directory, STATES};
use super::peers::{Answer, HOST, PATH, PROCESS_PATH, Published};
use crate::api::current_member::CurrentMember;
use crate::config::Config;
use crate::member::peer_info;
use crate::member::peer_probe::STILL_ETCD_STATUS;
use crate::storage::recovery::identity::Identity;
use axum::Router;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{HeaderMap, StatusCode, header};
use std::path::PathBuf;
use tokio::task::spawn_blocking;

/// The peer routes during a takeover. Requests from etcd members get 404 rather than 403, which etcd would interpret as
/// its own removal from the cluster.
pub(super) fn router(directory: &Directory, published: Published) -> Router {
    let standing = move || async move {
        let standing = published.lock().clone();
        match standing {
            Some(standing) => Ok(json(&Answer { standing, started: None })),
            None => Err(StatusCode::SERVICE_UNAVAILABLE),
        }
    };

    let folder = directory.path(STATES);
    let file = move |Path(name): Path<String>, headers: HeaderMap| read_file(folder, name, headers);

    Router::new()
        .route(PATH, get(standing))
        .route(PROCESS_PATH, get(|| async { peer_info::PROCESS.to_string() }))
        .route(&format!("{PATH}/{{name}}"), get(file))
        // This status tells a probing member that the data directory here is still etcd's.
        .route(peer_info::PATH, get(|| async { StatusCode::from_u16(STILL_ETCD_STATUS).expect("it has three digits") }))
}

/// Reads one file of a converted snapshot for a peer.
async fn read_file(folder: PathBuf, name: String, headers: HeaderMap) -> Result<Vec<u8>, StatusCode> {
    let is_plain_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    let is_from_member = headers.get(header::HOST).is_some_and(|host| host == HOST);
    if !is_plain_name || !is_from_member {
        return Err(StatusCode::NOT_FOUND);
    }

    match spawn_blocking(move || std::fs::read(folder.join(name))).await {
        Ok(Ok(content)) => Ok(content),
        _ => Err(StatusCode::NOT_FOUND),
    }
}

/// The peer route that a member keeps serving after its takeover. Members that are replaced later learn from it which
/// log was chosen.
pub fn announce(config: &Config, current: &CurrentMember) -> Router {
    let directory = Directory::new(config);
    let standing = directory.record().ok().flatten().and_then(|record| record.standing);
    let identity = Identity::load(&directory.disk).ok().flatten();
    let (Some(standing), Some(identity)) = (standing, identity) else { return Router::new() };
    if identity.cluster_id != standing.cluster || identity.member_id != standing.log.member {
        return Router::new();
    }

    let cluster_info = current.for_http().cluster;
    current.set_cluster_has_data();

    let decision = move || async move {
        let info = cluster_info().ok();
        if info.as_ref().is_some_and(|info| info.cluster_id != standing.cluster) {
            return Err(StatusCode::NOT_FOUND);
        }

        let started =
            info.map(|info| info.members.iter().filter(|member| member.boot > 0).map(|member| member.id).collect());
        Ok(json(&Answer { standing, started }))
    };
    Router::new().route(PATH, get(decision))
}

fn json(answer: &Answer) -> Response {
    let text = serde_json::to_string(answer).expect("the keys of its maps are numbers, which JSON can hold");
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}
