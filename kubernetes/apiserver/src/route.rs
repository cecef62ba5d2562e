//! Finds what a request asks for, authorizes it, and passes it on.
//!
//! Health checks need no credentials. Every other request is authenticated, counted against [`REQUESTS_MAX`] and
//! authorized before its body is read. A request for a resource then becomes a [`Call`]. The other paths, such as
//! discovery, are answered here.

use super::auth::User;
use super::auth::rules::Access;
use super::call::{Call, Query};
use super::faults::Peer;
use super::kinds::nodes::is_simulated;
use super::{ApiServer, clock, discovery, kubelet, openapi, verbs};
use crate::limits::{BODY_BYTES_MAX, BODY_WAIT_MAX, CLOCK_STEP_SECONDS_MAX, READY_WAIT_MAX, REQUEST_MAX, REQUESTS_MAX};
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header::WARNING;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use mechi_model::json::Json;
use mechi_model::rules::resources::{self, Resource};
use mechi_model::rules::status::{self, Result, Status};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::sync::Arc;
use tokio::time::timeout;

/// Answers a request. `certificate_user` is the user that the connection's client certificate names.
pub(super) async fn answer(api: &Arc<ApiServer>, request: Request, certificate_user: Option<User>) -> Response {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();

    let response = match timeout(REQUEST_MAX, route(api, request, certificate_user)).await {
        Ok(routed) => routed.unwrap_or_else(failure),
        Err(_) => failure(Status::new(504, "Timeout", format!("the request did not complete within {REQUEST_MAX:?}"))),
    };

    // Neither bodies nor messages are logged: they may hold a Secret's data.
    tracing::debug!(%method, path, status = response.status().as_u16(), "answered");
    response
}

async fn route(api: &Arc<ApiServer>, request: Request, certificate_user: Option<User>) -> Result<Response> {
    let (mut head, body) = request.into_parts();
    let uri = head.uri.clone();
    let segments = decode_path(uri.path());
    let path: Vec<&str> = segments.iter().map(|segment| &**segment).collect();

    match path[..] {
        ["livez"] => return Ok("ok".into_response()),
        ["healthz" | "readyz"] => return Ok(readiness(api).await),
        _ => {}
    }

    let user = api.authenticate(&head.headers, certificate_user).await?;
    let Ok(_permit) = api.requests.try_acquire() else {
        let status = Status::new(429, "TooManyRequests", format!("{REQUESTS_MAX} requests are in progress already"));
        return Ok(([("retry-after", "1")], failure(status)).into_response());
    };

    let query = Query::parse(head.uri.query().unwrap_or_default());
    let method = head.method.as_str().to_lowercase();
    let Target { version, access, own_segments } = Target::parse(&method, &path, &query);
    check_names(&path[..own_segments])?;
    api.authorize(&user, &access.needed(head.uri.path(), &query)).await?;

    let body = read_body(body).await?;
    if access.resource.is_empty() {
        return without_resource(api, &user, &method, &path, &head.headers, &query).await;
    }

    let resource = find_resource(api, &access, version).await?;
    let mut call = Call {
        subresource: access.subresource.to_owned(),
        user,
        query,
        agent: header(&head.headers, "user-agent").to_owned(),
        ..Call::own(resource, access.namespace, access.name)
    };
    Peer::note(&head.extensions, &call);
    api.faults.before_request(&**api, &call, access.verb).await?;

    // Aggregated roles are brought up to date before a read, and after a write.
    let is_read = method == "get";
    api.aggregate_if(is_read, &call).await;
    let response = if kubelet::is_for_kubelet(&call) {
        api.pass_to_kubelet(&call, &mut head).await
    } else if kubelet::is_proxied(&call) {
        api.proxy(&call, &mut head, own_segments, body).await
    } else {
        verbs::perform(api, &mut call, access.verb, &head.headers, &body).await
    };
    let mut response = response.unwrap_or_else(failure);
    api.aggregate_if(!is_read, &call).await;

    add_warnings(&call, response.headers_mut());
    Ok(response)
}

