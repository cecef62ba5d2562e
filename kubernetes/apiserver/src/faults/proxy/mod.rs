//! Injects a plan's faults between a program and a real Kubernetes cluster.
//!
//! The proxy parses a request as Mechi's server does, and calls the same hooks, but the real server performs it. All
//! responses are asked for in JSON, which every client reads, so that the hooks can see objects and events.
//!
//! The proxy acts with the rights of the cluster's user, so it serves only clients that have one of its two random
//! tokens. It never hands out the cluster's credentials.

mod cluster;
mod census;
mod ownership;
mod inventory;
mod cleanup;
mod watch;

pub use cluster::{RealCluster, Transport};

use super::{Faults, OBSERVER, Peer, TESTED_USER};
use crate::auth::User;
use crate::call::{Call, Query};
use crate::credentials::{Credentials, SharedKeys};
use crate::limits::{CONNECTIONS_MAX, HANDSHAKE_MAX, READ_RETRY};
use crate::listener;
use crate::patch::Patch;
use crate::route::{Target, decode_path, failure, header, read_body};
use crate::verbs::{Write, decode_write};
use aws_lc_rs::digest::{SHA256, digest};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Request};
use axum::response::Response;
use bytes::Bytes;
use cluster::bad_gateway;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use inventory::Attempt;
use mechi_model::rules::resources::{self, Resource};
use mechi_model::rules::status::{Result, Status};
use serde_json::Value;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// The proxy of one run.
pub struct Proxy {
    /// The plan, and the record of the run.
    pub faults: Faults,
    cluster: Arc<RealCluster>,
    credentials: Credentials,
    secret: String,
}

impl Proxy {
    /// Makes a proxy with a new certificate for 127.0.0.1, and new tokens.
    pub fn new(cluster: Arc<RealCluster>, faults: Faults) -> anyhow::Result<Arc<Self>> {
        let keys = SharedKeys::generate()?;
        let credentials = keys.issue((Ipv4Addr::LOCALHOST, 0).into(), Ipv4Addr::LOCALHOST)?;
        Ok(Arc::new(Self { faults, cluster, credentials, secret: keys.token_key }))
    }

    /// The cluster behind it.
    pub fn cluster(&self) -> &RealCluster {
        &self.cluster
    }

    /// The certificate of its CA, in PEM.
    pub fn authority(&self) -> &str {
        &self.credentials.authority
    }

    /// The token of [`TESTED_USER`] or [`OBSERVER`].
    pub fn token(&self, user: &str) -> String {
        format!("{user}.{}", self.secret)
    }

    /// A kubeconfig for [`TESTED_USER`] or [`OBSERVER`].
    pub fn kubeconfig(&self, address: SocketAddr, user: &str) -> String {
        self.credentials.kubeconfig(address, user, &self.token(user))
    }

    /// Deletes the Leases that the program has created, so that its next process need not wait for them.
    pub async fn release_leases(&self) -> anyhow::Result<()> {
        let keys = std::mem::take(&mut self.faults.ledger().leases);
        Ok(self.cluster.delete_if_created(&keys).await?)
    }

