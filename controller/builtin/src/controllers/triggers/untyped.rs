//! Decides which keys a change queues for the kinds that are cached as JSON, such as Jobs, Services and volumes.

use super::Triggers;
use crate::controllers::reconciler::Reconciler;
use crate::controllers::{disruption, endpoints, fields, job, volumes};
use mechi_model::cache::{Any, AnyChange};
use mechi_model::json::Json;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::rules::fixed::CA_CONFIG_MAP;
use mechi_model::rules::resources::{
    ACCOUNTS, BUDGETS, CLAIMS, CONFIG_MAPS, CRON_JOBS, DAEMON_SETS, DEFINITIONS, ENDPOINTS, JOBS, REVISIONS, SERVICES,
    STATEFUL_SETS, STORAGE_CLASSES, TRUST_BUNDLES, VOLUMES,
};
use mechi_model::types::meta::{ObjectMeta, OwnerReference};
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use mechi_model::types::selector::Labels;

/// A kind that a controller reconciles.
struct ReconciledKind {
    reconciler: Reconciler,
    resource: &'static str,
    /// The kind's name in owner references. It is empty if changes of dependents do not concern the controller.
    owner_kind: &'static str,
}

const RECONCILED_KINDS: [ReconciledKind; 9] = [
    ReconciledKind { reconciler: Reconciler::Job, resource: JOBS, owner_kind: "Job" },
    ReconciledKind { reconciler: Reconciler::CronJob, resource: CRON_JOBS, owner_kind: "CronJob" },
    ReconciledKind { reconciler: Reconciler::StatefulSet, resource: STATEFUL_SETS, owner_kind: "StatefulSet" },
    ReconciledKind { reconciler: Reconciler::DaemonSet, resource: DAEMON_SETS, owner_kind: "DaemonSet" },
    ReconciledKind { reconciler: Reconciler::Endpoints, resource: SERVICES, owner_kind: "Service" },
    ReconciledKind { reconciler: Reconciler::LoadBalancer, resource: SERVICES, owner_kind: "" },
    ReconciledKind { reconciler: Reconciler::Volumes, resource: CLAIMS, owner_kind: "" },
    ReconciledKind { reconciler: Reconciler::Volumes, resource: VOLUMES, owner_kind: "" },
    ReconciledKind { reconciler: Reconciler::Disruption, resource: BUDGETS, owner_kind: "" },
];

