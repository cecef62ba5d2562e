//! A control plane on a store that outlives it.
//!
//! Any number of processes share a store. Each serves the API and compacts the history. They elect one leader for each
//! role: the scheduler, the controllers and the simulated nodes. All lasting state is in the store, so any process may
//! crash at any time.

use super::flags::Nodes;
use super::roles::spawn_roles;
use crate::election::Election;
use crate::limits::{DURABLE_NODES_POLL, DURABLE_NODES_WAIT_MAX, DURABLE_STORE_POLL, REVOKE_MAX};
use crate::metrics::Metrics;
use crate::replica::Component;
use crate::store::Store;
use crate::{nodes, replica};
use anyhow::{Context as _, Result, ensure};
use mechi_apiserver::{ApiServer, Options};
use mechi_model::cache::ReflectorCache;
use mechi_model::json::Json;
use mechi_model::keys::{self, Kind, ObjectKey};
use mechi_model::kv::{Batch, Error, Etcd, KeyValue, Kv, Outcome, Page, Range, Revision, WatchEvent};
use mechi_node::{Network, network_around};
use mechi_runtime::host::Moment;
use mechi_runtime::role::{Next, Role, TxnRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub(crate) struct Durable {
    pub(super) api: Arc<ApiServer>,
    /// The replicas of the roles, and the compactor. They run until `stop` is set.
    roles: JoinSet<()>,
    stop: watch::Sender<bool>,
}

impl Durable {
    /// Starts the API server, which does not listen yet, and the roles. An interval of zero disables compaction.
    pub(crate) async fn start(
        store: &Store,
        nodes: &Arc<Nodes>,
        election: Election,
        compaction_interval: Duration,
        given_network: Option<Network>,
    ) -> Result<Self> {
        let kv = store.open()?;
        let mut options = Options::default();
        options.has_controllers = true;
        options.accepts_unenforced = nodes.accept_unenforced;
        options.is_durable = true;
        if let Some(network) = service_network(&kv, given_network).await? {
            options.service_network = network.to_string();
        }
        let api = ApiServer::start(store.open()?, options).await.context("start the API server")?;

        let (stop_tx, mut stop) = watch::channel(false);
        let mut roles = JoinSet::new();
        let metrics = Arc::new(Metrics::default());
        let identity = crate::identity_of_process();
        spawn_roles(&mut roles, &kv, &nodes.selection, election, &metrics, &stop);

        if nodes.count() > 0 {
            let role = SimulatedNodes { kv: kv.clone(), nodes: nodes.clone(), metrics: metrics.clone(), running: None };
            let new_role = move || role.clone();
            roles.spawn(replica::run(kv.clone(), new_role, identity.clone(), election, metrics, stop.clone()));
            // The API works without nodes, so missing nodes do not fail the start.
            let _ = timeout(DURABLE_NODES_WAIT_MAX, wait_for_nodes(&kv, nodes, &identity)).await;
        }

        if !compaction_interval.is_zero() {
            roles.spawn(async move {
                tokio::select! {
                    () = compact_history(kv, compaction_interval) => {}
                    _ = stop.changed() => {}
                }
            });
        }
        Ok(Self { api, roles, stop: stop_tx })
    }

    /// Waits until a role has ended by itself, or the store has lost the credentials. Returns the reason.
    pub(crate) async fn failed(&mut self) -> String {
        let store_lost = async {
            while !self.api.has_lost_its_store().await {
                sleep(DURABLE_STORE_POLL).await;
            }
        };
        tokio::select! {
            ended = self.roles.join_next() => format!("a part of the control plane has ended: {ended:?}"),
            () = store_lost => {
                "the store no longer has this control plane's credentials: unless you have revoked them, check that it \
                 runs on its own data".to_owned()
            }
        }
    }

    /// Lets the leaders resign, so that other processes, or the next start, take over at once.
    pub(crate) async fn stop(mut self) {
        self.stop.send_replace(true);

        // A leader that cannot revoke its lease in time leaves it to expire.
        let all_ended = async { while self.roles.join_next().await.is_some() {} };
        let _ = timeout(REVOKE_MAX * 2, all_ended).await;
    }
}

async fn read(kv: &Etcd, key: &str) -> Result<Page, Error> {
    kv.range(Range { key: key.to_owned().into(), end: format!("{key}\0").into(), limit: 1, revision: 0 }).await
}

/// Returns the network of Services. An existing cluster keeps the network that contains its `kubernetes` Service, and a
/// new cluster uses `given`.
async fn service_network(kv: &Etcd, given: Option<Network>) -> Result<Option<Network>> {
    let page = read(kv, &format!("{}services/default/kubernetes", keys::ROOT)).await.context("read the Services")?;
    let service = page.items.first().and_then(|item| serde_json::from_slice::<serde_json::Value>(&item.value).ok());
    let stored = service.and_then(|service| service.text("spec.clusterIP").parse().ok()).map(network_around);

    if let Some((stored, given)) = stored.zip(given) {
        ensure!(
            stored == given,
            "--service-network {given}: this cluster's Services are in {stored}, which cannot change"
        );
    }
    Ok(stored.or(given))
}

/// Waits until the nodes have registered, or another process runs the simulated nodes.
async fn wait_for_nodes(kv: &Etcd, nodes: &Nodes, identity: &str) -> Result<(), Error> {
    for name in nodes.names() {
        let key = ObjectKey::new(Kind::Node, "", &name).to_string();
        while read(kv, &key).await?.items.is_empty() {
            let leader = read(kv, &keys::election(SimulatedNodes::NAME)).await?;
            if leader.items.first().is_some_and(|leader| leader.value != identity.as_bytes()) {
                return Ok(());
            }
            sleep(DURABLE_NODES_POLL).await;
        }
    }
    Ok(())
}

/// Compacts the revisions that are at least one interval old. This is safe in several processes at once, since each
/// leaves the last interval of history intact.
async fn compact_history(kv: Etcd, interval: Duration) {
    loop {
        // Any read returns the current revision.
        let before_sleep = read(&kv, keys::FORMAT).await;
        sleep(interval).await;

        let Ok(Page { revision, .. }) = before_sleep else { continue };
        match kv.compact(revision).await {
            Ok(()) | Err(Error::Compacted(_)) => tracing::debug!(revision, "compacted the history"),
            Err(error) => tracing::warn!(revision, %error, "the history was not compacted, and grows until it is"),
        }
    }
}

/// The role `nodes`: runs the fleet while it leads. Two fleets with the same names would take each other's heartbeats.
///
/// The fleet reads and writes the store by itself, so this role plans no transactions.
#[derive(Clone)]
struct SimulatedNodes {
    kv: Etcd,
    nodes: Arc<Nodes>,
    metrics: Arc<Metrics>,
    /// The fleet stops when this is dropped.
    running: Option<watch::Sender<bool>>,
}

impl Component for SimulatedNodes {
    const NAME: &'static str = "nodes";
}

impl Role for SimulatedNodes {
    type Cache = ElectionOnly;

    fn new_cache(&self) -> ElectionOnly {
        ElectionOnly::default()
    }

    fn election<'a>(cache: &'a ElectionOnly, _: &str) -> Option<&'a KeyValue> {
        cache.election.as_ref()
    }

    fn cache_updated(&mut self, _: &mut ElectionOnly, (): (), _: bool, _: Moment) {}

    fn begin(&mut self, _: &mut ElectionOnly, _: Revision) {
        let (running, stop) = watch::channel(false);
        tokio::spawn(nodes::run(self.kv.clone(), self.nodes.fleet(), None, None, self.metrics.clone(), stop));
        self.running = Some(running);
    }

    fn end(&mut self, _: &mut ElectionOnly) {
        self.running = None;
    }

    fn plan(&mut self, _: &mut ElectionOnly, _: Moment) -> Option<TxnRequest> {
        None
    }

    fn answered(&mut self, _: &mut ElectionOnly, _: &TxnRequest, _: Result<Outcome, Error>, _: Moment) -> Next {
        Next::Nothing
    }

    fn due_ms(&self) -> Option<u64> {
        None
    }

    fn measure(&self, _: &Metrics) {}
}

/// A cache of one key: the election of [`SimulatedNodes`].
#[derive(Default)]
struct ElectionOnly {
    cluster_id: u64,
    at: Revision,
    election: Option<KeyValue>,
}

impl ReflectorCache for ElectionOnly {
    type Staged = Option<KeyValue>;
    type Changes = ();

    fn at(&self) -> Revision {
        self.at
    }

    fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    fn stage(&self, staged: &mut Option<KeyValue>, _: u64, page: Vec<KeyValue>) {
        let key = keys::election(SimulatedNodes::NAME);
        if let Some(election) = page.into_iter().find(|item| item.key == key) {
            *staged = Some(election);
        }
    }

    fn replace(&mut self, election: Option<KeyValue>, cluster_id: u64, at: Revision) {
        *self = Self { cluster_id, at, election };
    }

    fn apply(&mut self, batch: Batch) {
        let key = keys::election(SimulatedNodes::NAME);
        for event in batch.events {
            if event.revision() > self.at && *event.key() == key {
                self.election = if let WatchEvent::Put(election) = event { Some(election) } else { None };
            }
        }
        self.at = self.at.max(batch.through);
    }
}
