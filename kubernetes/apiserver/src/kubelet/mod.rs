//! Passes the subresources `log`, `exec`, `attach` and `portforward` of a pod on to its kubelet.
//!
//! Kubelet responses are not buffered, so a slow client slows the kubelet down. An upgraded connection is forwarded as
//! raw bytes: the client and the kubelet negotiate SPDY or WebSocket themselves. If the container runtime refuses
//! kubectl's WebSocket protocol version, kubectl falls back to SPDY.
//!
//! Read this file first, then `tunnel` (upgraded connections), `proxy` (requests to any path of a kubelet or a pod),
//! and `exec` with `spdy` (scripted responses for simulated nodes).

mod tunnel;
mod proxy;
mod spdy;
mod exec;

pub use exec::ExecScript;
pub(super) use proxy::is_proxied;
pub(super) use tunnel::Tunnels;

use super::auth::rbac::access_of;
use super::auth::rules::Access;
use super::call::Call;
use super::kinds::nodes::is_simulated;
use super::limits::{KUBELET_CONNECT_MAX, KUBELET_MESSAGE_BYTES_MAX, STREAMS_MAX};
use super::webhooks::admission::Phase;
use super::{ApiServer, https};
use anyhow::Context as _;
use axum::body::{Body, to_bytes};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, Request, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use mechi_model::json::Json;
use mechi_model::rules::resources;
use mechi_model::rules::status::{Result, Status};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;

/// A subresource of pods that a kubelet serves.
struct Subresource {
    name: &'static str,
    /// The first segment of the kubelet's path for it.
    kubelet_path: &'static str,
    options_kind: &'static str,
}

const LOG: Subresource = Subresource { name: "log", kubelet_path: "containerLogs", options_kind: "PodLogOptions" };

static SUBRESOURCES: [Subresource; 4] = [
    LOG,
    Subresource { name: "exec", kubelet_path: "exec", options_kind: "PodExecOptions" },
    Subresource { name: "attach", kubelet_path: "attach", options_kind: "PodAttachOptions" },
    Subresource { name: "portforward", kubelet_path: "portForward", options_kind: "PodPortForwardOptions" },
];

/// The flags of `exec` and `attach`, by the API's name and by the kubelet's. A kubelet takes only `1` for true.
const STREAMS: [(&str, &str); 4] = [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];

const LOG_PARAMETERS: [&str; 8] =
    ["follow", "previous", "timestamps", "sinceSeconds", "sinceTime", "tailLines", "limitBytes", "stream"];

/// The types of a node's addresses, the preferred one first.
const ADDRESS_TYPES: [&str; 5] = ["InternalIP", "ExternalIP", "InternalDNS", "ExternalDNS", "Hostname"];

/// Where a node names the port of its kubelet.
const PORT: &str = "status.daemonEndpoints.kubeletEndpoint.Port";

/// The characters that are escaped in a segment of a kubelet's path.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// Whether a kubelet answers this call.
pub(super) fn is_for_kubelet(call: &Call) -> bool {
    call.resource.builtin_kind() == "Pod" && subresource_of(call).is_some()
}

fn subresource_of(call: &Call) -> Option<&'static Subresource> {
    SUBRESOURCES.iter().find(|subresource| subresource.name == call.subresource)
}

/// The response of a kubelet or of a pod.
struct Answer {
    response: hyper::Response<Incoming>,
    /// The task that drives the connection. Dropping it closes the connection.
    connection: JoinSet<()>,
}

/// The options of a call, both as an API object and as a query string for the kubelet.
struct CallOptions {
    /// The object that webhooks see, such as `PodExecOptions`.
    object: Value,
    kubelet_query: String,
}

impl ApiServer {
    /// Answers a call for which [`is_for_kubelet`] holds.
    pub(super) async fn pass_to_kubelet(&self, call: &Call, head: &mut Parts) -> Result<Response> {
        let subresource = subresource_of(call).expect("the caller has checked the subresource");
        let is_log = subresource.name == "log";
        let is_allowed_method = head.method == Method::GET || (head.method == Method::POST && !is_log);
        if !is_allowed_method {
            return Err(Status::not_allowed());
        }

        let options = CallOptions::parse(call, subresource, head.uri.query().unwrap_or_default());
        if !is_log {
            self.require_create(call).await?;
            self.admit_connection(call, options.object.clone()).await?;
        }

        let pod = self.get(call).await?.object;
        let container = if subresource.name == "portforward" { "" } else { container(call, &pod)? };
        let node = match pod.text("spec.nodeName") {
            "" if is_log => return Ok(StatusCode::NO_CONTENT.into_response()),
            "" => return Err(Status::bad_request(format!("pod {} does not have a host assigned", call.name))),
            name => self.node(name).await?.ok_or_else(|| Status::not_found(&resources::named("nodes"), name))?,
        };

        if is_simulated(&node) {
            if subresource.name == "exec"
                && let Some(script) = &self.exec
            {
                return script.answer(head, &pod, container, &options.object, self.stream_permit()?).await;
            }
            return answer_for_simulated_node(call, node.name());
        }

        let permit = self.stream_permit()?;
        let path = kubelet_path(subresource, &pod, container, &options.kubelet_query);
        if is_log {
            let answer = self.ask_kubelet(&node, Method::GET, &path, HeaderMap::new()).await?;
            let lines = streamed(answer.response.into_body(), answer.connection, permit);
            return Ok(([("content-type", "text/plain")], lines).into_response());
        }

        let client = tunnel::Client::of(head)?;
        let answer = self.ask_kubelet(&node, head.method.clone(), &path, tunnel::handshake(&head.headers)).await?;
        client.connect(answer, permit).await
    }

