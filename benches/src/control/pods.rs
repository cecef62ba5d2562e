//! Creates pods with the transactions of `mechi_controller::api`, one by one or many in one transaction.

use super::limits::{BATCH, CALL_MAX, IN_FLIGHT_MAX, POLL_INTERVAL, SETTLE_MAX};
use anyhow::{Context, Result, anyhow, ensure};
use mechi_client::{Client, Config};
use mechi_controller::api::{Api, change, read};
use mechi_controller::identity::random_uid;
use mechi_controller::keys;
use mechi_controller::kv::{Etcd, Kv as _, Outcome, Page, Range, Revision, Txn};
use mechi_controller::types::node::Namespace;
use mechi_controller::types::pod::Pod;
use mechi_controller::types::resource::Stored;
use mechi_controller::types::time::Time;
use mechi_controller::types::workload::ReplicaSet;
use serde_json::json;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};
use tokio::task::JoinSet;

/// A client of the store, and the namespace of all pods.
#[derive(Clone)]
pub struct Store {
    /// The client.
    pub kv: Etcd,
    namespace: Arc<Stored<Namespace>>,
}

/// The current time in whole seconds.
pub fn now() -> Time {
    Time(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64))
}

/// The name of the `n`-th pod.
pub fn name(n: usize) -> String {
    format!("p-{n}")
}

/// Connects to the store.
pub(super) async fn connect(endpoints: Vec<String>) -> Result<Client> {
    let config = Config::new(endpoints).require_leader().request_timeout(CALL_MAX);
    Client::connect(config).await.context("connect to the store")
}

impl Store {
    /// Connects and creates the namespace `default`.
    pub async fn open(endpoints: Vec<String>) -> Result<Self> {
        let kv = Etcd::new(connect(endpoints).await?);
        let json = json!({"metadata": {"name": "default"}}).to_string();
        let namespace: Namespace = read(json.as_bytes(), true).map_err(|status| anyhow!("{status:?}"))?;
        let made = Api::new(kv.clone()).create(namespace, now()).await;
        let namespace = made.map_err(|status| anyhow!("create the namespace: {status:?}"))?;
        Ok(Self { kv, namespace: Arc::new(namespace) })
    }

    /// The store's current revision.
    pub async fn revision(&self) -> Result<Revision> {
        Ok(page(&self.kv, "/", "0", 1).await?.revision)
    }

    /// The number of nodes, up to `limit`.
    pub async fn nodes(&self, limit: usize) -> Result<usize> {
        let prefix = keys::Kind::Node.prefix();
        let range = Range { end: keys::prefix_end(&prefix).into(), key: prefix.into(), limit, revision: 0 };
        Ok(self.kv.range(range).await?.items.len())
    }

    /// The fencing token of a component's leader.
    pub async fn token(&self, component: &str) -> Result<Option<Revision>> {
        let key = keys::election(component);
        let found = page(&self.kv, &key, &format!("{key}\0"), 1).await?;
        Ok(found.items.first().map(|item| item.created))
    }

    fn create(&self, n: usize) -> Result<Txn> {
        let json = json!({
            "metadata": {"name": name(n), "namespace": "default", "labels": {"app": "bench"}},
            "spec": {"containers": [
                {"name": "c", "image": "i", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}},
            ]},
        });
        let pod: Pod = read(json.to_string().as_bytes(), true).map_err(|status| anyhow!("{status:?}"))?;
        let made = change::make(pod, random_uid(), Some(&*self.namespace), &[], now());
        Ok(made.map_err(|status| anyhow!("create a pod: {status:?}"))?.1)
    }

    /// Creates one pod.
    ///
    /// - Errors: the pod exists, or the store did not write it.
    pub async fn create_one(&self, n: usize) -> Result<()> {
        self.commit(self.create(n)?).await
    }

    async fn commit(&self, txn: Txn) -> Result<()> {
        let outcome = self.kv.txn(&txn).await.context("create pods")?;
        ensure!(matches!(outcome, Outcome::Committed(_)), "pods were not created: {outcome:?}");
        Ok(())
    }

    /// Creates a ReplicaSet of `count` pods, and waits until it has adopted them.
    pub async fn adopt(&self, count: usize) -> Result<()> {
        let (labels, api) = (json!({"app": "bench"}), Api::new(self.kv.clone()));
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let json = json!({
            "metadata": {"name": "bench", "namespace": "default"},
            "spec": {"replicas": count, "selector": {"matchLabels": labels}, "template": template},
        });
        api.create(read::<ReplicaSet>(json.to_string().as_bytes(), true)?, now()).await?;
        let begun = Instant::now();
        while api.get::<ReplicaSet>("default", "bench").await?.status.replicas as usize != count {
            ensure!(begun.elapsed() < SETTLE_MAX, "{count} pods are not adopted within {SETTLE_MAX:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Creates the pods `0..count`, [`BATCH`] in each transaction.
    pub async fn create_many(&self, count: usize) -> Result<()> {
        let mut in_flight: JoinSet<Result<()>> = JoinSet::new();
        for from in (0..count).step_by(BATCH) {
            if in_flight.len() >= IN_FLIGHT_MAX {
                in_flight.join_next().await.context("there is a transaction in flight")???;
            }
            let mut txn = Txn::new();
            for n in from..count.min(from + BATCH) {
                txn = txn.and(self.create(n)?);
            }
            let store = self.clone();
            in_flight.spawn(async move { store.commit(txn).await });
        }
        while let Some(done) = in_flight.join_next().await {
            done??;
        }
        Ok(())
    }
}

async fn page(kv: &Etcd, key: &str, end: &str, limit: usize) -> Result<Page> {
    let range = Range { key: key.to_owned().into(), end: end.to_owned().into(), limit, revision: 0 };
    Ok(kv.range(range).await?)
}
