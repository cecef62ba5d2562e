//! All listeners of a member: for clients, for other members, and for metrics.
//!
//! They are all bound before anything else starts, and each kind is served once the member can handle its requests.
//! They close in two groups: the client listeners before the member stops, and the peer and metrics listeners
//! afterwards.

mod file_descriptors;
mod held;
mod unserved;

use crate::admission::request_budget;
use crate::api::connection::{Handlers, Http2, Limits, Listener, Security, Slots, serve};
use crate::api::http::{Shared, client_router, metrics_router, peer_router};
use crate::config::urls::Url;
use crate::config::{Config, SocketOptions};
use crate::failpoint;
use crate::limits::PEER_STREAMS_MAX;
use crate::tls::{Sides, Tls};
use axum::Router;
use file_descriptors::Shares;
use held::Held;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use unserved::Unserved;

/// All listeners of a member.
#[derive(Debug)]
pub struct Listeners {
    client_addresses: Vec<String>,
    limits: Limits,

    // The listeners that are bound and not served yet. Serving one moves it into a group.
    clients: Vec<Listener>,
    /// The listeners of `--listen-client-http-urls`.
    client_http: Vec<Listener>,
    metrics: Vec<Listener>,
    peers: Vec<Listener>,

    /// The served listeners that [`Self::close_peers`] closes.
    peer_group: Group,
    /// The served listeners that [`Self::close_clients`] closes.
    client_group: Group,
    /// The clients in that group wait until this is cancelled.
    client_release: CancellationToken,
    /// What is logged at that moment: each listener's kind of traffic, its address, and its security.
    held_listeners: Vec<(&'static str, String, &'static str)>,
}

impl Listeners {
    /// Binds every URL of the configuration, so that an address in use makes the start fail before any file is changed.
    ///
    /// It first raises the process's limit of file descriptors, which decides how many connections are served at once.
    ///
    /// # Errors
    ///
    /// A URL cannot be bound.
    pub fn bind(config: &Config, tls: &Sides) -> anyhow::Result<Self> {
        let shares = Shares::claim();
        request_budget::configure(&config.shares());

        let clients = bind_urls(config, &config.listen_client_urls, &shares.clients, tls.clients.as_ref())?;
        let peers = bind_urls(config, &config.listen_peer_urls, &shares.peers, tls.peers.as_ref())?;
        let client_http = bind_urls(config, &config.listen_client_http_urls, &shares.clients, tls.clients.as_ref())?;
        let metrics = bind_urls(config, &config.listen_metrics_urls, &shares.metrics, tls.clients.as_ref())?;

        Ok(Self {
            client_addresses: clients.iter().map(ToString::to_string).collect(),
            limits: Limits::new(config),
            clients,
            client_http,
            metrics,
            peers,
            peer_group: Group::new(),
            client_group: Group::new(),
            client_release: CancellationToken::new(),
            held_listeners: Vec::new(),
        })
    }

    /// The bound client addresses, with their real ports.
    pub fn client_addresses(&self) -> &[String] {
        &self.client_addresses
    }

    /// Serves other members and metrics. This comes before the clients, because a member needs its peers to start.
    ///
    /// The routes in `join` are also served to callers without a certificate. Those in `members_only` are not.
    pub fn serve_peers<S: Http2>(&mut self, shared: &Shared, join: &Router, members_only: &Router, grpc: S) {
        for listener in std::mem::take(&mut self.peers) {
            tracing::info!(address = listener.address(), "serving peer traffic {}", security_adverb(&listener));

            let router = peer_router(shared.clone()).merge(join.clone()).merge(members_only.clone());
            let handlers = Handlers { http: Some(router), http2: Some(grpc.clone()) };
            let limits = Limits { max_concurrent_streams: PEER_STREAMS_MAX, ..self.limits };
            self.peer_group.serve(listener.for_peers(join.clone()), handlers, limits);
        }

        for listener in std::mem::take(&mut self.metrics) {
            tracing::info!(address = listener.address(), "serving metrics");

            let router = failpoint::with_routes(metrics_router(shared.clone()), listener.address());
            self.peer_group.serve(listener, http_only(router), self.limits);
        }
    }

