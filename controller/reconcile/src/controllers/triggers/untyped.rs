//! Which changes concern the controllers whose kinds have no struct.

use super::reconciler::Reconciler;
use super::step::selector;
use super::{disruption, endpoints, job, root_ca, volumes};
use mechi_model::cache::{Any, AnyChange, Cache, Cached};
use mechi_model::json::Json;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::objects::resources::{
    ACCOUNTS, BUDGETS, CLAIMS, CONFIG_MAPS, CRON_JOBS, DAEMON_SETS, ENDPOINTS, JOBS, SERVICES, STATEFUL_SETS,
    STORAGE_CLASSES, TRUST_BUNDLES, VOLUMES,
};
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;

type Add<'a> = &'a mut dyn FnMut(Reconciler, &ObjectKey);

/// The kind that each controller reconciles: its resource, and its name in owner references.
const KINDS: [(Reconciler, &str, &str); 9] = [
    (Reconciler::Job, JOBS, "Job"),
    (Reconciler::CronJob, CRON_JOBS, "CronJob"),
    (Reconciler::StatefulSet, STATEFUL_SETS, "StatefulSet"),
    (Reconciler::DaemonSet, DAEMON_SETS, "DaemonSet"),
    (Reconciler::Endpoints, SERVICES, "Service"),
    (Reconciler::LoadBalancer, SERVICES, ""),
    (Reconciler::Volumes, CLAIMS, ""),
    (Reconciler::Volumes, VOLUMES, ""),
    (Reconciler::Disruption, BUDGETS, ""),
];

/// Adds every object of these kinds.
pub(super) fn review(cache: &Cache, add: Add<'_>) {
    for (reconciler, resource, _) in KINDS {
        cache.keys_of(resource).for_each(|key| add(reconciler, key));
    }
}

/// Adds the objects that a change concerns.
pub(super) fn of(cache: &Cache, change: AnyChange<'_>, add: Add<'_>) {
    let (key, namespace) = (change.key, change.key.namespace());
    let owners = change.old.into_iter().chain(change.new).filter_map(|object| object.meta()?.controller());
    for (reconciler, resource, kind) in KINDS {
        if resource == key.resource() {
            add(reconciler, key);
        }
        for owner in owners.clone().filter(|owner| owner.kind == kind) {
            add(reconciler, &ObjectKey::of_resource(resource, namespace, &owner.name));
        }
    }
    disruption::concerned(cache, change, |budget| add(Reconciler::Disruption, budget));
    let class = || ObjectKey::of_resource(STORAGE_CLASSES, "", volumes::CLASS);
    match key.resource() {
        "pods" => pod(cache, change, add),
        "nodes" => {
            let place = |node| typed::<Node>(node).map(|node| (&node.metadata.labels, &node.spec.taints));
            if place(change.old) != place(change.new) {
                cache.keys_of(DAEMON_SETS).for_each(|set| add(Reconciler::DaemonSet, set));
                add(Reconciler::Volumes, &class());
                // Endpoints name their node and its zone.
                if cache.on_node(key.name()).next().is_some() {
                    cache.keys_of(SERVICES).for_each(|service| add(Reconciler::Endpoints, service));
                }
            }
        }
        "namespaces" => {
            add(Reconciler::RootCa, key);
            admission_changed(cache, key.name(), add);
        }
        ACCOUNTS if change.added().is_some() => admission_changed(cache, namespace, add),
        JOBS => {
            let removed = change.removed().and_then(Any::meta).into_iter();
            let left = removed.flat_map(|job| cache.dependents_of(&job.uid));
            left.filter(|key| key.kind == Kind::Pod).for_each(|pod| add(Reconciler::Job, pod));
        }
        ENDPOINTS => add(Reconciler::Endpoints, &ObjectKey::of_resource(SERVICES, namespace, key.name())),
        CONFIG_MAPS if key.name() == root_ca::NAME => {
            add(Reconciler::RootCa, &ObjectKey::new(Kind::Namespace, "", namespace))
        }
        TRUST_BUNDLES => cache.keys(Kind::Namespace).for_each(|(namespace, _)| add(Reconciler::RootCa, namespace)),
        CLAIMS if change.removed().is_some() => {
            // A pod's successor of the same name has waited for the name of this claim.
            for owner in owners.filter(|owner| owner.kind == "Pod") {
                add(Reconciler::Volumes, &ObjectKey::new(Kind::Pod, namespace, &owner.name));
            }
            let own = cache.views(VOLUMES, "").filter(|volume| volume.text("spec.claimRef.name") == key.name());
            own.for_each(|volume| add(Reconciler::Volumes, volume.key));
        }
        VOLUMES | STORAGE_CLASSES => {
            add(Reconciler::Volumes, &class());
            for claim in cache.keys_of(CLAIMS).filter_map(|claim| cache.view(claim)) {
                if claim.text("status.phase") == "Pending" || claim.text("spec.volumeName") == key.name() {
                    add(Reconciler::Volumes, claim.key);
                }
            }
        }
        _ => {}
    }
}

/// Adds the objects of a namespace whose dependents may have been refused so far.
fn admission_changed(cache: &Cache, namespace: &str, add: Add<'_>) {
    for (reconciler, resource, _) in KINDS {
        cache.views(resource, namespace).for_each(|object| add(reconciler, object.key));
    }
    cache.keys_in_namespace(Kind::ReplicaSet, namespace).for_each(|(set, _)| add(Reconciler::ReplicaSet, set));
}

fn typed<T: Cached>(object: Option<Any<'_>>) -> Option<&Stored<T>> {
    object?.typed()
}

fn pod(cache: &Cache, change: AnyChange<'_>, add: Add<'_>) {
    let (states, namespace) = ([change.old, change.new].map(typed::<Pod>), change.key.namespace());
    for service in cache.views(SERVICES, namespace) {
        if states.iter().flatten().any(|pod| endpoints::selects(&service, pod)) {
            add(Reconciler::Endpoints, service.key);
        }
    }
    let Some(pod) = states[1] else { return };
    if volumes::ephemeral(pod).next().is_some() {
        add(Reconciler::Volumes, change.key);
    }
    if job::is_stray(cache, pod) {
        add(Reconciler::Job, change.key);
    }
    if pod.metadata.controller().is_none() {
        for (reconciler, resource) in [(Reconciler::StatefulSet, STATEFUL_SETS), (Reconciler::DaemonSet, DAEMON_SETS)] {
            let sets = cache.views(resource, namespace);
            let adopters =
                sets.filter(|set| selector(set).is_some_and(|selector| selector.matches(&pod.metadata.labels)));
            adopters.for_each(|set| add(reconciler, set.key));
        }
    }
}
