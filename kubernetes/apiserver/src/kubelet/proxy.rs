//! The subresource `proxy` of pods, services and nodes.
//!
//! Users can write arbitrary addresses into Endpoints and into the status of pods, so those addresses are not trusted.
//! The server connects to a kubelet only if its certificate is signed by the cluster's CA, and to a pod only if the
//! pod's address belongs to the real node that it runs on.

use super::{Answer, PORT, exchange, streamed, tunnel, unavailable};
use crate::call::Call;
use crate::kinds::nodes::is_simulated;
use crate::limits::{KUBELET_CONNECT_MAX, PROXY_ENDPOINTS_MAX};
use crate::route::header;
use crate::{ApiServer, https};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use ipnet::IpNet;
use mechi_model::json::{Json, shown};
use mechi_model::rules::resources;
use mechi_model::rules::status::{Result, Status};
use mechi_net::Connector;
use serde_json::{Value, json};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use tokio::sync::OwnedSemaphorePermit;

/// Whether a call is for the subresource `proxy`.
pub(crate) fn is_proxied(call: &Call) -> bool {
    call.subresource == "proxy" && matches!(call.resource.builtin_kind(), "Pod" | "Service" | "Node")
}

/// The name in a proxy's URL: `NAME`, `NAME:PORT` or `SCHEME:NAME:PORT`. A missing part is empty.
#[derive(Clone, Copy)]
struct Destination<'a> {
    scheme: &'a str,
    name: &'a str,
    port: &'a str,
}

impl<'a> Destination<'a> {
    fn parse(text: &'a str) -> Result<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        match parts[..] {
            [name] => Ok(Self { scheme: "", name, port: "" }),
            [name, port] => Ok(Self { scheme: "", name, port }),
            [scheme @ ("" | "http" | "https"), name, port] => Ok(Self { scheme, name, port }),
            _ => Err(Status::bad_request(format!("{text:?} is not [SCHEME:]NAME[:PORT]"))),
        }
    }
}

/// Whether the server may connect to a pod.
enum PodAddress {
    Trusted(IpAddr),
    Refused { why: String },
}