    /// Serves HTTPS until the future is dropped.
    pub async fn serve(self: Arc<Self>, socket: TcpListener) {
        let tls = listener::tls(self.credentials.presented.clone(), self.credentials.clients.clone());
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = socket.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => {
                        connections.spawn(self.clone().serve_connection(stream, tls.clone()));
                    }
                    Err(_) => sleep(READ_RETRY).await,
                },
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream, tls: TlsAcceptor) {
        // If this fails, responses only take longer.
        let _ = stream.set_nodelay(true);
        let Ok(Ok(stream)) = timeout(HANDSHAKE_MAX, tls.accept(stream)).await else { return };

        let peer = Arc::new(Peer::default());
        let closed_by_fault = self.faults.restart_of(peer.clone());
        let service = service_fn(|mut request: Request<hyper::body::Incoming>| {
            request.extensions_mut().insert(peer.clone());
            let proxy = self.clone();
            async move { Ok::<_, Infallible>(proxy.answer(request.map(Body::new)).await.unwrap_or_else(failure)) }
        });

        let http = auto::Builder::new(TokioExecutor::new());
        tokio::select! {
            _ = http.serve_connection(TokioIo::new(stream), service) => {}
            () = closed_by_fault => {}
        }
    }

    async fn answer(self: Arc<Self>, request: Request<Body>) -> Result<Response> {
        let (head, body) = request.into_parts();
        let user = self.authenticate(&head.headers)?;
        if head.headers.contains_key("upgrade") {
            return Err(Status::bad_request("mechi-control's proxy passes on no exec, attach or port-forward"));
        }

        let body = read_body(body).await?;
        let request = passed_request(&head, body.clone())?;
        let Some((mut call, verb)) = parse_call(&head, user) else { return self.cluster.send(request).await };
        Peer::note(&head.extensions, &call);
        self.faults.before_request(&*self.cluster, &call, &verb).await?;

        let is_stored = !call.resource.is_review && call.subresource != "proxy";
        match &*verb {
            "watch" if user == TESTED_USER => watch::start(self, call, request).await,
            "create" | "update" | "patch" | "delete" | "deletecollection" if is_stored => {
                let write = decode_leniently(&mut call, &verb, &head.headers, &body);
                self.write(call, &verb, &write, request).await
            }
            _ => self.cluster.send(request).await,
        }
    }

    async fn write(&self, call: Call, verb: &str, write: &Write, request: Request<Body>) -> Result<Response> {
        let pending = self.faults.before_write(&*self.cluster, &call, verb, write).await?;

        // A task of its own records the write even if the client dies meanwhile.
        let attempt = Attempt::new(call, pending.stored.clone(), write);
        let recording = tokio::spawn(self.cluster.clone().write_and_record(attempt, request));
        let response = recording.await.map_err(bad_gateway)??;

        self.faults.after_write(pending, &cluster::outcome(&response)).await?;
        Ok(response.map(Body::from))
    }

    fn authenticate(&self, headers: &HeaderMap) -> Result<&'static str> {
        // Compare hashes instead of tokens, to prevent timing attacks.
        let hash = |text: &str| digest(&SHA256, text.as_bytes());
        let shown = hash(header(headers, "authorization"));

        [TESTED_USER, OBSERVER]
            .into_iter()
            .find(|user| hash(&format!("Bearer {}", self.token(user))).as_ref() == shown.as_ref())
            .ok_or_else(|| Status::new(401, "Unauthorized", "mechi-control's proxy accepts only its own kubeconfigs"))
    }
}

/// Returns the call and the verb of a request; `None` if it names no resource.
fn parse_call(head: &Parts, user: &str) -> Option<(Call, String)> {
    let segments = decode_path(head.uri.path());
    let path: Vec<&str> = segments.iter().map(|segment| &**segment).collect();
    let query = Query::parse(head.uri.query().unwrap_or_default());
    let method = head.method.as_str().to_lowercase();

    let Target { version, access, .. } = Target::parse(&method, &path, &query);
    if access.resource.is_empty() {
        return None;
    }

    // If the resource is not built in, derive its description from the path.
    let from_path = Resource {
        group: access.group.to_owned(),
        version: version.to_owned(),
        plural: access.resource.to_owned(),
        is_namespaced: !access.namespace.is_empty(),
        ..Resource::default()
    };
    let builtin = resources::find_builtin(&from_path.qualified()).filter(|builtin| builtin.version == version);
    let call = Call {
        subresource: access.subresource.to_owned(),
        user: User::administrator(user),
        query,
        ..Call::own(builtin.unwrap_or_else(|| Arc::new(from_path)), access.namespace, access.name)
    };
    Some((call, access.verb.to_owned()))
}

/// Decodes a write for the fault hooks. Validation is left to the real server, so a body that Mechi cannot decode is
/// treated as empty.
fn decode_leniently(call: &mut Call, verb: &str, headers: &HeaderMap, body: &[u8]) -> Write {
    let media_type = header(headers, "content-type").split(';').next().unwrap_or_default().trim();
    let verb = if verb == "deletecollection" { "delete" } else { verb };

    match decode_write(call, verb, media_type, body) {
        // A strategic merge needs the schema of a known kind.
        Ok(Write::Update(Patch::Strategic(patch))) if call.resource.kind.is_empty() => {
            Write::Update(Patch::Merge(patch))
        }
        Ok(write) => write,
        Err(_) => Write::Create(Value::Null),
    }
}

/// Builds the request for the real server: without the proxy's token, and for a response in uncompressed JSON.
fn passed_request(head: &Parts, body: Bytes) -> Result<Request<Body>> {
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
    let accept = header(&head.headers, "accept")
        .replace("application/vnd.kubernetes.protobuf", "application/json")
        .replace("application/cbor", "application/json")
        .replace("application/yaml", "application/json");

    let mut request = Request::builder().method(&head.method).uri(path).header("accept", accept);
    for (name, value) in &head.headers {
        if matches!(name.as_str(), "content-type" | "user-agent") || name.as_str().starts_with("impersonate-") {
            request = request.header(name, value);
        }
    }
    request.body(body.into()).map_err(bad_gateway)
}
