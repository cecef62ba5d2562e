//! Checks a request's host name against `--host-whitelist`, and adds the CORS headers that `--cors` allows.
//!
//! The whitelist prevents DNS rebinding (CVE-2018-5702). In that attack, a web page's own host name is made to resolve
//! to the member's address, so that the browser lets the page call the member. Such a request still has the page's name
//! in its `Host` header.

use super::responses::plain_text;
use super::state::Shared;
use crate::api::connection::Remote;
use crate::config::Allowed;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};

/// Puts the checks in front of all routes of `router`.
pub(super) fn guard(router: Router, shared: Shared) -> Router {
    router.layer(from_fn_with_state(shared, check))
}

async fn check(State(shared): State<Shared>, request: Request, next: Next) -> Response {
    // TLS needs no whitelist, because a browser would refuse the member's certificate under a rebound name.
    let is_secure = request.extensions().get::<Remote>().is_some_and(|remote| remote.is_secure);
    let host = host_name(&request);
    if !is_secure && !shared.host_whitelist.allows(host) {
        return refuse_host(host);
    }

    let allowed_origin = allowed_origin(&shared.cors, request.headers());
    let is_preflight = request.method() == Method::OPTIONS;
    let mut response = if is_preflight { StatusCode::OK.into_response() } else { next.run(request).await };

    if let Some(origin) = allowed_origin {
        add_cors_headers(response.headers_mut(), origin);
    }
    response
}

/// The host name of the request, without the port.
fn host_name(request: &Request) -> &str {
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = header.or_else(|| request.uri().host()).unwrap_or_default();
    match host.strip_prefix('[') {
        Some(ipv6_and_port) => ipv6_and_port.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    }
}

fn refuse_host(host: &str) -> Response {
    tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
    let text = format!(
        "The Host header of this request is not on the whitelist, which prevents DNS rebinding attacks \
         (CVE-2018-5702). Add it to the server's list: --host-whitelist {host:?}\n"
    );
    plain_text(StatusCode::MISDIRECTED_REQUEST, text)
}

/// The value of `Access-Control-Allow-Origin` for a request with these headers; `None` if its origin is not allowed.
fn allowed_origin(cors: &Allowed, headers: &HeaderMap) -> Option<HeaderValue> {
    if cors.allows("*") {
        return Some(HeaderValue::from_static("*"));
    }

    let origin = headers.get(header::ORIGIN)?;
    let is_allowed = origin.to_str().is_ok_and(|origin| cors.allows_origin(origin));
    if is_allowed { Some(origin.clone()) } else { None }
}

fn add_cors_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"));
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers
        .insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, content-type, authorization"));
}