impl ApiServer {
    /// Answers a call for which [`is_proxied`] holds.
    ///
    /// `own_segments` is the number of path segments up to and including `proxy`. The rest of the path is forwarded.
    pub(crate) async fn proxy(
        &self,
        call: &Call,
        head: &mut Parts,
        own_segments: usize,
        body: Bytes,
    ) -> Result<Response> {
        let Destination { scheme, name, port } = Destination::parse(&call.name)?;
        let kind = &*call.resource.kind;
        let uri = head.uri.clone();
        let (own_path, forwarded_path) = split_path(uri.path(), own_segments);

        if kind == "Node" && head.headers.contains_key("upgrade") {
            self.require_create(call).await?;
        }
        let call = Call { name: name.to_owned(), ..call.clone() };
        let options = json!({"apiVersion": "v1", "kind": format!("{kind}ProxyOptions"), "path": forwarded_path});
        self.admit_connection(&call, options).await?;
        let object = self.get(&call).await?.object;

        let request = forwarded_request(head, forwarded_path, body)?;
        let permit = self.stream_permit()?;
        let answer = match kind {
            "Node" => {
                check_node(&object, scheme, port)?;
                self.send_to_kubelet(&object, request).await?
            }
            "Pod" => send(self.address_of_pod(&object, scheme, port).await?, scheme, request).await?,
            _ => send(self.address_of_service(&object, port).await?, scheme, request).await?,
        };

        if answer.response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return tunnel::Client::of(head)?.connect(answer, permit).await;
        }
        forwarded_response(answer, permit, own_path)
    }

    async fn address_of_pod(&self, pod: &Value, scheme: &str, port: &str) -> Result<SocketAddr> {
        let port = if port.is_empty() { default_port(pod, scheme) } else { port.to_owned() };
        let Ok(port) = port.parse::<u16>() else {
            return Err(Status::bad_request(format!("{port:?} is no number of a port")));
        };

        match self.check_address(pod).await? {
            PodAddress::Trusted(ip) => Ok(SocketAddr::new(ip, port)),
            PodAddress::Refused { why } => Err(Status::bad_request(why)),
        }
    }

    /// Chooses a random ready endpoint. The endpoint must be a pod in the Service's namespace, with a trusted address.
    async fn address_of_service(&self, service: &Value, port: &str) -> Result<SocketAddr> {
        let is_wanted = |candidate: &&Value| candidate.text("name") == port || shown(&candidate["port"]) == port;
        let number = service.items("spec.ports").iter().find(is_wanted).map_or(0, |found| found.int("port"));
        let Some(mut ready) = self.ready_endpoints(service, number).await? else {
            return Err(unavailable(format!("no service port {port:?} found for service {:?}", service.name())));
        };

        let random = RandomState::new();
        ready.sort_by_cached_key(|endpoint| random.hash_one(endpoint.address));

        let mut last_refusal = String::new();
        for endpoint in ready.iter().take(PROXY_ENDPOINTS_MAX) {
            let address = match self.read(&resources::named("pods"), service.namespace(), &endpoint.pod).await? {
                Some(pod) => self.check_address(&pod.object).await?,
                None => PodAddress::Refused { why: format!("the endpoint {} is no pod", endpoint.address) },
            };

            last_refusal = match address {
                PodAddress::Trusted(ip) if ip == endpoint.address.ip() => return Ok(endpoint.address),
                PodAddress::Trusted(_) => {
                    format!(": pod {} does not have the address {}", endpoint.pod, endpoint.address)
                }
                PodAddress::Refused { why } => format!(": {why}"),
            };
        }
        Err(unavailable(format!("no endpoints available for service {:?}{last_refusal}", service.name())))
    }

    /// Checks that a pod runs on a real node, and that its address is in that node's pod network. A host-network pod
    /// may use the node's own address instead.
    async fn check_address(&self, pod: &Value) -> Result<PodAddress> {
        let name = pod.name();
        let pod_ip = pod.text("status.podIP");
        let node = self.node(pod.text("spec.nodeName")).await?;
        let (Ok(ip), Some(node)) = (pod_ip.parse::<IpAddr>(), node) else {
            return Ok(PodAddress::Refused { why: format!("pod {name} has no address or no node") });
        };
        if is_simulated(&node) {
            let why = format!("pod {name} is on a simulated node, which runs no containers");
            return Ok(PodAddress::Refused { why });
        }

        let is_in_node_network = node.texts("spec.podCIDRs").into_iter().any(|network| is_in_network(ip, network));
        let is_node_address = node.items("status.addresses").iter().any(|address| address["address"] == pod_ip);
        let shares_node_address = pod.is("spec.hostNetwork") && is_node_address && is_routed(ip);
        if is_in_node_network || shares_node_address {
            return Ok(PodAddress::Trusted(ip));
        }

        let why = format!("the address {ip} of pod {name} is not allowed: it is not in its node's network");
        Ok(PodAddress::Refused { why })
    }
}

/// Returns the first port of a pod's containers, or else the scheme's default port.
fn default_port(pod: &Value, scheme: &str) -> String {
    let mut ports = pod.items("spec.containers").iter().flat_map(|container| container.items("ports"));
    match ports.next() {
        Some(first) => shown(&first["containerPort"]),
        None if scheme == "https" => "443".to_owned(),
        None => "80".to_owned(),
    }
}

fn is_in_network(ip: IpAddr, network: &str) -> bool {
    ip.is_ipv4() && network.parse::<IpNet>().is_ok_and(|network| network.contains(&ip))
}

/// Whether an address is neither loopback, link-local, unspecified nor multicast. A kubelet reports its own address,
/// and must not be able to direct the server at services on the server's own machine or link.
fn is_routed(address: IpAddr) -> bool {
    let is_local = match address.to_canonical() {
        IpAddr::V4(address) => address.is_loopback() || address.is_link_local() || address.octets()[0] == 0,
        IpAddr::V6(address) => address.is_loopback() || address.is_unicast_link_local() || address.is_unspecified(),
    };
    !is_local && !address.is_multicast()
}