    /// Serves only HTTP on all listeners, with one router each for the peer, client and metrics URLs.
    ///
    /// gRPC connections of clients are held open until `release` is cancelled, and all others are closed at once.
    /// [`Self::close_peers`] closes all these listeners.
    pub fn serve_without_grpc(&mut self, [peers, clients, metrics]: [&Router; 3], release: &CancellationToken) {
        let kinds = [
            (&mut self.peers, peers, Unserved::Close),
            (&mut self.clients, clients, Unserved::HoldUntil(release.clone())),
            (&mut self.client_http, clients, Unserved::Close),
            (&mut self.metrics, metrics, Unserved::Close),
        ];

        for (listeners, router, grpc) in kinds {
            for listener in std::mem::take(listeners) {
                let handlers = Handlers { http: Some(router.clone()), http2: Some(grpc.clone()) };
                self.peer_group.serve(listener, handlers, self.limits);
            }
        }
    }

    /// Accepts clients, and serves them the member's report. All else waits for [`Self::serve_clients`].
    ///
    /// `grpc` answers every gRPC call, unknown methods included.
    pub fn hold_clients<S: Http2>(&mut self, shared: &Shared, gateway: &Router, grpc: S) {
        let (release, shutdown) = (self.client_release.clone(), self.client_group.shutdown.subscribe());
        let grpc = Held { service: grpc, release: release.clone() };
        let router_for = |listener: &Listener| {
            let routes = failpoint::with_routes(client_router(shared.clone(), gateway.clone()), listener.address());
            held::routes(routes, release.clone(), shutdown.clone())
        };

        // If HTTP has listeners of its own, the client URLs serve only gRPC.
        let also_serves_http = self.client_http.is_empty();
        for listener in std::mem::take(&mut self.clients) {
            let traffic = if also_serves_http { "grpc+http" } else { "grpc" };
            self.held_listeners.push((traffic, listener.address().to_owned(), security_adverb(&listener)));

            let http = if also_serves_http { Some(router_for(&listener)) } else { None };
            self.client_group.serve(listener, Handlers { http, http2: Some(grpc.clone()) }, self.limits);
        }

        for listener in std::mem::take(&mut self.client_http) {
            self.held_listeners.push(("http", listener.address().to_owned(), security_adverb(&listener)));

            let router = router_for(&listener);
            self.client_group.serve(listener, http_only(router), self.limits);
        }
    }

    /// Serves the clients that [`Self::hold_clients`] accepts. A second call has no effect.
    pub fn serve_clients(&mut self) {
        self.client_release.cancel();
        for (traffic, address, security) in self.held_listeners.drain(..) {
            tracing::info!(traffic, address, "serving client traffic {security}");
        }
    }

    /// Accepts no more clients, and waits at most `timeout` for their open calls. Returns whether the calls have ended.
    pub async fn close_clients(&mut self, timeout: Duration) -> bool {
        // Listeners that were never served are closed too, so that no client waits in their backlog.
        self.clients.clear();
        self.client_http.clear();
        self.client_group.close(timeout).await
    }

    /// Closes the listeners for other members and metrics, as [`Self::close_clients`] closes those for clients.
    ///
    /// Stop the member first. The member closes its peer connections gracefully, whereas a connection that is cut here
    /// would look like a crash to the peer.
    pub async fn close_peers(&mut self, timeout: Duration) -> bool {
        self.peers.clear();
        self.metrics.clear();
        self.peer_group.close(timeout).await
    }
}

/// Served listeners that close together.
#[derive(Debug)]
struct Group {
    shutdown: watch::Sender<bool>,
    /// One task for each listener.
    tasks: Vec<JoinHandle<()>>,
}