impl Triggers<'_> {
    /// Queues every object that these controllers reconcile.
    pub(super) fn review_untyped(&mut self) {
        for kind in RECONCILED_KINDS {
            self.queue_all(kind.reconciler, kind.resource);
        }
    }

    /// Queues the objects that a change concerns.
    pub(super) fn route_untyped(&mut self, change: AnyChange<'_>) {
        self.queue_object_and_controllers(change);
        self.queue_disruption_budgets(change);

        let key = change.key;
        match key.resource() {
            "pods" => self.pod_changed(change),
            "nodes" => self.node_changed(change),
            "namespaces" => {
                self.queue(Reconciler::RootCa, key);
                self.admission_changed(key.name());
            }
            ACCOUNTS if change.added().is_some() => self.admission_changed(key.namespace()),
            JOBS => self.queue_pods_of_removed_job(change),
            REVISIONS => self.revision_changed(key),
            ENDPOINTS => {
                self.queue(Reconciler::Endpoints, &ObjectKey::of_resource(SERVICES, key.namespace(), key.name()));
            }
            CONFIG_MAPS if key.name() == CA_CONFIG_MAP => {
                self.queue(Reconciler::RootCa, &ObjectKey::new(Kind::Namespace, "", key.namespace()));
            }
            TRUST_BUNDLES => {
                for (namespace, _) in self.cache.keys(Kind::Namespace) {
                    self.queue(Reconciler::RootCa, namespace);
                }
            }
            CLAIMS if change.removed().is_some() => self.claim_removed(change),
            VOLUMES | STORAGE_CLASSES => self.storage_changed(key),
            _ => {}
        }
    }

    /// Queues the changed object itself, and the objects that control it or did so before.
    fn queue_object_and_controllers(&mut self, change: AnyChange<'_>) {
        let key = change.key;
        for kind in RECONCILED_KINDS {
            if kind.resource == key.resource() {
                self.queue(kind.reconciler, key);
            }
            for owner in controllers(change).filter(|owner| owner.kind == kind.owner_kind) {
                self.queue(kind.reconciler, &ObjectKey::of_resource(kind.resource, key.namespace(), &owner.name));
            }
        }
    }

    /// Queues the budgets that depend on the changed object. A budget reads the pods that it selects, and may read
    /// their owners' desired replicas. For a custom owner it also reads the CRD, which says where that number is.
    fn queue_disruption_budgets(&mut self, change: AnyChange<'_>) {
        let cache = self.cache;
        if cache.keys_of(BUDGETS).next().is_none() {
            return;
        }

        let budgets = cache.views(BUDGETS, change.key.namespace());
        let is_owner = || metadata(change).any(|meta| cache.any_dependents(&meta.uid).next().is_some());
        match change.key.resource() {
            DEFINITIONS => self.queue_all(Reconciler::Disruption, BUDGETS),
            "pods" => {
                for budget in budgets {
                    let Some(selector) = disruption::selector(&budget) else { continue };
                    if metadata(change).any(|pod| selector.matches(&pod.labels)) {
                        self.queue(Reconciler::Disruption, budget.key);
                    }
                }
            }
            _ if is_owner() => {
                for budget in budgets.filter(|budget| disruption::depends_on_scale(budget)) {
                    self.queue(Reconciler::Disruption, budget.key);
                }
            }
            _ => {}
        }
    }

    fn pod_changed(&mut self, change: AnyChange<'_>) {
        let namespace = change.key.namespace();
        let old = change.old.and_then(Any::typed::<Pod>);
        let new = change.new.and_then(Any::typed::<Pod>);

        for service in self.cache.views(SERVICES, namespace) {
            if old.into_iter().chain(new).any(|pod| endpoints::is_endpoint_of(&service, pod)) {
                self.queue(Reconciler::Endpoints, service.key);
            }
        }

        let Some(pod) = new else { return };
        if volumes::ephemeral_volumes(pod).next().is_some() {
            self.queue(Reconciler::Volumes, change.key);
        }
        if job::has_stray_finalizer(self.cache, pod) {
            self.queue(Reconciler::Job, change.key);
        }
        if pod.metadata.controller().is_none() {
            let labels = &pod.metadata.labels;
            self.queue_adopters(Reconciler::StatefulSet, STATEFUL_SETS, namespace, labels);
            self.queue_adopters(Reconciler::DaemonSet, DAEMON_SETS, namespace, labels);
            self.queue_adopters(Reconciler::Job, JOBS, namespace, labels);
        }
    }

    fn revision_changed(&mut self, key: &ObjectKey) {
        let Some(revision) = self.cache.view(key) else { return };
        if revision.meta.controller().is_none() {
            let labels = fields::labels(&revision);
            self.queue_adopters(Reconciler::StatefulSet, STATEFUL_SETS, key.namespace(), &labels);
            self.queue_adopters(Reconciler::DaemonSet, DAEMON_SETS, key.namespace(), &labels);
        }
    }

    /// Queues the owners of one kind whose selector matches the `labels` of an orphaned object, so that they can adopt
    /// it.
    fn queue_adopters(&mut self, reconciler: Reconciler, resource: &str, namespace: &str, labels: &Labels) {
        for owner in self.cache.views(resource, namespace) {
            if fields::selector(&owner).is_some_and(|selector| selector.matches(labels)) {
                self.queue(reconciler, owner.key);
            }
        }
    }

    /// Ignores most updates of a node: the controllers queued here read only its existence, labels and taints.
    fn node_changed(&mut self, change: AnyChange<'_>) {
        let old = change.old.and_then(Any::typed::<Node>).map(|node| (&node.metadata.labels, &node.spec.taints));
        let new = change.new.and_then(Any::typed::<Node>).map(|node| (&node.metadata.labels, &node.spec.taints));
        if old == new {
            return;
        }

        self.queue_all(Reconciler::DaemonSet, DAEMON_SETS);
        self.queue(Reconciler::Volumes, &volumes::simulated_class_key());

        // An endpoint names its pod's node and that node's zone.
        if self.cache.on_node(change.key.name()).next().is_some() {
            self.queue_all(Reconciler::Endpoints, SERVICES);
        }
    }

    /// Queues the objects of a namespace after the namespace has changed or gained a ServiceAccount. Admission may now
    /// allow dependents that it refused before.
    fn admission_changed(&mut self, namespace: &str) {
        for kind in RECONCILED_KINDS {
            for object in self.cache.views(kind.resource, namespace) {
                self.queue(kind.reconciler, object.key);
            }
        }
        for (set, _) in self.cache.keys_in_namespace(Kind::ReplicaSet, namespace) {
            self.queue(Reconciler::ReplicaSet, set);
        }
    }

    /// Queues the pods of a removed Job, so that the Job controller removes its finalizer from them.
    fn queue_pods_of_removed_job(&mut self, change: AnyChange<'_>) {
        let Some(job) = change.removed().and_then(Any::meta) else { return };
        for pod in self.cache.dependents_of(&job.uid).filter(|key| key.kind == Kind::Pod) {
            self.queue(Reconciler::Job, pod);
        }
    }

    fn claim_removed(&mut self, change: AnyChange<'_>) {
        let claim = change.key;

        // An ephemeral claim is named after its pod. A new pod of the same name may be waiting to create its own claim.
        for owner in controllers(change).filter(|owner| owner.kind == "Pod") {
            self.queue(Reconciler::Volumes, &ObjectKey::new(Kind::Pod, claim.namespace(), &owner.name));
        }

        for volume in self.cache.views(VOLUMES, "") {
            if volume.text("spec.claimRef.name") == claim.name() {
                self.queue(Reconciler::Volumes, volume.key);
            }
        }
    }

    /// A change of a volume or a storage class concerns all pending claims, and the claim that names the volume.
    fn storage_changed(&mut self, key: &ObjectKey) {
        self.queue(Reconciler::Volumes, &volumes::simulated_class_key());

        let cache = self.cache;
        for claim in cache.keys_of(CLAIMS).filter_map(|claim| cache.view(claim)) {
            if claim.text("status.phase") == "Pending" || claim.text("spec.volumeName") == key.name() {
                self.queue(Reconciler::Volumes, claim.key);
            }
        }
    }
}

/// The metadata of an object before and after a change.
fn metadata(change: AnyChange<'_>) -> impl Iterator<Item = &ObjectMeta> {
    change.old.into_iter().chain(change.new).filter_map(Any::meta)
}

/// The controller of an object before and after a change.
fn controllers(change: AnyChange<'_>) -> impl Iterator<Item = &OwnerReference> {
    metadata(change).filter_map(ObjectMeta::controller)
}