/// The resource and verb of a request, parsed from its method and path.
pub(super) struct Target<'a> {
    /// The version of the resource's group. It is empty if the path names no resource.
    pub(super) version: &'a str,
    pub(super) access: Access<'a>,
    /// How many segments of the path are meant for this server. A proxy passes the others on.
    own_segments: usize,
}

impl<'a> Target<'a> {
    pub(super) fn parse(method: &'a str, path: &[&'a str], query: &Query) -> Self {
        let (group, version, rest) = match path {
            ["api", version, rest @ ..] if !rest.is_empty() => ("", *version, rest),
            ["apis", group, version, rest @ ..] if !rest.is_empty() => (*group, *version, rest),
            _ => {
                let access = Access { verb: method, ..Default::default() };
                return Self { version: "", access, own_segments: path.len() };
            }
        };

        // `namespaces/NAME` and its two subresources name the namespace itself, and not an object in it.
        let (namespace, rest) = match rest {
            ["namespaces", namespace, within @ ..] if !matches!(within, [] | ["status" | "finalize"]) => {
                (*namespace, within)
            }
            _ => ("", rest),
        };
        let resource = rest.first().copied().unwrap_or_default();
        let name = rest.get(1).copied().unwrap_or_default();
        let subresource = rest.get(2).copied().unwrap_or_default();

        let is_proxy = subresource == "proxy";
        let verb = match method {
            "get" | "head" if is_proxy => "get",
            "get" if query.is("watch") => "watch",
            "get" if name.is_empty() => "list",
            "delete" if name.is_empty() => "deletecollection",
            "post" => "create",
            "put" => "update",
            "get" | "patch" | "delete" => method,
            _ => "",
        };

        // A proxy passes on what follows `RESOURCE/NAME/proxy`.
        let passed_segments = if is_proxy { rest.len() - 3 } else { 0 };
        let access = Access { verb, group, resource, subresource, namespace, name, ..Default::default() };
        Self { version, access, own_segments: path.len() - passed_segments }
    }
}

pub(super) fn decode_path(path: &str) -> Vec<Cow<'_, str>> {
    path.split('/')
        .filter(|segment| !segment.is_empty())
        .map(|segment| percent_decode_str(segment).decode_utf8_lossy())
        .collect()
}

/// Refuses a name with an encoded slash or NUL, because names become parts of keys.
fn check_names(segments: &[&str]) -> Result<()> {
    match segments.iter().find(|segment| segment.contains(['/', '\0'])) {
        Some(segment) => Err(Status::bad_request(format!("{segment:?} in the path is no valid name"))),
        None => Ok(()),
    }
}

/// Finds the served resource that a path names, and checks that the path has a namespace if the resource needs one.
async fn find_resource(api: &ApiServer, access: &Access<'_>, version: &str) -> Result<Arc<Resource>> {
    let qualified = format!("{}.{}", access.resource, access.group);
    let versions = api.versions(qualified.trim_end_matches('.')).await?;
    let resource = versions
        .into_iter()
        .find(|resource| resource.version == version && resource.group == access.group && resource.is_served())
        .ok_or_else(Status::no_such_path)?;

    let has_namespace = !access.namespace.is_empty();
    let may_span_namespaces = access.name.is_empty() && matches!(access.verb, "list" | "watch");
    let fits_scope = if resource.is_namespaced { has_namespace || may_span_namespaces } else { !has_namespace };
    if !fits_scope {
        return Err(Status::no_such_path());
    }
    Ok(resource)
}

pub(super) async fn read_body(body: Body) -> Result<Bytes> {
    let Ok(read) = timeout(BODY_WAIT_MAX, to_bytes(body, BODY_BYTES_MAX)).await else {
        return Err(Status::new(408, "Timeout", format!("the body did not arrive within {BODY_WAIT_MAX:?}")));
    };
    read.map_err(|why| Status::too_large(format!("the body may have {BODY_BYTES_MAX} bytes at most: {why}")))
}

