//! Users: they create, scale, roll out, pause and delete Deployments, delete pods and nodes, and cordon nodes.
//!
//! A request without a response may take effect much later. So no name is used twice, and each change adds an
//! annotation of its own, which must be there in the end if the change was acknowledged.

use super::api::{Api, Outcome};
use super::plane::NODE_CPU;
use super::record::Record;
use crate::limits::{
    CORDONED_MAX, DEPLOYMENTS_PER_USER_MAX, NODES_PER_DELETION, NODES_PER_URGENT, REPLICAS_MAX, URGENT_USERS_MAX,
};
use anyhow::{Context, Result};
use mechi_controller::api::defaults::{NOT_READY, UNREACHABLE};
use mechi_controller::cache::Cache;
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use mechi_controller::types::workload::Deployment;
use mechi_harness::rng::Rng;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

const NAMESPACE: &str = "default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// A Deployment whose pods fit on no node. They must stay pending, with a reason.
pub(super) const GIANT: &str = "giant";

/// The priority of pods that need a whole node and preempt others.
const URGENT_PRIORITY: i32 = 1_000;

/// A Deployment that a user has asked for.
#[derive(Default)]
struct Own {
    name: String,
    /// Known once a response has shown it.
    uid: Option<String>,
    /// The annotations of acknowledged changes.
    changes: Vec<String>,
    /// Whether its deletion was requested; that is repeated until it is acknowledged.
    is_leaving: bool,
}

/// One user.
pub(super) struct User<'a> {
    number: usize,
    api: &'a Api,
    record: &'a Record,
    rng: Rng,
    nodes: u64,
    /// Numbers its names and annotations.
    serial: u64,
    /// Its Deployments by slot. The slot after the ordinary ones has urgent pods.
    own: BTreeMap<usize, Own>,
    /// Those whose deletion was acknowledged.
    deleted: Vec<Own>,
}

/// Creates the Deployment that fits on no node.
pub(super) async fn prepare(api: &Api) -> Result<()> {
    let created = api.send("POST", DEPLOYMENTS, deployment(GIANT, 2, ("1000", 0), "RollingUpdate")).await;
    created.done().map(drop).context("the Deployment that fits on no node is not created")
}

fn deployment(name: &str, replicas: u64, (cpu, priority): (&str, i32), strategy: &str) -> Value {
    // With the default of five minutes, no fault would last until an eviction.
    let tolerations = [NOT_READY, UNREACHABLE]
        .map(|key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 30}));
    let container = json!({"name": "app", "image": "app", "resources": {"requests": {"cpu": cpu, "memory": "64Mi"}}});
    let pod = json!({"priority": priority, "tolerations": tolerations, "containers": [container]});
    let spec = json!({
        "replicas": replicas, "selector": {"matchLabels": {"app": name}}, "strategy": {"type": strategy},
        "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
    });
    json!({"metadata": {"name": name}, "spec": spec})
}

fn cordoned(cache: &Cache) -> Vec<String> {
    cache.all::<Node>().filter(|node| node.spec.unschedulable).map(|node| node.metadata.name.clone()).collect()
}

async fn set_cordoned(api: &Api, node: &str, is_cordoned: bool) {
    api.send("PATCH", &format!("/api/v1/nodes/{node}"), json!({"spec": {"unschedulable": is_cordoned}})).await;
}

/// Uncordons all nodes and resumes all rollouts, so that the desired state can be reached.
pub(super) async fn release(api: &Api, record: &Record) {
    for node in record.with(cordoned) {
        set_cordoned(api, &node, false).await;
    }
    let paused = |cache: &Cache| -> Vec<String> {
        cache.all::<Deployment>().filter(|one| one.spec.paused).map(|one| one.metadata.name.clone()).collect()
    };
    for name in record.with(paused) {
        api.send("PATCH", &format!("{DEPLOYMENTS}/{name}"), json!({"spec": {"paused": false}})).await;
    }
}

impl<'a> User<'a> {
    /// A user that has sent nothing yet; `nodes` is the number of fake nodes.
    pub(super) fn new(number: usize, api: &'a Api, record: &'a Record, nodes: u32, seed: u64) -> Self {
        let rng = Rng::new(seed ^ (number as u64 + 1) << 24);
        Self { number, api, record, rng, nodes: nodes.into(), serial: 0, own: BTreeMap::new(), deleted: Vec::new() }
    }