/// Checks that a request to a node's proxy is for a real kubelet.
fn check_node(node: &Value, scheme: &str, port: &str) -> Result<()> {
    if is_simulated(node) {
        return Err(Status::bad_request(format!("node {} is simulated, and has no kubelet", node.name())));
    }

    let is_kubelet_port = port.is_empty() || port == shown(node.at(PORT));
    if scheme == "http" || !is_kubelet_port {
        return Err(Status::bad_request("the proxy of a node reaches only the kubelet's port, over https"));
    }
    Ok(())
}

/// Splits a path after its first `segments` non-empty segments. If nothing follows them, the second part is `/`.
fn split_path(path: &str, segments: usize) -> (&str, &str) {
    let ends_segment = |slash: &usize| *slash > 0 && !path[..*slash].ends_with('/');
    let mut segment_ends = path.match_indices('/').map(|(slash, _)| slash).filter(ends_segment);

    match segment_ends.nth(segments - 1) {
        Some(end) => path.split_at(end),
        None => (path, "/"),
    }
}

/// Builds the request to forward to the destination.
fn forwarded_request(head: &Parts, path: &str, body: Bytes) -> Result<Request<Body>> {
    let target = match head.uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let mut request = Request::builder()
        .method(&head.method)
        .uri(target)
        .body(Body::from(body))
        .map_err(|why| Status::bad_request(why.to_string()))?;

    *request.headers_mut() = forwarded_headers(&head.headers);
    if head.headers.contains_key("upgrade") {
        request.headers_mut().extend(tunnel::handshake(&head.headers));
    }
    Ok(request)
}

/// Builds the response to forward to the client. `own_path` is the request's path up to and including `proxy`.
fn forwarded_response(answer: Answer, permit: OwnedSemaphorePermit, own_path: &str) -> Result<Response> {
    let (head, body) = answer.response.into_parts();
    let mut response = Response::new(streamed(body, answer.connection, permit));
    *response.status_mut() = head.status;
    *response.headers_mut() = forwarded_headers(&head.headers);

    // A redirect to a path of the destination has to lead through the proxy again.
    let location = header(&head.headers, "location");
    if location.starts_with('/') && !location.starts_with("//") {
        let location = HeaderValue::from_bytes(format!("{own_path}{location}").as_bytes()).map_err(Status::internal)?;
        response.headers_mut().insert("location", location);
    }
    Ok(response)
}

/// Returns the headers to forward, which exclude credentials for this server and hop-by-hop headers.
fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    const NAMES: &str = "authorization connection content-length expect host keep-alive te trailer transfer-encoding \
                         upgrade x-stream-protocol-version";
    const PREFIXES: [&str; 4] = ["impersonate-", "proxy-", "sec-websocket-", "x-remote-"];
    let is_withheld = |name: &str| {
        NAMES.split(' ').any(|withheld| withheld == name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    };

    headers
        .iter()
        .filter(|(name, _)| !is_withheld(name.as_str()))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Sends a request to a pod. As in Kubernetes, the pod's certificate is not verified. We present no client certificate.
async fn send(address: SocketAddr, scheme: &str, request: Request<Body>) -> Result<Answer> {
    let host = address.ip().to_string();
    let authority = address.to_string();

    let sending = async {
        if scheme == "https" {
            let tls = https::unverified();
            let stream = https::connect((&host, address.port()), &host, tls, KUBELET_CONNECT_MAX).await?;
            exchange(stream, &authority, request).await
        } else {
            let stream = Connector::new(KUBELET_CONNECT_MAX).connect(&host, address.port()).await?;
            exchange(stream, &authority, request).await
        }
    };
    sending.await.map_err(|why| unavailable(format!("error trying to reach {address}: {why:#}")))
}
