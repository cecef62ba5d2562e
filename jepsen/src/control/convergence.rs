//! Decides whether the control plane has reached the desired state after healing (the liveness rules L1 to L3).
//!
//! It compares what the objects ask for with what exists, in the recorder's copy of the store.

use super::programs::COMPONENTS;
use super::users::GIANT;
use mechi_controller::cache::{Cache, Object};
use mechi_controller::keys::{self, Kind, ObjectKey};
use mechi_controller::types::meta::ObjectMeta;
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use mechi_controller::types::resource::{Resource as _, Stored};
use mechi_controller::types::workload::{Deployment, ReplicaSet};
use std::collections::BTreeSet;

/// The differences between the desired state and the actual one.
pub(super) fn differences(cache: &Cache) -> Vec<String> {
    let mut found = Vec::new();
    for component in COMPONENTS {
        if cache.coord(&keys::election(component)).is_none() {
            found.push(format!("no {component} leads"));
        }
    }
    for (key, object) in Kind::ALL.into_iter().flat_map(|kind| cache.keys(kind)) {
        if matches!(object, Object::Broken { .. }) {
            found.push(format!("{key} cannot be read"));
        }
    }

    for node in cache.all::<Node>() {
        check_node(node, &mut found);
    }
    for deployment in cache.all::<Deployment>() {
        check_deployment_status(deployment, &mut found);
        check_deployment_pods(cache, deployment, &mut found);
    }
    for set in cache.all::<ReplicaSet>() {
        check_owner(cache, &set.key(), &set.metadata, &mut found);
    }
    for pod in cache.all::<Pod>() {
        check_owner(cache, &pod.key(), &pod.metadata, &mut found);
        check_placement(cache, pod, &mut found);
    }
    found
}

fn check_node(node: &Stored<Node>, found: &mut Vec<String>) {
    if !node.is_ready() {
        found.push(format!("{} is not ready", node.key()));
    }

    let taints: Vec<&str> = node.spec.taints.iter().map(|taint| taint.key.as_str()).collect();
    if !taints.is_empty() {
        found.push(format!("{} has the taints {}", node.key(), taints.join(", ")));
    }
}

/// How many of a Deployment's pods must be ready. The pods of [`GIANT`] fit on no node.
fn expected_ready(deployment: &Stored<Deployment>) -> i32 {
    if deployment.metadata.name == GIANT { 0 } else { deployment.desired_replicas() }
}

/// L1: a Deployment's status reports the desired number of pods.
fn check_deployment_status(deployment: &Stored<Deployment>, found: &mut Vec<String>) {
    let key = deployment.key();
    let status = &deployment.status;
    if deployment.metadata.is_terminating() {
        found.push(format!("{key} is still terminating"));
    }
    if status.observed_generation < deployment.metadata.generation {
        found.push(format!("{key} has changed since its controller observed it"));
    }

    let desired = deployment.desired_replicas();
    let is_complete = status.replicas == desired
        && status.updated_replicas == desired
        && status.available_replicas == expected_ready(deployment);
    if !is_complete {
        found.push(format!(
            "{key} reports {} pods, {} updated, {} available, of {desired}",
            status.replicas, status.updated_replicas, status.available_replicas
        ));
    }
}

/// L1: the desired pods of a Deployment really exist, whatever its status says.
fn check_deployment_pods(cache: &Cache, deployment: &Stored<Deployment>, found: &mut Vec<String>) {
    let meta = &deployment.metadata;
    let set_uids: BTreeSet<&str> =
        cache.owned_by::<ReplicaSet>(&meta.uid).map(|set| set.metadata.uid.as_str()).collect();
    let is_own = |meta: &ObjectMeta| meta.controller().is_some_and(|owner| set_uids.contains(owner.uid.as_str()));
    let pods = cache.in_namespace::<Pod>(&meta.namespace).filter(|pod| pod.is_active() && is_own(&pod.metadata));

    let newest_version = deployment.spec.template.metadata.annotations.get("version");
    let mut count = 0;
    let mut ready = 0;
    for pod in pods {
        count += 1;
        ready += i32::from(pod.is_ready());
        if pod.metadata.annotations.get("version") != newest_version {
            found.push(format!("{} is not of the newest version, {newest_version:?}", pod.key()));
        }
    }

    let desired = deployment.desired_replicas();
    if count != desired || ready != expected_ready(deployment) {
        found.push(format!("{} has {count} pods, {ready} ready, of {desired}", deployment.key()));
    }
}

/// L2: an object whose owner is gone is deleted.
fn check_owner(cache: &Cache, key: &ObjectKey, meta: &ObjectMeta, found: &mut Vec<String>) {
    if meta.is_terminating() {
        found.push(format!("{key} is still terminating"));
    }
    let Some(reference) = meta.controller() else {
        found.push(format!("{key} has no owner"));
        return;
    };

    let owner_key = Kind::of_name(&reference.kind).map(|kind| ObjectKey::new(kind, &meta.namespace, &reference.name));
    let owner = owner_key.and_then(|key| cache.object(&key)).and_then(Object::meta);
    if owner.is_none_or(|owner| owner.uid != reference.uid) {
        found.push(format!("{key} is owned by {} {}, which does not exist", reference.kind, reference.name));
    }
}

