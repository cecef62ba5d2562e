//! Sets failpoints: from the environment variable `FAILPOINTS` at the start, and over HTTP from this machine.
//!
//! - `PUT /failpoints/NAME` sets a failpoint to the actions in the body.
//! - `DELETE /failpoints/NAME` clears it.
//! - `GET /failpoints` lists all failpoints, one on each line. One that is set appears as `NAME=ACTIONS`.
//!
//! The actions are those of the crate `fail`, such as `panic`, `sleep(MS)`, `1*return(TEXT)` and `20%panic`.

use super::sites::SITES;
use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::{get, put};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The environment variable that holds `name=actions;name=actions`.
const VARIABLE: &str = "FAILPOINTS";

/// Whether the environment and HTTP may set failpoints.
static IS_ALLOWED: AtomicBool = AtomicBool::new(false);

/// Lets the environment and HTTP set failpoints.
///
/// Only the program `mechi-failpoints` calls this. Because it is a runtime switch, the tests can build `mechi` from the
/// same compiled crate without exposing failpoints in it.
pub fn allow() {
    IS_ALLOWED.store(true, Relaxed);
}

/// Why a failpoint cannot be set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// No failpoint has this name.
    #[error("no failpoint is called {0:?}")]
    Unknown(String),
    /// The actions cannot be parsed.
    #[error("{0}")]
    Malformed(String),
}

/// Sets the failpoints that the environment asks for.
///
/// # Errors
///
/// A setting is invalid. It is not skipped, because a test whose failpoint is never hit would prove nothing.
pub fn begin() -> Result<(), Refused> {
    if !IS_ALLOWED.load(Relaxed) {
        return Ok(());
    }

    let settings = std::env::var(VARIABLE).unwrap_or_default();
    for setting in settings.split(';').map(str::trim).filter(|setting| !setting.is_empty()) {
        let malformed = || Refused::Malformed(format!("{VARIABLE} wants name=actions, found {setting:?}"));
        let (name, actions) = setting.split_once('=').ok_or_else(malformed)?;
        arm(name.trim(), actions)?;
    }
    Ok(())
}

/// Sets a failpoint to these actions.
pub fn arm(name: &str, actions: &str) -> Result<(), Refused> {
    let site = find_site(name)?;
    fail::cfg(site, actions.trim()).map_err(Refused::Malformed)?;
    tracing::warn!(name = site, actions = actions.trim(), "a failpoint is set");
    Ok(())
}

fn find_site(name: &str) -> Result<&'static str, Refused> {
    SITES.iter().find(|site| **site == name).copied().ok_or_else(|| Refused::Unknown(name.to_owned()))
}

/// Whether the listener with this address gets the routes. No other machine may reach them.
pub(super) fn serves_at(address: &str) -> bool {
    IS_ALLOWED.load(Relaxed) && is_local(address)
}

fn is_local(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback(),
        // Any other address is the file of a unix socket.
        Err(_) => true,
    }
}

pub(super) fn routes() -> Router {
    Router::new().route("/failpoints", get(list)).route("/failpoints/{name}", put(set).delete(clear))
}

async fn set(Path(name): Path<String>, actions: String) -> (StatusCode, String) {
    response(arm(&name, &actions))
}

async fn clear(Path(name): Path<String>) -> (StatusCode, String) {
    response(find_site(&name).map(fail::remove))
}

async fn list() -> String {
    let actions_by_site: BTreeMap<String, String> = fail::list().into_iter().collect();

    let mut lines = String::new();
    for site in SITES {
        let actions = actions_by_site.get(*site).map(|actions| format!("={actions}")).unwrap_or_default();
        writeln!(lines, "{site}{actions}").expect("writing to a string does not fail");
    }
    lines
}

fn response(result: Result<(), Refused>) -> (StatusCode, String) {
    match result {
        Ok(()) => (StatusCode::OK, String::new()),
        Err(error @ Refused::Unknown(_)) => (StatusCode::NOT_FOUND, format!("{error}\n")),
        Err(error @ Refused::Malformed(_)) => (StatusCode::BAD_REQUEST, format!("{error}\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;
    use axum::http::Request;
    use http_body_util::BodyExt;
    use tower::ServiceExt;

    async fn ask(method: &str, path: &str, body: &str) -> (u16, String) {
        let request = Request::builder().method(method).uri(path).body(Body::from(body.to_owned())).unwrap();
        let response = routes().oneshot(request).await.unwrap();
        let code = response.status().as_u16();
        (code, String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn a_place_is_set_listed_and_cleared_and_an_unknown_one_is_refused() {
        let path = "/failpoints/watch_before_victims";
        assert_eq!(ask("PUT", path, "3*sleep(1)").await, (200, String::new()));
        assert!(ask("GET", "/failpoints", "").await.1.contains("watch_before_victims=3*sleep(1)\n"));
        assert_eq!(ask("DELETE", path, "").await, (200, String::new()));
        let listed = ask("GET", "/failpoints", "").await.1;
        assert!(listed.contains("watch_before_victims\n") && listed.lines().count() == SITES.len(), "{listed}");
        assert_eq!(ask("PUT", path, "explode").await.0, 400);
        let unknown = (404, "no failpoint is called \"no_such\"\n".to_owned());
        assert_eq!(ask("PUT", "/failpoints/no_such", "panic").await, unknown);
    }

    #[test]
    fn failpoints_are_controlled_only_on_local_addresses() {
        for near in ["127.0.0.1:2379", "[::1]:2379", "/run/mechi.sock"] {
            assert!(is_local(near), "{near}");
        }
        for far in ["0.0.0.0:2379", "10.0.0.1:2379", "[::]:2379"] {
            assert!(!is_local(far), "{far}");
        }
    }
}