/// Tells whether the store answers. This endpoint needs no credentials, so a failure does not reveal its reason.
async fn readiness(api: &ApiServer) -> Response {
    match timeout(READY_WAIT_MAX, api.revision()).await {
        Ok(Ok(_)) => "ok".into_response(),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "[-]etcd failed: reason withheld\n").into_response(),
    }
}

/// Answers the paths that name no resource: discovery, OpenAPI, and those below `/mechi`.
async fn without_resource(
    api: &ApiServer,
    user: &User,
    method: &str,
    path: &[&str],
    headers: &HeaderMap,
    query: &Query,
) -> Result<Response> {
    let is_aggregated = path.len() == 1 && header(headers, "accept").contains("v=v2;as=APIGroupDiscoveryList");

    let document = match (method, path) {
        ("get", ["version"]) => Some(discovery::version()),
        ("get", ["api" | "apis", ..]) => {
            let mut resources = api.resources().await?;
            discovery::answer(&discovery::by_version(&mut resources), path, is_aggregated)
        }
        ("get", ["openapi", "v2"]) => return Ok(openapi::v2::answer(&api.resources().await?, headers)),
        ("get", ["openapi", "v3", rest @ ..]) => {
            let mut resources = api.resources().await?;
            openapi::answer(&discovery::by_version(&mut resources), rest)
        }
        ("get", ["mechi", "failing"]) => Some(json!({"items": api.failing(user).await?})),
        ("post", ["mechi", "clock" | "dead-nodes", ..]) if api.is_durable => {
            let why = "advance and kill-node need a control plane in memory: `up` without --data-dir and --endpoints";
            return Err(Status::bad_request(why));
        }
        ("post", ["mechi", "clock"]) => Some(advance_clock(api, query).await?),
        ("post", ["mechi", "dead-nodes", name]) if api.has_controllers => {
            let node = api.get(&Call::own(resources::named("nodes"), "", name)).await?;
            if !is_simulated(&node.object) {
                return Err(Status::bad_request(format!("kill-node needs a simulated node, and {name} is not one")));
            }

            api.kill_node(node.object.name(), None);
            Some(status::success())
        }
        _ => None,
    };

    let mut response = respond(200, &document.ok_or_else(Status::no_such_path)?);
    if is_aggregated {
        response.headers_mut().insert("content-type", HeaderValue::from_static(discovery::AGGREGATED));
    }
    Ok(response)
}

/// Moves the clock forward by the parameter `seconds`, and returns the new time.
async fn advance_clock(api: &ApiServer, query: &Query) -> Result<Value> {
    if api.has_real_node().await? {
        return Err(Status::bad_request("advance needs a cluster without real nodes: their clocks would stay behind"));
    }

    let seconds = query.number("seconds")?;
    if seconds > CLOCK_STEP_SECONDS_MAX {
        return Err(Status::bad_request(format!("seconds is {seconds}, and may be {CLOCK_STEP_SECONDS_MAX} at most")));
    }

    let now = clock::advance(seconds.unsigned_abs());
    Ok(json!({"now": now.to_string()}))
}

/// Returns a header's value. It is empty if the header is missing, or is not text.
pub(super) fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Makes a response with a body of JSON.
pub(super) fn respond(code: u16, body: &Value) -> Response {
    let code = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (code, [("content-type", "application/json")], format!("{body}\n")).into_response()
}

pub(super) fn failure(mut status: Status) -> Response {
    // kubectl reads the details of a 404 without checking that there are any.
    if status.code == 404 && status.details.is_null() {
        status.details = json!({});
    }

    let mut response = respond(status.code, &status.to_json());
    if let Some(seconds) = status.details["retryAfterSeconds"].as_i64() {
        response.headers_mut().insert("retry-after", seconds.into());
    }
    response
}

/// Adds a header `Warning` for each warning of a call.
fn add_warnings(call: &Call, headers: &mut HeaderMap) {
    let warnings = call.warnings.lock().expect("no thread panics while it has the lock");
    for warning in warnings.iter() {
        let escaped = warning.replace('\\', "\\\\").replace('"', "\\\"").replace(char::is_control, " ");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{escaped}\"").as_bytes()) {
            headers.append(WARNING, value);
        }
    }
}
