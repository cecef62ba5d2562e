//! Decides which keys a change queues for the kinds that are cached as structs: ReplicaSets, Deployments, namespaces
//! and nodes.

use super::Triggers;
use crate::controllers::deployment;
use crate::controllers::node::zone_of;
use crate::controllers::reconciler::Reconciler;
use mechi_model::cache::{Cached as _, Change, Object};
use mechi_model::keys::{Coord, Kind, ObjectKey};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Resource as _;
use mechi_model::types::workload::{Deployment, ReplicaSet};

impl Triggers<'_> {
    /// Queues a changed object, and those that depend on it.
    pub(super) fn route_typed(&mut self, change: &Change) {
        let key = &change.key;
        match key.kind {
            Kind::ReplicaSet => self.queue(Reconciler::ReplicaSet, key),
            Kind::Deployment => self.queue(Reconciler::Deployment, key),
            Kind::Namespace => self.queue_namespace_with_workloads(key),
            Kind::Node => self.queue_changed_node(change),
            Kind::Pod => {
                self.queue_unhealthy_node_of_pod(change);
                self.queue_deployment_of_stopped_pod(change);
            }
        }

        // The old state names the owner that an object has left, and the new state the one that it has joined.
        for meta in change.old.iter().chain(&change.new).filter_map(Object::meta) {
            self.queue_owners(key.namespace(), meta);
            if meta.controller().is_some() {
                continue;
            }
            match key.kind {
                Kind::Pod => self.queue_adopting_replica_sets(key.namespace(), meta),
                Kind::ReplicaSet => self.queue_adopting_deployments(key.namespace(), meta),
                _ => {}
            }
        }
    }

    /// Queues the nodes affected by a change of a heartbeat, or of a zone's brake (the record that limits evictions).
    pub(super) fn route_coordination(&mut self, key: &Coord) {
        match key {
            Coord::Heartbeat(name) => self.queue(Reconciler::Node, &node_key(name)),
            Coord::Brake(zone) => {
                // The evictions from nodes that are not ready may have been stopped or resumed.
                for node in self.cache.all::<Node>().filter(|node| !node.is_ready()) {
                    self.queue_for_review(Reconciler::Node, &node_key(&node.metadata.name));
                }
                // A replica with a stale cache may have written the brake after all nodes of the zone became ready.
                // The reconcile of any node in the zone corrects it.
                if let Some(node) = self.cache.all::<Node>().find(|node| zone_of(node) == *zone) {
                    self.queue_for_review(Reconciler::Node, &node_key(&node.metadata.name));
                }
            }
            Coord::Election(_) | Coord::Alloc(_) => {}
        }
    }

    /// Queues a changed namespace and its workloads, which may have been waiting for it to become active.
    fn queue_namespace_with_workloads(&mut self, namespace: &ObjectKey) {
        self.queue(Reconciler::Namespace, namespace);

        let workloads = [(Kind::ReplicaSet, Reconciler::ReplicaSet), (Kind::Deployment, Reconciler::Deployment)];
        for (kind, reconciler) in workloads {
            for (key, _) in self.cache.keys_in_namespace(kind, namespace.name()) {
                self.queue_for_review(reconciler, key);
            }
        }
    }

    fn queue_changed_node(&mut self, change: &Change) {
        self.queue(Reconciler::Node, &change.key);

        // A node that leaves its zone changes the share of ready nodes there.
        let zone = |state: &Option<Object>| state.as_ref().and_then(Node::of).map(|node| zone_of(node));
        if change.old.is_some() && zone(&change.old) != zone(&change.new) {
            for node in self.cache.all::<Node>() {
                self.queue_for_review(Reconciler::Node, &node_key(&node.metadata.name));
            }
        }
    }

    /// Queues a pod's node if the node controller may have to act on the pod: the node is gone, is not ready, or has a
    /// NoExecute taint.
    fn queue_unhealthy_node_of_pod(&mut self, change: &Change) {
        let Some(pod) = change.new.as_ref().and_then(Pod::of) else { return };
        let node_name = &pod.spec.node_name;
        if node_name.is_empty() {
            return;
        }

        let is_healthy = self
            .cache
            .get::<Node>("", node_name)
            .is_some_and(|node| node.is_ready() && node.spec.taints.iter().all(|taint| taint.effect != "NoExecute"));
        if !is_healthy {
            self.queue(Reconciler::Node, &node_key(node_name));
        }
    }

    /// The strategy Recreate waits until the last old pod has stopped. The ReplicaSet's status does not announce that,
    /// since it leaves out terminating pods.
    fn queue_deployment_of_stopped_pod(&mut self, change: &Change) {
        let Some(old) = change.old.as_ref().and_then(Pod::of) else { return };
        let new = change.new.as_ref().and_then(Pod::of);
        let still_runs = new.is_some_and(|new| new.created == old.created && !new.has_ended());
        if old.has_ended() || still_runs {
            return;
        }

        let namespace = change.key.namespace();
        if let Some(set_name) = controller_name(&old.metadata, Kind::ReplicaSet)
            && let Some(set) = self.cache.get::<ReplicaSet>(namespace, set_name)
            && let Some(deployment_name) = controller_name(&set.metadata, Kind::Deployment)
        {
            self.queue(Reconciler::Deployment, &ObjectKey::new(Kind::Deployment, namespace, deployment_name));
        }
    }

    fn queue_owners(&mut self, namespace: &str, dependent: &ObjectMeta) {
        for owner in &dependent.owner_references {
            let Some(kind) = owner.known_kind() else { continue };
            let reconciler = match kind {
                Kind::ReplicaSet => Reconciler::ReplicaSet,
                Kind::Deployment => Reconciler::Deployment,
                _ => continue,
            };
            self.queue(reconciler, &ObjectKey::new(kind, namespace, &owner.name));
        }
    }

    /// Queues the ReplicaSets that may adopt a pod without a controller.
    fn queue_adopting_replica_sets(&mut self, namespace: &str, pod: &ObjectMeta) {
        for set in self.cache.in_namespace::<ReplicaSet>(namespace) {
            if set.spec.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels)) {
                self.queue(Reconciler::ReplicaSet, &set.key());
            }
        }
    }

    /// Queues the Deployments that may adopt a ReplicaSet without a controller.
    fn queue_adopting_deployments(&mut self, namespace: &str, set: &ObjectMeta) {
        for deployment in self.cache.in_namespace::<Deployment>(namespace) {
            if deployment::selects(deployment, set) {
                self.queue(Reconciler::Deployment, &deployment.key());
            }
        }
    }
}

fn node_key(name: &str) -> ObjectKey {
    ObjectKey::new(Kind::Node, "", name)
}

/// The name of an object's controller, if that is of this kind.
fn controller_name(meta: &ObjectMeta, kind: Kind) -> Option<&str> {
    let controller = meta.controller()?;
    (controller.known_kind() == Some(kind)).then_some(controller.name.as_str())
}
