//! Finds the *subjects* of the controllers: the keys that each has to reconcile.
//!
//! A subject must be found only once. From then on, what its controller has read decides when it runs again.

use super::reconciler::Reconciler;
use super::{job, volumes};
use mechi_model::cache::{Any, Cache, Changes};
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::rules::resources::{
    BUDGETS, CLAIMS, CRON_JOBS, DAEMON_SETS, JOBS, SERVICES, STATEFUL_SETS, STORAGE_CLASSES, VOLUMES,
};
use mechi_model::stamps;
use mechi_model::types::pod::Pod;

type Found<'a> = &'a mut dyn FnMut(Reconciler, &ObjectKey);

/// Finds all subjects in a cache.
pub(super) fn all(cache: &Cache, found: Found<'_>) {
    for (key, object) in cache.everything() {
        of_object(cache, key, object, found);
    }
    for uid in cache.stamped_uids() {
        found(Reconciler::Collector, &stamps::subject(uid));
    }
}

/// Finds the subjects that the cache's last update may have brought about.
pub(super) fn of_update(cache: &Cache, changes: &Changes, found: Found<'_>) {
    for change in cache.any_changes(changes) {
        match change.new {
            Some(object) => of_object(cache, change.key, object, found),
            None if change.key.resource() == STORAGE_CLASSES => {
                found(Reconciler::Volumes, &volumes::simulated_class_key())
            }
            None => {}
        }
    }
    for uid in cache.abandoned_stamps() {
        found(Reconciler::Collector, &stamps::subject(uid));
    }
}

fn of_object(cache: &Cache, key: &ObjectKey, object: Any<'_>, found: Found<'_>) {
    for reconciler in reconcilers_of(key.resource()) {
        found(*reconciler, key);
    }
    if object.meta().is_some_and(|meta| !meta.owner_references.is_empty() || meta.is_terminating()) {
        found(Reconciler::Collector, key);
    }
    if key.resource() == "nodes" {
        found(Reconciler::Volumes, &volumes::simulated_class_key());
    }

    let Some(pod) = object.typed::<Pod>() else { return };
    if volumes::ephemeral_volumes(pod).next().is_some() {
        found(Reconciler::Volumes, key);
    }
    if job::is_tracked(pod) {
        found(Reconciler::Job, key);
    }
    if !pod.spec.node_name.is_empty() {
        let node = ObjectKey::new(Kind::Node, "", &pod.spec.node_name);
        if cache.any(&node).is_none() {
            found(Reconciler::Node, &node);
        }
    }
}

/// The controllers that reconcile every object of a resource.
fn reconcilers_of(resource: &str) -> &'static [Reconciler] {
    match resource {
        "replicasets" => &[Reconciler::ReplicaSet],
        "deployments" => &[Reconciler::Deployment],
        "namespaces" => &[Reconciler::Namespace, Reconciler::RootCa],
        "nodes" => &[Reconciler::Node],
        JOBS => &[Reconciler::Job],
        CRON_JOBS => &[Reconciler::CronJob],
        STATEFUL_SETS => &[Reconciler::StatefulSet],
        DAEMON_SETS => &[Reconciler::DaemonSet],
        SERVICES => &[Reconciler::Endpoints, Reconciler::LoadBalancer],
        CLAIMS | VOLUMES => &[Reconciler::Volumes],
        BUDGETS => &[Reconciler::Disruption],
        _ => &[],
    }
}
