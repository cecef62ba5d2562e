//! Kubernetes' API over the control plane's store. Objects of every kind are JSON, checked against a schema.
//!
//! The way of a request: `listener` (TLS), `route` (the path), `auth`, `resources` (which kind), `call`, `verbs`; then
//! `list`, `watch`, `write` or `delete`, which use `schema`, `patch`, `kinds` and `webhooks`; and `storage`.
//! Beside requests: `collector` (garbage collection), `faults` (for tests), `failing` (what is not as desired).

pub(crate) mod listener;
mod route;
mod auth;
mod resources;
mod call;
mod verbs;
mod list;
mod watch;
mod write;
mod delete;
mod scale;
mod selector;
mod schema;
mod patch;
mod kinds;
mod webhooks;
mod storage;
mod print;
mod status;
mod discovery;
mod openapi;
pub(crate) mod collector;
pub(crate) mod faults;
mod failing;

pub(crate) use kinds::services::addresses as service_addresses;
pub(crate) use print::duration as shown_duration;
pub(crate) use storage::BY_USER;

use crate::backend::Backend;
use crate::limits::WATCHES_MAX;
use bytes::Bytes;
use call::Call;
use faults::Faults;
use mechi_controller::api::defaults::PRIORITY_CLASSES;
use mechi_controller::kv::Revision;
use mechi_pki::jwt;
use resources::Resource;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::{Semaphore, mpsc};

/// The addresses of services, unless a flag names others.
pub(crate) const SERVICE_NETWORK: &str = "10.0.0.0/16";

/// The versions of a custom resource, with the revision of their definition.
type Defined = (Revision, Vec<Arc<Resource>>);

pub(crate) struct ApiServer {
    kv: Backend,
    /// Whether controllers, a scheduler and nodes act on the objects. Under envtest none do.
    has_controllers: bool,
    service_addresses: kinds::services::Addresses,
    token_keys: jwt::Keys,
    /// The parsed definitions by key.
    definitions: Mutex<HashMap<Bytes, Defined>>,
    watches: Arc<Semaphore>,
    /// Two evictions at once could both take a budget's last pod.
    evictions: tokio::sync::Mutex<()>,
    pub(crate) faults: Faults,
    /// A change closes all connections.
    restarts: tokio::sync::watch::Sender<()>,
    /// Takes the names of simulated nodes that are to die.
    nodes: Option<mpsc::Sender<String>>,
}

impl ApiServer {
    /// Makes a server, and the objects that every cluster has. Without `nodes` it is the API alone.
    pub(crate) async fn start(
        kv: Backend,
        service_addresses: kinds::services::Addresses,
        nodes: Option<mpsc::Sender<String>>,
        faults: Faults,
    ) -> anyhow::Result<Arc<Self>> {
        let secret = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
        let secret = secret.map_err(|_| anyhow::anyhow!("the system gives no random numbers"))?.expose();
        let api = Self {
            kv,
            has_controllers: nodes.is_some(),
            service_addresses,
            token_keys: jwt::Keys::new("HS256", Some(&secret), None).map_err(anyhow::Error::msg)?,
            definitions: Mutex::default(),
            watches: Arc::new(Semaphore::new(WATCHES_MAX)),
            evictions: Default::default(),
            faults,
            restarts: Default::default(),
            nodes,
        };
        for name in ["default", "kube-node-lease", "kube-public", "kube-system"] {
            api.ensure("namespaces", "", name, json!({})).await?;
        }
        for (name, value) in PRIORITY_CLASSES {
            api.ensure("priorityclasses.scheduling.k8s.io", "", name, json!({"value": value})).await?;
        }
        let role = json!({"rules": auth::rbac::everything()});
        api.ensure("clusterroles.rbac.authorization.k8s.io", "", "cluster-admin", role).await?;
        let service = json!({"spec": {"ports": [{"name": "https", "port": 443}]}});
        api.ensure("services", "default", "kubernetes", service).await?;
        Ok(Arc::new(api))
    }

    /// Creates a built-in object unless it exists.
    async fn ensure(&self, resource: &str, namespace: &str, name: &str, object: Value) -> status::Result<()> {
        match self.create(&Call::own(resources::named(resource), namespace, name), object).await {
            Err(status) if status.reason != "AlreadyExists" => Err(status),
            _ => Ok(()),
        }
    }

    fn kill_node(&self, name: &str) {
        if self.nodes.as_ref().is_none_or(|nodes| nodes.try_send(name.to_owned()).is_err()) {
            tracing::warn!(node = name, "the simulated nodes did not take the order to die");
        }
    }
}
