//! Kubernetes' API over any store, for programs and for tests that embed it.
//!
//! ```
//! # mod mechi_controller { pub use mechi_model::*; }
//! use mechi_apiserver::{ApiServer, Options};
//! use mechi_controller::kv::Local;
//!
//! # tokio::runtime::Runtime::new()?.block_on(async {
//! let api = ApiServer::start(Local::new(1), Options::default()).await?;
//! let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//! let address = socket.local_addr()?;
//! let credentials = api.credentials(address)?;
//! let kubeconfig = credentials.kubeconfig(address, "admin", &api.administrator_token("admin"));
//! let server = tokio::spawn(api.serve(socket, credentials));
//! // Any client of Kubernetes connects with `kubeconfig`.
//! server.abort();
//! # assert!(kubeconfig.contains("token"));
//! # anyhow::Ok(()) })?;
//! # anyhow::Ok(())
//! ```
//!
//! A request passes these modules:
//!
//! | step | modules |
//! | --- | --- |
//! | accept the connection | `listener`, `idle`, `credentials` |
//! | parse the path, and check the user's permission | `route`, `auth` |
//! | find the resource | `served`, `call` |
//! | decode the body | `verbs`, `duplicates` |
//! | perform the verb | `list`, `watch`, `write`, `delete`, with `selector`, `scale` and `patch` |
//! | admit and validate an object | `custom`, `kinds`, `certificates`, `webhooks`, and `mechi_model::rules` |
//! | read and write the store | `storage`, `backend` |
//! | format the response | `print` |
//!
//! `kubelet` serves logs and commands in pods, `discovery` and `openapi` describe the API, and `failing` lists the
//! objects that are not as desired. In the background, `chores` and `presence` track heartbeats, and `cleanup` empties
//! deleted CRDs. `faults` injects failures for tests.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

mod limits;
#[doc(hidden)]
pub mod clock;
#[doc(hidden)]
pub mod https;
mod backend;
mod credentials;
mod certificates;
mod idle;
mod listener;
mod route;
mod auth;
mod served;
mod call;
mod verbs;
mod duplicates;
mod list;
mod watch;
mod write;
mod delete;
mod scale;
mod selector;
mod patch;
mod custom;
mod kinds;
mod webhooks;
mod kubelet;
mod storage;
mod print;
mod discovery;
mod openapi;
#[doc(hidden)]
pub mod faults;
mod failing;
mod presence;
mod chores;
mod cleanup;

pub use axum::{body, http};
pub use credentials::Credentials;
#[doc(hidden)]
pub use kubelet::ExecScript;
#[doc(hidden)]
pub use mechi_kubernetes::yaml;
pub use mechi_model::rules::fixed::SERVICE_NETWORK;
#[doc(hidden)]
pub use mechi_model::rules::fixed::{POD_NETWORK, RELAY};
#[doc(hidden)]
pub use print::duration as shown_duration;

use anyhow::Context as _;
use axum::body::Body;
use axum::http::{Request, Response};
use backend::Backend;
use bytes::Bytes;
use call::Call;
use credentials::SharedKeys;
use faults::{Faults, Outage};
use limits::{IDLE_MAX, REQUESTS_MAX, STREAMS_MAX, WATCHES_MAX};
use mechi_model::kv::{Kv, LeaseId};
use mechi_model::rules::defaults::PRIORITY_CLASSES;
use mechi_model::rules::fixed::NAMESPACES;
use mechi_model::rules::resources;
use mechi_model::rules::status;
use mechi_pki::{Roots, jwt};
use serde_json::{Value, json};
use served::ParsedCrd;
use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_rustls::rustls::ClientConfig;

