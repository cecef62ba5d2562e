//! A control plane on a store in memory, whose every revision is audited.

use super::flags::{Addresses, Nodes};
use super::history::History;
use super::roles::spawn_roles;
use crate::election::Election;
use crate::limits::{AUDIT_EVERY, KILLS_MAX, NODES_START_POLL};
use crate::metrics::Metrics;
use crate::nodes;
use anyhow::{Context as _, Result, bail, ensure};
use mechi_apiserver::faults::TESTED_USER;
use mechi_apiserver::{ApiServer, Credentials, Options};
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::Local;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// A running control plane. Dropping it ends all its tasks.
pub(crate) struct Plane {
    pub(crate) api: Arc<ApiServer>,
    pub(crate) address: SocketAddr,
    pub(crate) credentials: Credentials,
    pub(crate) kv: Local,
    history: History,
    pub(crate) tasks: JoinSet<()>,
    /// Keeps the stop channel open, since the roles stop when it closes.
    _running: watch::Sender<bool>,
}

impl Plane {
    /// Returns once the API answers and all nodes are ready.
    pub(crate) async fn start(
        nodes: &Nodes,
        address: SocketAddr,
        addresses: Addresses,
        credentials: Option<Credentials>,
        mut options: Options,
    ) -> Result<Self> {
        let socket = TcpListener::bind(address).await.with_context(|| format!("listen on {address}"))?;

        let kv = Local::new(1);
        let (outages_tx, outages_rx) = mpsc::channel(KILLS_MAX);
        options.has_controllers = true;
        options.nodes = Some(outages_tx);
        if let Some(network) = addresses.service_network {
            options.service_network = network.to_string();
        }
        let api = ApiServer::start(kv.clone(), options).await?;

        let address = addresses.advertised(&socket)?;
        let credentials = credentials.map_or_else(|| api.credentials(address), Ok)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(api.clone().serve(socket, credentials.clone()));

        let (running, stop) = watch::channel(false);
        let metrics = Arc::new(Metrics::default());
        spawn_roles(&mut tasks, &kv, &nodes.selection, Election::default(), &metrics, &stop);
        tasks.spawn(nodes::run(kv.clone(), nodes.fleet(), None, Some(outages_rx), metrics, stop));
        wait_for_nodes(&kv, nodes, &mut tasks).await?;

        Ok(Self { api, address, credentials, history: History::new(kv.clone()), kv, tasks, _running: running })
    }

    /// The text of an administrator's kubeconfig.
    pub(super) fn kubeconfig(&self) -> String {
        self.credentials.kubeconfig(self.address, TESTED_USER, &self.api.administrator_token(TESTED_USER))
    }

    /// Audits the history until `work` is done.
    ///
    /// # Errors
    ///
    /// Fails if a part of the control plane ends.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T> {
        let mut work = std::pin::pin!(work);
        let mut ticks = tokio::time::interval(AUDIT_EVERY);
        loop {
            tokio::select! {
                done = &mut work => {
                    self.history.audit()?;
                    return Ok(done);
                }
                Some(ended) = self.tasks.join_next() => bail!("a part of the control plane has ended: {ended:?}"),
                _ = ticks.tick() => self.history.audit()?,
            }
        }
    }

    pub(crate) fn has_violations(&self) -> bool {
        self.history.violations() > 0
    }

    pub(crate) fn audit_summary(&self) -> String {
        self.history.summary()
    }
}

async fn wait_for_nodes(kv: &Local, nodes: &Nodes, tasks: &mut JoinSet<()>) -> Result<()> {
    for name in nodes.names() {
        let key = ObjectKey::new(Kind::Node, "", &name).to_string();
        while kv.with(|store| store.get(key.as_bytes()).is_none()) {
            ensure!(tasks.try_join_next().is_none(), "a part of the control plane has ended during the start");
            tokio::time::sleep(NODES_START_POLL).await;
        }
    }
    Ok(())
}