    /// Sends requests until `stop` is true.
    pub(super) async fn run(&mut self, stop: watch::Receiver<bool>) {
        while !*stop.borrow() {
            self.serial += 1;
            match self.rng.below(100) {
                0..70 => self.manage().await,
                70..88 => self.delete_pod().await,
                88..97 => self.cordon().await,
                _ => self.delete_node().await,
            }
            tokio::time::sleep(Duration::from_millis(100 + self.rng.below(500))).await;
        }
    }

    /// The acknowledged requests whose effect the store lacks.
    pub(super) fn lost(&self, cache: &Cache) -> Vec<String> {
        let find = |own: &Own| {
            let found = cache.get::<Deployment>(NAMESPACE, &own.name);
            found.filter(|found| Some(&found.metadata.uid) == own.uid.as_ref())
        };
        let back = self.deleted.iter().filter(|own| find(own).is_some());
        let mut lost: Vec<String> = back.map(|own| format!("the deletion of {}", own.name)).collect();
        for own in self.own.values().filter(|own| own.uid.is_some() && !own.is_leaving) {
            let Some(found) = find(own) else {
                lost.push(format!("the creation of {}", own.name));
                continue;
            };
            let missing = own.changes.iter().filter(|change| !found.metadata.annotations.contains_key(*change));
            lost.extend(missing.map(|change| format!("{change} of {}", own.name)));
        }
        lost
    }

    /// Creates, changes or deletes the Deployment of one slot.
    async fn manage(&mut self) {
        let slots = DEPLOYMENTS_PER_USER_MAX + usize::from(self.number < URGENT_USERS_MAX);
        let slot = self.rng.below(slots as u64) as usize;
        let is_urgent = slot == DEPLOYMENTS_PER_USER_MAX;
        // All pods must fit in the end.
        let replicas = self.rng.below(if is_urgent { self.nodes / NODES_PER_URGENT } else { REPLICAS_MAX } + 1);
        let (name, change) = (format!("u{}-{}", self.number, self.serial), format!("change-{}", self.serial));
        let own = self.own.entry(slot).or_insert_with(|| Own { name, ..Own::default() });
        let (path, choice) = (format!("{DEPLOYMENTS}/{}", own.name), self.rng.below(100));
        if own.uid.is_none() {
            let needs = if is_urgent { (NODE_CPU, URGENT_PRIORITY) } else { ("100m", 0) };
            let new = deployment(&own.name, replicas, needs, if slot == 0 { "Recreate" } else { "RollingUpdate" });
            let created = match self.api.send("POST", DEPLOYMENTS, new).await {
                Outcome::Refused(409) => self.api.send("GET", &path, Value::Null).await,
                outcome => outcome,
            };
            own.uid = created.done().and_then(|object| Some(object["metadata"]["uid"].as_str()?.to_owned()));
        } else if own.is_leaving || choice < 12 {
            own.is_leaving = true;
            if matches!(self.api.send("DELETE", &path, Value::Null).await, Outcome::Done(_) | Outcome::Refused(404)) {
                self.deleted.extend(self.own.remove(&slot));
            }
        } else {
            let spec = match choice {
                ..58 => json!({"replicas": replicas}),
                58..85 => json!({"template": {"metadata": {"annotations": {"version": change}}}}),
                _ => json!({"paused": self.rng.chance(50)}),
            };
            let patch = json!({"metadata": {"annotations": {&change: ""}}, "spec": spec});
            own.changes.extend(self.api.send("PATCH", &path, patch).await.done().map(|_| change));
        }
    }

    async fn delete_pod(&mut self) {
        let pods: Vec<String> = self.record.with(|cache| {
            let active = cache.in_namespace::<Pod>(NAMESPACE).filter(|pod| pod.is_active());
            active.map(|pod| format!("/api/v1/namespaces/{NAMESPACE}/pods/{}", pod.metadata.name)).collect()
        });
        if !pods.is_empty() {
            self.api.send("DELETE", self.rng.pick(&pods).as_str(), Value::Null).await;
        }
    }

    async fn cordon(&mut self) {
        match &self.record.with(cordoned)[..] {
            [first, ..] if self.rng.chance(30) => set_cordoned(self.api, first, false).await,
            all if all.len() < CORDONED_MAX => {
                set_cordoned(self.api, &format!("node-{}", self.rng.below(self.nodes)), true).await;
            }
            _ => {}
        }
    }

    /// Deletes one of the first few nodes, so that the others suffice for all pods.
    async fn delete_node(&mut self) {
        let path = format!("/api/v1/nodes/node-{}", self.rng.below(self.nodes / NODES_PER_DELETION));
        self.api.send("DELETE", &path, Value::Null).await;
    }
}