/// The settings of an [`ApiServer`].
#[non_exhaustive]
pub struct Options {
    /// The IPv4 network of services, /8 to /30.
    pub service_network: String,
    /// Whether controllers, a scheduler and nodes act on the objects. By default none do, as under envtest: nothing
    /// collects garbage, and a deleted namespace stays terminating.
    pub has_controllers: bool,
    /// Whether a new pod needs its ServiceAccount, and gets a volume with its token. With controllers it always does.
    pub admits_service_accounts: bool,
    /// Whether to store, with a warning, the objects that this server does not enforce, such as a ResourceQuota. By
    /// default they are refused.
    pub accepts_unenforced: bool,
    /// Whether other processes share the store, or later ones will. If so, tests cannot advance the server's clock.
    pub is_durable: bool,
    /// How long a connection may stay without a request before it is closed.
    pub idle_timeout: Duration,
    /// The channel on which the server asks for outages of simulated nodes.
    #[doc(hidden)]
    pub nodes: Option<mpsc::Sender<Outage>>,
    #[doc(hidden)]
    pub faults: Faults,
    /// Answers `exec` on simulated nodes.
    #[doc(hidden)]
    pub exec: Option<ExecScript>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            service_network: SERVICE_NETWORK.to_owned(),
            has_controllers: false,
            admits_service_accounts: false,
            accepts_unenforced: false,
            is_durable: false,
            idle_timeout: IDLE_MAX,
            nodes: None,
            faults: Faults::new(None),
            exec: None,
        }
    }
}

/// Serves Kubernetes' API. It keeps no object in memory, so any number of servers can share one store.
pub struct ApiServer {
    kv: Arc<dyn Backend>,

    // These fields come from the `Options`.
    has_controllers: bool,
    admits_service_accounts: bool,
    accepts_unenforced: bool,
    is_durable: bool,
    idle_timeout: Duration,
    service_addresses: kinds::services::Addresses,
    nodes: Option<mpsc::Sender<Outage>>,
    exec: Option<ExecScript>,
    #[doc(hidden)]
    pub faults: Faults,

    shared_keys: SharedKeys,
    token_keys: jwt::Keys,
    /// The shared CA.
    roots: Arc<Roots>,
    /// Made when the first kubelet is called.
    kubelet_tls: OnceLock<Arc<ClientConfig>>,

    /// Bounds the requests in progress.
    requests: Semaphore,
    /// Bounds the open watches.
    watches: Arc<Semaphore>,
    /// Bounds the open logs and tunnels to kubelets.
    streams: Arc<Semaphore>,

    /// The parsed CRDs by key.
    definitions: Mutex<HashMap<Bytes, ParsedCrd>>,
    binding_hints: auth::rbac::Hints,
    /// The lease of new events, and when it was requested.
    event_lease: tokio::sync::Mutex<Option<(LeaseId, Instant)>>,

    /// Held by the one listener that runs the periodic tasks in the module `chores`.
    chores: tokio::sync::Mutex<()>,
    /// Set when the write of a Node or a Lease fails in the store. The periodic presence check reads and clears it.
    has_refused_heartbeat: AtomicBool,
    /// The background tasks, which end when the server is dropped.
    _tasks: JoinSet<()>,
}

impl ApiServer {
    /// Creates a server, and any missing built-in objects, such as the default namespaces and roles.
    ///
    /// # Errors
    ///
    /// Fails if an option is invalid, or if the store does not answer.
    pub async fn start(kv: impl Kv, options: Options) -> anyhow::Result<Arc<Self>> {
        Self::start_on(Arc::new(kv), options).await
    }

    /// Issues a certificate for an address and for the Service `kubernetes`, from the CA that all servers of this store
    /// share. Unless the address is loopback, it becomes an endpoint of that Service while the credentials are served.
    ///
    /// # Errors
    ///
    /// Fails if the stored CA is invalid.
    pub fn credentials(&self, address: SocketAddr) -> anyhow::Result<Credentials> {
        let service_address = Ipv4Addr::from_bits(*self.service_addresses.start());
        self.shared_keys.issue(address, service_address)
    }

    /// The certificate of the CA that all servers of this store share, in PEM.
    pub fn authority(&self) -> &str {
        &self.shared_keys.ca_certificate
    }

    /// Serves HTTPS until the future is dropped. Clients may show a certificate of the shared CA instead of a token.
    pub async fn serve(self: Arc<Self>, socket: TcpListener, credentials: Credentials) {
        let address = credentials.address.or(socket.local_addr().ok());
        let client_roots = Roots([credentials.clients.0, self.roots.0.clone()].concat());
        let tls = listener::tls(credentials.presented, client_roots);

        // The published bundle needs both CAs: one for pods to verify this server, and one for kubelets to verify its
        // client certificate.
        let mut trusted = credentials.authority;
        if trusted != self.authority() {
            trusted.push_str(self.authority());
        }

        tokio::join!(self.do_chores(address, &trusted), listener::serve(self.clone(), socket, tls));
    }

    /// Whether the store no longer contains the credentials that this server started with, for example because the
    /// store restarted on an empty data directory. The server should then be stopped.
    pub async fn has_lost_its_store(&self) -> bool {
        self.shared_keys.are_replaced(&*self.kv).await
    }