    /// Reads the log of a container. `parameters` is the query string for the kubelet.
    pub(super) async fn read_log(
        &self,
        node: &Value,
        pod: &Value,
        container: &str,
        parameters: &str,
    ) -> Result<Vec<u8>> {
        let path = kubelet_path(&LOG, pod, container, parameters);
        let answer = self.ask_kubelet(node, Method::GET, &path, HeaderMap::new()).await?;

        answer.read_body().await.map(Vec::from).map_err(Status::internal)
    }

    /// Requires the permission `create`. A WebSocket starts with a GET, so without this check a user with read-only
    /// access could run commands.
    async fn require_create(&self, call: &Call) -> Result<()> {
        self.authorize(&call.user, &Access { subresource: &call.subresource, ..access_of(call, "create") }).await
    }

    async fn admit_connection(&self, call: &Call, mut options: Value) -> Result<()> {
        self.admit(call, Phase::Mutating, &mut options, &Value::Null).await?;
        self.admit(call, Phase::Validating, &mut options, &Value::Null).await
    }

    /// Sends a request. Any response but 101 and 200 becomes an error; no redirect is followed.
    async fn ask_kubelet(&self, node: &Value, method: Method, path: &str, headers: HeaderMap) -> Result<Answer> {
        let mut request = Request::builder().method(method).uri(path).body(Body::empty()).map_err(Status::internal)?;
        *request.headers_mut() = headers;

        let answer = self.send_to_kubelet(node, request).await?;
        let code = answer.response.status();
        if code == StatusCode::OK || code == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(answer);
        }

        let body = answer.read_body().await.unwrap_or_default();
        let text = String::from_utf8_lossy(&body).trim().replace(char::is_control, " ");
        Err(match code.as_u16() {
            400 | 422 => Status::bad_request(text),
            404 => Status::new(404, "NotFound", text),
            // Do not forward a 401 or 403: the kubelet has rejected this server's certificate, not the client's.
            _ => Status::internal(format!("the kubelet of node {} answered {code}: {text}", node.name())),
        })
    }

    /// Sends a request to a kubelet over mutual TLS. The kubelet's certificate must be signed by the cluster's CA.
    async fn send_to_kubelet(&self, node: &Value, request: Request<Body>) -> Result<Answer> {
        let Some((host, port)) = kubelet_address(node) else {
            return Err(Status::bad_request(format!("node {} names no address and port of a kubelet", node.name())));
        };

        let sending = async {
            let stream = https::connect((host, port), host, self.kubelet_tls()?, KUBELET_CONNECT_MAX).await?;
            let authority = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            exchange(stream, &authority, request).await
        };
        sending
            .await
            .with_context(|| format!("reach the kubelet of node {} at {host:?}, port {port}", node.name()))
            .map_err(|why| unavailable(format!("{why:#}")))
    }

    fn stream_permit(&self) -> Result<OwnedSemaphorePermit> {
        let too_many = |_| Status::new(429, "TooManyRequests", format!("{STREAMS_MAX} streams to nodes are open"));
        self.streams.clone().try_acquire_owned().map_err(too_many)
    }
}

/// Explains that the pod's node runs no containers: as the log text for `log`, and as an error for everything else.
fn answer_for_simulated_node(call: &Call, node: &str) -> Result<Response> {
    let why = format!("pod {} is on the simulated node {node}, which runs no containers", call.name);
    match &*call.subresource {
        "log" => Ok(format!("mechi-control: there is no log: {why}\n").into_response()),
        "exec" => Err(Status::bad_request(format!(
            "exec is not supported: {why}; `mechi-control test --exec` scripts an answer"
        ))),
        other => Err(Status::bad_request(format!("{other} is not supported: {why}"))),
    }
}

