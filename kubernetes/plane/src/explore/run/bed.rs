//! The test bed, which is the API that a run talks to: a control plane in this process, or the proxy for a real
//! cluster.

use crate::explore::compare::State;
use anyhow::{Context as _, Result};
use mechi_apiserver::faults::{Faults, Proxy};
use mechi_apiserver::{ApiServer, Credentials};
use mechi_model::json::Json;
use mechi_model::keys::{ROOT, prefix_end};
use mechi_model::kv::{Kv as _, Local, Range, Revision};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub(super) const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

pub(super) enum Bed {
    Simulated { api: Arc<ApiServer>, credentials: Credentials, kv: Local },
    Real(Arc<Proxy>),
}

/// How one user reaches the API.
pub(super) struct Account {
    pub(super) address: SocketAddr,
    pub(super) token: String,
    pub(super) kubeconfig: String,
}

impl Bed {
    pub(super) fn faults(&self) -> &Faults {
        match self {
            Self::Simulated { api, .. } => &api.faults,
            Self::Real(proxy) => &proxy.faults,
        }
    }

    /// The certificate of the API's CA.
    pub(super) fn authority(&self) -> &str {
        match self {
            Self::Simulated { api, .. } => api.authority(),
            Self::Real(proxy) => proxy.authority(),
        }
    }

    /// Serves the API at a new port.
    ///
    /// Each user needs a separate port. Go clients in one process share their connections to an address, even with
    /// different tokens, but the fault `restart` must close only the tested program's connections.
    pub(super) async fn listen(&self, tasks: &mut JoinSet<()>) -> Result<SocketAddr> {
        let socket = TcpListener::bind(ANY_PORT).await.with_context(|| format!("listen on {ANY_PORT}"))?;
        let address = socket.local_addr()?;

        match self {
            Self::Simulated { api, credentials, .. } => tasks.spawn(api.clone().serve(socket, credentials.clone())),
            Self::Real(proxy) => tasks.spawn(proxy.clone().serve(socket)),
        };
        Ok(address)
    }

    pub(super) fn account(&self, user: &str, address: SocketAddr) -> Account {
        match self {
            Self::Simulated { api, credentials, .. } => {
                let token = api.administrator_token(user);
                Account { address, kubeconfig: credentials.kubeconfig(address, user, &token), token }
            }
            Self::Real(proxy) => {
                Account { address, kubeconfig: proxy.kubeconfig(address, user), token: proxy.token(user) }
            }
        }
    }

    pub(super) async fn release_leases(&self) -> Result<()> {
        match self {
            Self::Simulated { api, .. } => api.release_leases().await,
            Self::Real(proxy) => proxy.release_leases().await,
        }
    }

    /// Reads the objects; `None` if the store is still at the revision `seen`, which this call updates.
    pub(super) async fn state_after(&self, seen: &mut Revision) -> Result<Option<State>> {
        let kv = match self {
            Self::Simulated { kv, .. } => kv,
            Self::Real(proxy) => {
                return Ok(Some(State::of(proxy.cluster().written_objects().await?, self.authority())));
            }
        };

        let page = kv.range(Range { key: ROOT.into(), end: prefix_end(ROOT).into(), ..Range::default() }).await?;
        if page.revision == *seen {
            return Ok(None);
        }
        *seen = page.revision;

        let mut objects = BTreeMap::new();
        for item in page.items {
            // The keys for coordination hold no objects.
            if let Ok(mut object @ Value::Object(_)) = serde_json::from_slice(&item.value) {
                object.set("metadata.resourceVersion", item.modified.to_string());
                objects.insert(String::from_utf8_lossy(&item.key).into_owned(), object);
            }
        }
        Ok(Some(State::of(objects, self.authority())))
    }
}