    /// Answers one request without a connection. Its header `Authorization` needs a bearer token.
    pub async fn handle(self: &Arc<Self>, request: Request<Body>) -> Response<Body> {
        route::answer(self, request, None).await
    }

    async fn start_on(kv: Arc<dyn Backend>, options: Options) -> anyhow::Result<Arc<Self>> {
        let service_network = &options.service_network;
        let service_addresses = kinds::services::addresses(service_network)
            .with_context(|| format!("the network of services, {service_network}, is no IPv4 network of /8 to /30"))?;

        let shared_keys = SharedKeys::load_or_create(&*kv).await.context("read the shared credentials")?;
        let token_keys =
            jwt::Keys::new("HS256", Some(shared_keys.token_key.as_bytes()), None).map_err(anyhow::Error::msg)?;
        let roots = https::roots(shared_keys.ca_certificate.as_bytes()).context("read the shared CA")?;

        let mut tasks = JoinSet::new();
        if !options.has_controllers {
            tasks.spawn(cleanup::run(kv.clone()));
        }

        let api = Self {
            kv,
            has_controllers: options.has_controllers,
            admits_service_accounts: options.admits_service_accounts || options.has_controllers,
            accepts_unenforced: options.accepts_unenforced,
            is_durable: options.is_durable,
            idle_timeout: options.idle_timeout,
            service_addresses,
            nodes: options.nodes,
            exec: options.exec,
            faults: options.faults,
            shared_keys,
            token_keys,
            roots: Arc::new(roots),
            kubelet_tls: OnceLock::new(),
            requests: Semaphore::new(REQUESTS_MAX),
            watches: Arc::new(Semaphore::new(WATCHES_MAX)),
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            definitions: Mutex::default(),
            binding_hints: Default::default(),
            event_lease: Default::default(),
            chores: Default::default(),
            has_refused_heartbeat: AtomicBool::new(false),
            _tasks: tasks,
        };
        api.ensure_builtin_objects().await?;
        Ok(Arc::new(api))
    }

    /// Creates the objects that every cluster has, unless they exist.
    async fn ensure_builtin_objects(&self) -> anyhow::Result<()> {
        for name in NAMESPACES {
            self.ensure("namespaces", "", name, json!({})).await?;
        }
        for (name, value) in PRIORITY_CLASSES {
            self.ensure("priorityclasses.scheduling.k8s.io", "", name, json!({"value": value})).await?;
        }

        self.ensure_default_roles().await?;
        self.ensure_own_service().await?;
        Ok(())
    }

    async fn ensure_own_service(&self) -> status::Result<()> {
        let service = json!({"spec": {"ports": [{"name": "https", "port": 443}]}});
        self.ensure("services", "default", "kubernetes", service).await
    }

    /// Creates a built-in object unless it exists.
    async fn ensure(&self, resource: &str, namespace: &str, name: &str, object: Value) -> status::Result<()> {
        let call = Call::own(resources::named(resource), namespace, name);

        // Check first instead of just trying to create the object. A creation calls webhooks, and a webhook that is
        // down must not keep the server from restarting.
        if self.read_key(&call.key(), 0).await?.is_some() {
            return Ok(());
        }

        match self.create(&call, object).await {
            Err(status) if status.reason != "AlreadyExists" => Err(status),
            _ => Ok(()),
        }
    }

    /// Returns the TLS configuration for calls to kubelets. Both sides show a certificate of the shared CA.
    fn kubelet_tls(&self) -> anyhow::Result<Arc<ClientConfig>> {
        if let Some(tls) = self.kubelet_tls.get() {
            return Ok(tls.clone());
        }

        let tls = https::tls(self.roots.clone()).with_client_cert_resolver(self.shared_keys.kubelet_client()?);
        Ok(self.kubelet_tls.get_or_init(|| Arc::new(tls)).clone())
    }

    /// Takes a simulated node down for `duration`, or permanently if that is `None`.
    fn kill_node(&self, name: &str, duration: Option<Duration>) {
        let outage = Outage { node: name.to_owned(), duration };
        let is_sent = self.nodes.as_ref().is_some_and(|nodes| nodes.try_send(outage).is_ok());
        if !is_sent {
            tracing::warn!(node = name, "the simulated nodes did not take the order to die");
        }
    }
}
