//! A control plane on a store in memory, whose every revision is audited.

use super::flags::{Addresses, Nodes};
use super::history::History;
use super::roles::spawn_roles;
use crate::election::Election;
use crate::limits::{AUDIT_EVERY, KILLS_MAX, START_POLL};
use crate::metrics::Metrics;
use crate::nodes;
use anyhow::{Context as _, Result, bail, ensure};
use mechi_apiserver::faults::TESTED_USER;
use mechi_apiserver::{ApiServer, Credentials, Options};
use mechi_builtin::controllers::reconciler::Reconciler;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::Local;
use mechi_model::rules::fixed::{CA_BUNDLE, CA_CONFIG_MAP, NAMESPACES};
use mechi_model::rules::resources::{ACCOUNTS, CONFIG_MAPS, TRUST_BUNDLES};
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
    /// Returns once the API answers, all nodes are ready, and the objects that every cluster has exist.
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
        options.accepts_unenforced = nodes.accept_unenforced;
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
        wait_for_objects(&kv, &first_objects(nodes), &mut tasks).await?;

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

/// The objects that the tasks of a new control plane create by themselves.
///
/// If a tested command began before they exist, its final objects would depend on the speed of the machine.
fn first_objects(nodes: &Nodes) -> Vec<ObjectKey> {
    let mut keys = vec![ObjectKey::of_resource(TRUST_BUNDLES, "", CA_BUNDLE)];
    for name in nodes.names() {
        keys.push(ObjectKey::new(Kind::Node, "", &name));
    }

    for namespace in NAMESPACES {
        if nodes.selection.has(Reconciler::Namespace.name()) {
            keys.push(ObjectKey::of_resource(ACCOUNTS, namespace, "default"));
        }
        if nodes.selection.has(Reconciler::RootCa.name()) {
            keys.push(ObjectKey::of_resource(CONFIG_MAPS, namespace, CA_CONFIG_MAP));
        }
    }
    keys
}

async fn wait_for_objects(kv: &Local, keys: &[ObjectKey], tasks: &mut JoinSet<()>) -> Result<()> {
    for key in keys.iter().map(ObjectKey::to_string) {
        while kv.with(|store| store.get(key.as_bytes()).is_none()) {
            ensure!(tasks.try_join_next().is_none(), "a part of the control plane has ended during the start");
            tokio::time::sleep(START_POLL).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        nodes: Nodes,
    }

    /// Starts a control plane without nodes, and tells which of `keys` it has at that moment.
    async fn has_at_start(controllers: &str, keys: [&ObjectKey; 3]) -> [bool; 3] {
        let flags = Flags::parse_from(["up", "--nodes=0", "--controllers", controllers]);
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let plane = Plane::start(&flags.nodes, address, Addresses::default(), None, Options::default()).await;

        let kv = plane.expect("it starts").kv;
        keys.map(|key| kv.with(|store| store.get(key.to_string().as_bytes()).is_some()))
    }

    #[tokio::test]
    async fn a_start_waits_for_the_objects_of_the_controllers_that_run() {
        let bundle = ObjectKey::of_resource(TRUST_BUNDLES, "", CA_BUNDLE);
        let account = ObjectKey::of_resource(ACCOUNTS, "kube-system", "default");
        let ca_copy = ObjectKey::of_resource(CONFIG_MAPS, "kube-system", CA_CONFIG_MAP);
        let keys = [&bundle, &account, &ca_copy];

        assert_eq!(has_at_start("*", keys).await, [true, true, true]);
        assert_eq!(has_at_start("-root-ca", keys).await, [true, true, false]);
        assert_eq!(has_at_start("root-ca", keys).await, [true, false, true]);
        assert_eq!(has_at_start("scheduler", keys).await, [true, false, false]);
    }
}