/// L3: a pod is on a node that exists. Only a pod that fits on no node is pending, and it says why.
fn check_placement(cache: &Cache, pod: &Stored<Pod>, found: &mut Vec<String>) {
    let node = &pod.spec.node_name;
    if !node.is_empty() {
        if cache.get::<Node>("", node).is_none() {
            found.push(format!("{} is on {node}, which does not exist", pod.key()));
        }
        return;
    }

    let has_reason = pod.status.conditions.iter().any(|condition| {
        condition.r#type == "PodScheduled"
            && condition.status == "False"
            && condition.reason == "Unschedulable"
            && !condition.message.is_empty()
    });
    if !has_reason {
        found.push(format!("{} is pending without a reason", pod.key()));
    } else if pod.metadata.labels.get("app").is_none_or(|app| app != GIANT) {
        found.push(format!("{} is pending, although it fits on a node", pod.key()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_controller::audit::Auditor;
    use mechi_controller::kv::KeyValue;
    use serde_json::{Value, json};
    use std::collections::BTreeMap;

    const CLUSTER: u64 = 7;

    /// A store's content, by key.
    type Items = BTreeMap<&'static str, Value>;

    type Change = fn(&mut Items);

    /// The differences in a store with a Deployment of one pod that has converged, after `change`.
    fn left(change: impl FnOnce(&mut Items)) -> Vec<String> {
        let owner = |kind: Kind, name: &str| {
            let uid = format!("uid-{name}");
            json!([{"apiVersion": "apps/v1", "kind": kind.name(), "name": name, "uid": uid, "controller": true}])
        };
        let template =
            json!({"metadata": {"labels": {"app": "d"}}, "spec": {"containers": [{"name": "app", "image": "app:1"}]}});
        let ready = json!([{"type": "Ready", "status": "True"}]);
        let mut items = Items::new();
        items.insert("_coord/election/controllers", json!("one"));
        items.insert("_coord/election/scheduler", json!("one"));
        items.insert(
            "deployments/default/d",
            json!({
                "metadata": {"name": "d", "namespace": "default", "uid": "uid-d", "generation": 1},
                "spec": {"replicas": 1, "template": template},
                "status": {"observedGeneration": 1, "replicas": 1, "updatedReplicas": 1, "availableReplicas": 1},
            }),
        );
        items.insert("namespaces/default", json!({"metadata": {"name": "default"}}));
        items.insert("nodes/n", json!({"metadata": {"name": "n"}, "status": {"conditions": ready}}));
        items.insert(
            "pods/default/d-1-x",
            json!({
                "metadata": {
                    "name": "d-1-x", "namespace": "default", "labels": {"app": "d"},
                    "ownerReferences": owner(Kind::ReplicaSet, "d-1"),
                },
                "spec": {"nodeName": "n", "containers": [{"name": "app", "image": "app:1"}]},
                "status": {"phase": "Running", "conditions": ready},
            }),
        );
        items.insert(
            "replicasets/default/d-1",
            json!({
                "metadata": {
                    "name": "d-1", "namespace": "default", "uid": "uid-d-1",
                    "ownerReferences": owner(Kind::Deployment, "d"),
                },
                "spec": {"replicas": 1, "template": template},
            }),
        );
        let created: BTreeMap<&str, i64> = items.keys().copied().zip(2..).collect();
        change(&mut items);
        let item = |(key, value): (&&str, &Value)| {
            let created = created.get(key).copied().unwrap_or(99);
            let (key, value) = (format!("{}{key}", keys::ROOT).into(), value.to_string().into());
            KeyValue { key, value, created, modified: created, version: 1, lease: 0 }
        };
        let items = items.iter().map(item).collect();
        differences(Auditor::begin(CLUSTER, items, 100).cache())
    }

    #[test]
    fn a_converged_store_has_no_difference() {
        assert_eq!(left(|_| {}), [""; 0]);
    }

    #[test]
    fn each_difference_is_named() {
        let pod = "pods/default/d-1-x";
        let cases: [(Change, &str); 6] = [
            (|items| drop(items.remove("nodes/n")), "is on n, which does not exist"),
            (|items| drop(items.remove("_coord/election/scheduler")), "no scheduler leads"),
            (|items| drop(items.remove("replicasets/default/d-1")), "is owned by ReplicaSet d-1, which does not exist"),
            (|items| drop(items.remove("pods/default/d-1-x")), "has 0 pods, 0 ready, of 1"),
            (
                |items| items.get_mut("pods/default/d-1-x").expect("is there")["spec"]["nodeName"] = json!(""),
                "is pending without a reason",
            ),
            (
                |items| {
                    items.get_mut("deployments/default/d").expect("is there")["status"]["availableReplicas"] = json!(0);
                },
                "1 updated, 0 available, of 1",
            ),
        ];
        for (change, text) in cases {
            let left = left(change);
            assert!(left.iter().any(|left| left.contains(text)), "{text}: {left:?}");
        }
        let pending = left(|items| {
            let pod = items.get_mut(pod).expect("is there");
            pod["spec"]["nodeName"] = json!("");
            let why = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "full"});
            pod["status"]["conditions"] = json!([why, {"type": "Ready", "status": "True"}]);
        });
        assert!(pending.len() == 1 && pending[0].ends_with("is pending, although it fits on a node"), "{pending:?}");
    }
}