impl Group {
    fn new() -> Self {
        Self { shutdown: watch::Sender::new(false), tasks: Vec::new() }
    }

    fn serve<S: Http2>(&mut self, listener: Listener, handlers: Handlers<S>, limits: Limits) {
        self.tasks.push(serve(listener, handlers, limits, self.shutdown.subscribe()));
    }

    /// Accepts no more connections, and waits at most `timeout` for the open ones. Returns whether they have all ended.
    async fn close(&mut self, timeout: Duration) -> bool {
        self.shutdown.send_replace(true);

        let tasks = std::mem::take(&mut self.tasks);
        let all_ended = async {
            for task in tasks {
                // An error is a panic of the task, which is logged already.
                let _ = task.await;
            }
        };
        tokio::time::timeout(timeout, all_ended).await.is_ok()
    }
}

/// Binds the URLs of one flag, with one listener for each socket.
fn bind_urls(config: &Config, urls: &[Url], slots: &Slots, tls: Option<&Arc<Tls>>) -> anyhow::Result<Vec<Listener>> {
    let mut listeners = Vec::new();
    for socket_urls in group_by_socket(urls) {
        let url = socket_urls[0];
        let options = SocketOptions { leaves_ipv6: has_ipv6_listener(config, url.port()), ..config.socket };
        let listener = Listener::bind(url, options)?;
        listeners.push(listener.within(slots.clone()).secured(security(&socket_urls, tls)));
    }
    Ok(listeners)
}

/// Groups the URLs that share a socket, such as `http` and `https` with the same address and port.
fn group_by_socket(urls: &[Url]) -> Vec<Vec<&Url>> {
    let mut groups: Vec<Vec<&Url>> = Vec::new();
    for url in urls {
        match groups.iter_mut().find(|group| group[0].shares_socket(url) || are_same_wildcard(group[0], url)) {
            Some(group) => group.push(url),
            None => groups.push(vec![url]),
        }
    }
    groups
}

/// Whether both URLs have a wildcard address (`0.0.0.0` or `::`) and the same non-zero port.
fn are_same_wildcard(one: &Url, other: &Url) -> bool {
    let is_wildcard = |url: &Url| matches!(url.bind_ip(), Ok(Some(ip)) if ip.is_unspecified());
    let have_same_port = one.port() == other.port() && one.port() != 0;
    is_wildcard(one) && is_wildcard(other) && have_same_port
}

/// Whether any listen URL has this port on a specific IPv6 address.
fn has_ipv6_listener(config: &Config, port: u16) -> bool {
    if port == 0 {
        return false;
    }

    let Config { listen_client_urls, listen_client_http_urls, listen_metrics_urls, listen_peer_urls, .. } = config;
    let is_specific_ipv6 = |url: &Url| matches!(url.bind_ip(), Ok(Some(ip)) if ip.is_ipv6() && !ip.is_unspecified());
    [listen_client_urls, listen_client_http_urls, listen_metrics_urls, listen_peer_urls]
        .into_iter()
        .flatten()
        .any(|url| url.port() == port && is_specific_ipv6(url))
}

/// The transport security for the URLs of one socket.
fn security(urls: &[&Url], tls: Option<&Arc<Tls>>) -> Security {
    if !urls.iter().any(|url| url.is_secure()) {
        return Security::Plain;
    }

    let tls = tls.expect("the configuration refuses a secure URL without a certificate").clone();
    if urls.iter().all(|url| url.is_secure()) { Security::Tls(tls) } else { Security::Both(tls) }
}

/// The word with which etcd logs a listener's security.
fn security_adverb(listener: &Listener) -> &'static str {
    if matches!(listener.security(), Security::Tls(_)) { "securely" } else { "insecurely" }
}

fn http_only(router: Router) -> Handlers<Router> {
    Handlers { http: Some(router), http2: None }
}
