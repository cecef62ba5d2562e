//! Compares the desired state with the actual one, in a cache of the whole store.

use super::plane::COMPONENTS;
use super::users::GIANT;
use mechi_controller::cache::{Cache, Object};
use mechi_controller::keys::{self, Kind, ObjectKey};
use mechi_controller::types::meta::ObjectMeta;
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use mechi_controller::types::resource::{Resource as _, Stored};
use mechi_controller::types::workload::{Deployment, ReplicaSet};
use std::collections::BTreeSet;

/// The differences between desired and actual state; empty once the control plane has converged.
pub(super) fn unsettled(cache: &Cache) -> Vec<String> {
    let mut left = Vec::new();
    for component in COMPONENTS {
        if cache.coord(&keys::election(component)).is_none() {
            left.push(format!("no {component} leads"));
        }
    }
    for kind in Kind::ALL {
        let broken = cache.keys(kind).filter(|(_, object)| matches!(object, Object::Broken { .. }));
        left.extend(broken.map(|(key, _)| format!("{key} cannot be read")));
    }
    for node in cache.all::<Node>() {
        if !node.is_ready() {
            left.push(format!("{} is not ready", node.key()));
        }
        let taints = node.spec.taints.iter().map(|taint| taint.key.as_str()).collect::<Vec<_>>();
        if !taints.is_empty() {
            left.push(format!("{} has the taints {}", node.key(), taints.join(", ")));
        }
    }
    cache.all::<Deployment>().for_each(|one| deployment(cache, one, &mut left));
    cache.all::<ReplicaSet>().for_each(|set| owner(cache, &set.key(), &set.metadata, &mut left));
    cache.all::<Pod>().for_each(|one| pod(cache, one, &mut left));
    left
}

fn deployment(cache: &Cache, deployment: &Stored<Deployment>, left: &mut Vec<String>) {
    let (meta, status, wanted) = (&deployment.metadata, &deployment.status, deployment.desired_replicas());
    let available = if meta.name == GIANT { 0 } else { wanted };
    if meta.is_terminating() {
        left.push(format!("{} is still terminating", deployment.key()));
    }
    if status.observed_generation < meta.generation {
        left.push(format!("{} has changed since its controller observed it", deployment.key()));
    }
    if (status.replicas, status.updated_replicas, status.available_replicas) != (wanted, wanted, available) {
        left.push(format!(
            "{} reports {} pods, {} updated, {} available, of {wanted}",
            deployment.key(),
            status.replicas,
            status.updated_replicas,
            status.available_replicas
        ));
    }
    // The pods must agree with the reported status.
    let sets: BTreeSet<&str> = cache.owned_by::<ReplicaSet>(&meta.uid).map(|set| set.metadata.uid.as_str()).collect();
    let own = cache.in_namespace::<Pod>(&meta.namespace).filter(|pod| pod.is_active());
    let own = own.filter(|pod| pod.metadata.controller().is_some_and(|owner| sets.contains(owner.uid.as_str())));
    let version = |meta: &ObjectMeta| meta.annotations.get("version").cloned();
    let newest = version(&deployment.spec.template.metadata);
    let (mut count, mut ready) = (0, 0);
    for pod in own {
        count += 1;
        ready += i32::from(pod.is_ready());
        if version(&pod.metadata) != newest {
            left.push(format!("{} is not of the newest version, {newest:?}", pod.key()));
        }
    }
    if (count, ready) != (wanted, available) {
        left.push(format!("{} has {count} pods, {ready} ready, of {wanted}", deployment.key()));
    }
}

/// L2: an object whose owner is gone is deleted.
fn owner(cache: &Cache, key: &ObjectKey, meta: &ObjectMeta, left: &mut Vec<String>) {
    if meta.is_terminating() {
        left.push(format!("{key} is still terminating"));
    }
    let Some(owner) = meta.controller() else {
        left.push(format!("{key} has no owner"));
        return;
    };
    let found = Kind::of_name(&owner.kind).map(|kind| ObjectKey::new(kind, &meta.namespace, &owner.name));
    let found = found.and_then(|key| cache.object(&key)).and_then(Object::meta);
    if found.is_none_or(|found| found.uid != owner.uid) {
        left.push(format!("{key} is owned by {} {}, which does not exist", owner.kind, owner.name));
    }
}

/// L3: a pod is on an existing node, or pending with a reason; only pods that fit on no node are pending.
fn pod(cache: &Cache, pod: &Stored<Pod>, left: &mut Vec<String>) {
    owner(cache, &pod.key(), &pod.metadata, left);
    let node = &pod.spec.node_name;
    if !node.is_empty() {
        if cache.get::<Node>("", node).is_none() {
            left.push(format!("{} is on {node}, which does not exist", pod.key()));
        }
        return;
    }
    let mut conditions = pod.status.conditions.iter();
    let has_reason = conditions.any(|condition| {
        condition.r#type == "PodScheduled"
            && condition.status == "False"
            && condition.reason == "Unschedulable"
            && !condition.message.is_empty()
    });
    if !has_reason {
        left.push(format!("{} is pending without a reason", pod.key()));
    } else if pod.metadata.labels.get("app").is_none_or(|app| app != GIANT) {
        left.push(format!("{} is pending, although it fits on a node", pod.key()));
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
                    "name": "d-1", "namespace": "default", "uid": "uid-d-1", "ownerReferences": owner(Kind::Deployment, "d"),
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
        unsettled(Auditor::begin(CLUSTER, items, 100).cache())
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