/// Returns the host and the port of a node's kubelet.
fn kubelet_address(node: &Value) -> Option<(&str, u16)> {
    let addresses = node.items("status.addresses");
    let preferred = ADDRESS_TYPES.iter().find_map(|kind| addresses.iter().find(|address| address["type"] == *kind))?;
    let port = u16::try_from(node.int(PORT)).ok().filter(|port| *port != 0)?;
    Some((preferred.text("address"), port))
}

fn unavailable(why: String) -> Status {
    Status::new(503, "ServiceUnavailable", why)
}

/// Sends one request over a new connection.
async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    authority: &str,
    mut request: Request<Body>,
) -> anyhow::Result<Answer> {
    let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
    let mut connection = JoinSet::new();
    connection.spawn(async move {
        // A connection error can be ignored here, because it also surfaces through the response or its body.
        let _ = driver.with_upgrades().await;
    });

    request.headers_mut().insert("host", authority.parse()?);
    let response = sender.send_request(request).await?;
    Ok(Answer { response, connection })
}

impl Answer {
    /// Reads a body of at most [`KUBELET_MESSAGE_BYTES_MAX`].
    async fn read_body(self) -> std::result::Result<Bytes, axum::Error> {
        let Self { response, connection } = self;
        let body = to_bytes(Body::new(response.into_body()), KUBELET_MESSAGE_BYTES_MAX).await;
        drop(connection);
        body
    }
}

/// Returns a body that keeps its connection and its permit until it is dropped.
fn streamed(body: Incoming, connection: JoinSet<()>, permit: OwnedSemaphorePermit) -> Body {
    // The closure exists only to own the connection and the permit.
    Body::from_stream(Body::new(body).into_data_stream().inspect(move |_| {
        let _owned = (&connection, &permit);
    }))
}

impl CallOptions {
    /// Reads the options from a call. `query` is its raw query, in which parameters may be repeated.
    fn parse(call: &Call, subresource: &Subresource, query: &str) -> Self {
        let mut object = json!({"apiVersion": "v1", "kind": subresource.options_kind});
        let mut kubelet_query = form_urlencoded::Serializer::new(String::new());

        match subresource.name {
            "log" => {
                for name in LOG_PARAMETERS {
                    let value = call.query.get(name);
                    if !value.is_empty() {
                        kubelet_query.append_pair(name, value);
                    }
                }
            }
            "portforward" => {
                let mut ports = Vec::new();
                for list in repeated_parameter(query, "ports") {
                    kubelet_query.append_pair("port", &list);
                    ports.extend(list.split(',').filter_map(|port| port.parse::<u16>().ok()));
                }
                object.set("ports", ports);
            }
            _ => {
                for (name, kubelet_name) in STREAMS {
                    if call.query.is(name) {
                        object.set(name, true);
                        kubelet_query.append_pair(kubelet_name, "1");
                    }
                }
                object.set("container", call.query.get("container"));
            }
        }

        if subresource.name == "exec" {
            let command = repeated_parameter(query, "command");
            for word in &command {
                kubelet_query.append_pair("command", word);
            }
            object.set("command", command);
        }
        Self { object, kubelet_query: kubelet_query.finish() }
    }
}

/// Returns all values of a parameter.
fn repeated_parameter(query: &str, wanted: &str) -> Vec<String> {
    let parameters = form_urlencoded::parse(query.as_bytes());
    parameters.filter(|(name, _)| name == wanted).map(|(_, value)| value.into_owned()).collect()
}

/// Returns the container that a call names, or the pod's only one.
fn container<'a>(call: &Call, pod: &'a Value) -> Result<&'a str> {
    let lists = ["spec.containers", "spec.initContainers", "spec.ephemeralContainers"];
    let names: Vec<&str> =
        lists.iter().flat_map(|list| pod.items(list)).map(|container| container.text("name")).collect();

    let wanted = call.query.get("container");
    if !wanted.is_empty() {
        let found = names.into_iter().find(|name| *name == wanted);
        return found
            .ok_or_else(|| Status::bad_request(format!("container {wanted} is not valid for pod {}", call.name)));
    }

    if let [only] = pod.items("spec.containers") {
        return Ok(only.text("name"));
    }
    Err(Status::bad_request(format!(
        "a container name must be specified for pod {}, choose one of: [{}]",
        call.name,
        names.join(" ")
    )))
}

fn kubelet_path(subresource: &Subresource, pod: &Value, container: &str, query: &str) -> String {
    let path: String = [subresource.kubelet_path, pod.namespace(), pod.name(), container]
        .into_iter()
        .filter(|segment| !segment.is_empty())
        .map(|segment| format!("/{}", utf8_percent_encode(segment, SEGMENT)))
        .collect();

    if query.is_empty() { path } else { format!("{path}?{query}") }
}
