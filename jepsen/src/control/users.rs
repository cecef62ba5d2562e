//! Users who create, scale, roll out, pause and delete Deployments, delete pods and nodes, and cordon nodes.
//!
//! A request without a response may take effect much later. So no name is used twice, and each change adds an
//! annotation of its own. If the change was acknowledged, that annotation must be there in the end.

use super::api::{Api, Outcome};
use super::programs::NODE_CPU;
use super::recorder::Recorder;
use crate::limits::{
    CORDONED_MAX, DEPLOYMENTS_PER_USER_MAX, NODES_PER_DELETION, NODES_PER_URGENT_POD, REPLICAS_MAX, URGENT_USERS_MAX,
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
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const NAMESPACE: &str = "default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// The name of a Deployment whose pods fit on no node. They must stay pending, with a reason.
pub(super) const GIANT: &str = "giant";

/// A user keeps each of its Deployments in a numbered slot. The first [`URGENT_USERS_MAX`] users have this extra slot,
/// for a Deployment of urgent (high-priority) pods.
const URGENT_SLOT: usize = DEPLOYMENTS_PER_USER_MAX;

/// What each pod of a Deployment asks for.
#[derive(Clone, Copy)]
struct PodClass {
    cpu: &'static str,
    priority: i32,
}

const ORDINARY_POD: PodClass = PodClass { cpu: "100m", priority: 0 };
/// An urgent pod needs a whole node, so it preempts the pods on that node.
const URGENT_POD: PodClass = PodClass { cpu: NODE_CPU, priority: 1_000 };
const GIANT_POD: PodClass = PodClass { cpu: "1000", priority: 0 };

/// What a user knows of a Deployment that it has asked for.
#[derive(Default)]
struct RequestedDeployment {
    name: String,
    /// The Deployment's uid, or `None` until a response has confirmed the creation.
    uid: Option<String>,
    /// The annotations of the acknowledged changes.
    changes: Vec<String>,
    /// Whether the user has asked to delete the Deployment. The user repeats the request until it is acknowledged.
    is_being_deleted: bool,
}

impl RequestedDeployment {
    fn path(&self) -> String {
        format!("{DEPLOYMENTS}/{}", self.name)
    }
}

pub(super) struct User<'a> {
    number: usize,
    api: &'a Api,
    recorder: &'a Recorder,
    rng: Rng,
    node_count: u64,
    /// The number of the user's current action, which makes names and annotations unique.
    serial: u64,
    by_slot: BTreeMap<usize, RequestedDeployment>,
    /// The Deployments whose deletion was acknowledged.
    deleted: Vec<RequestedDeployment>,
}

impl<'a> User<'a> {
    pub(super) fn new(number: usize, api: &'a Api, recorder: &'a Recorder, node_count: u32, seed: u64) -> Self {
        Self {
            number,
            api,
            recorder,
            rng: Rng::new(seed ^ ((number as u64 + 1) << 24)),
            node_count: node_count.into(),
            serial: 0,
            by_slot: BTreeMap::new(),
            deleted: Vec::new(),
        }
    }

    /// Sends requests until `stop` is set.
    pub(super) async fn run(&mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            self.serial += 1;
            match self.rng.below(100) {
                0..70 => self.manage_deployment().await,
                70..88 => self.delete_pod().await,
                88..97 => self.cordon_or_uncordon().await,
                _ => self.delete_node().await,
            }
            tokio::time::sleep(Duration::from_millis(100 + self.rng.below(500))).await;
        }
    }

    /// Describes the acknowledged requests that are not reflected in the store.
    pub(super) fn lost_requests(&self, cache: &Cache) -> Vec<String> {
        let find = |requested: &RequestedDeployment| {
            let stored = cache.get::<Deployment>(NAMESPACE, &requested.name)?;
            if Some(&stored.metadata.uid) == requested.uid.as_ref() { Some(stored) } else { None }
        };

        let mut lost = Vec::new();
        for requested in &self.deleted {
            if find(requested).is_some() {
                lost.push(format!("the deletion of {}", requested.name));
            }
        }

        let must_exist =
            self.by_slot.values().filter(|requested| requested.uid.is_some() && !requested.is_being_deleted);
        for requested in must_exist {
            let Some(stored) = find(requested) else {
                lost.push(format!("the creation of {}", requested.name));
                continue;
            };
            for change in &requested.changes {
                if !stored.metadata.annotations.contains_key(change) {
                    lost.push(format!("{change} of {}", requested.name));
                }
            }
        }
        lost
    }

    /// Creates, changes or deletes the Deployment in a random slot.
    async fn manage_deployment(&mut self) {
        let slot_count = DEPLOYMENTS_PER_USER_MAX + usize::from(self.number < URGENT_USERS_MAX);
        let slot = self.rng.below(slot_count as u64) as usize;
        // All pods must fit in the end, and an urgent one takes a whole node.
        let replicas_max = if slot == URGENT_SLOT { self.node_count / NODES_PER_URGENT_POD } else { REPLICAS_MAX };
        let replicas = self.rng.below(replicas_max + 1);
        // Chooses what happens to an existing Deployment: 12% of the rolls delete it, and the others change it.
        let roll = self.rng.below(100);

        let new_name = format!("u{}-{}", self.number, self.serial);
        let mut requested = self
            .by_slot
            .remove(&slot)
            .unwrap_or(RequestedDeployment { name: new_name, ..RequestedDeployment::default() });

        if requested.uid.is_none() {
            requested.uid = self.create(&requested, slot, replicas).await;
        } else if requested.is_being_deleted || roll < 12 {
            requested.is_being_deleted = true;
            if let Outcome::Done(_) | Outcome::Refused(404) = self.api.delete(&requested.path()).await {
                self.deleted.push(requested);
                return;
            }
        } else {
            self.change(&mut requested, roll, replicas).await;
        }
        self.by_slot.insert(slot, requested);
    }

    /// Creates a Deployment, and returns its uid if that is known to have succeeded.
    async fn create(&self, requested: &RequestedDeployment, slot: usize, replicas: u64) -> Option<String> {
        let class = if slot == URGENT_SLOT { URGENT_POD } else { ORDINARY_POD };
        let strategy = if slot == 0 { "Recreate" } else { "RollingUpdate" };

        let outcome = match self.api.post(DEPLOYMENTS, deployment(&requested.name, replicas, class, strategy)).await {
            // An earlier attempt without a response has created it.
            Outcome::Refused(409) => self.api.get(&requested.path()).await,
            outcome => outcome,
        };
        outcome.into_object()?["metadata"]["uid"].as_str().map(str::to_owned)
    }

    /// Scales a Deployment, rolls out a new version, or pauses or resumes it. `roll`, a random number below 100,
    /// selects the action.
    async fn change(&mut self, requested: &mut RequestedDeployment, roll: u64, replicas: u64) {
        let change = format!("change-{}", self.serial);
        let spec = match roll {
            ..58 => json!({"replicas": replicas}),
            58..85 => json!({"template": {"metadata": {"annotations": {"version": change}}}}),
            _ => json!({"paused": self.rng.chance(50)}),
        };

        let patch = json!({"metadata": {"annotations": {&change: ""}}, "spec": spec});
        if let Outcome::Done(_) = self.api.patch(&requested.path(), patch).await {
            requested.changes.push(change);
        }
    }

    async fn delete_pod(&mut self) {
        let names: Vec<String> = self.recorder.with_cache(|cache| {
            let active = cache.in_namespace::<Pod>(NAMESPACE).filter(|pod| pod.is_active());
            active.map(|pod| pod.metadata.name.clone()).collect()
        });
        if names.is_empty() {
            return;
        }

        let name = self.rng.pick(&names);
        self.api.delete(&format!("/api/v1/namespaces/{NAMESPACE}/pods/{name}")).await;
    }

    async fn cordon_or_uncordon(&mut self) {
        let cordoned = self.recorder.with_cache(cordoned_nodes);
        if !cordoned.is_empty() && self.rng.chance(30) {
            set_cordoned(self.api, &cordoned[0], false).await;
        } else if cordoned.len() < CORDONED_MAX {
            let node = format!("node-{}", self.rng.below(self.node_count));
            set_cordoned(self.api, &node, true).await;
        }
    }

    /// Deletes one of the first few nodes, so that the others suffice for all pods.
    async fn delete_node(&mut self) {
        let number = self.rng.below(self.node_count / NODES_PER_DELETION);
        self.api.delete(&format!("/api/v1/nodes/node-{number}")).await;
    }
}

/// Creates the Deployment [`GIANT`].
pub(super) async fn create_giant(api: &Api) -> Result<()> {
    let outcome = api.post(DEPLOYMENTS, deployment(GIANT, 2, GIANT_POD, "RollingUpdate")).await;
    outcome.into_object().context("the Deployment that fits on no node is not created")?;
    Ok(())
}

/// Uncordons all nodes and resumes all rollouts, so that the desired state can be reached.
pub(super) async fn remove_obstacles(api: &Api, recorder: &Recorder) {
    for node in recorder.with_cache(cordoned_nodes) {
        set_cordoned(api, &node, false).await;
    }
    for name in recorder.with_cache(paused_deployments) {
        api.patch(&format!("{DEPLOYMENTS}/{name}"), json!({"spec": {"paused": false}})).await;
    }
}

fn deployment(name: &str, replicas: u64, class: PodClass, strategy: &str) -> Value {
    // Pods tolerate a failed node for five minutes by default. No fault lasts that long, so use a shorter toleration to
    // get evictions.
    let tolerations = [NOT_READY, UNREACHABLE]
        .map(|key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 30}));
    let resources = json!({"requests": {"cpu": class.cpu, "memory": "64Mi"}});
    let container = json!({"name": "app", "image": "app", "resources": resources});
    let pod = json!({"priority": class.priority, "tolerations": tolerations, "containers": [container]});

    json!({
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "strategy": {"type": strategy},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
        },
    })
}

fn cordoned_nodes(cache: &Cache) -> Vec<String> {
    cache.all::<Node>().filter(|node| node.spec.unschedulable).map(|node| node.metadata.name.clone()).collect()
}

fn paused_deployments(cache: &Cache) -> Vec<String> {
    let paused = cache.all::<Deployment>().filter(|deployment| deployment.spec.paused);
    paused.map(|deployment| deployment.metadata.name.clone()).collect()
}

async fn set_cordoned(api: &Api, node: &str, is_cordoned: bool) {
    api.patch(&format!("/api/v1/nodes/{node}"), json!({"spec": {"unschedulable": is_cordoned}})).await;
}
