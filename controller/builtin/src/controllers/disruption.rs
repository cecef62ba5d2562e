//! The disruption controller: computes how many pods of a PodDisruptionBudget may be evicted.
//!
//! It writes only a budget's status. The API server decides each eviction by that status: it lowers
//! `disruptionsAllowed`, and lists the pod in `disruptedPods`.
//!
//! # Stale caches and crashes
//!
//! The write guards the budget's version. So a controller that has not seen an eviction cannot raise
//! `disruptionsAllowed` again. A controller that has seen the eviction counts the listed pod as unhealthy, even if its
//! deletion has not arrived yet. If the expected number of pods cannot be determined, the budget allows no eviction.
//! Pods and their owners only advise.

use super::fields::{add_seconds, time_at};
use super::pods::count_or_percentage;
use super::step::Step;
use super::{Now, Plan};
use crate::limits::DISRUPTED_SECONDS_MAX;
use mechi_model::cache::{Any, Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::rules::conditions::allow_disruptions;
use mechi_model::rules::resources::{DEFINITIONS, find_builtin};
use mechi_model::types::meta::OwnerReference;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use mechi_model::types::selector::LabelSelector;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Reconciles a PodDisruptionBudget.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::run(cache, key, now, reconcile_budget)
}

fn reconcile_budget(step: &mut Step<'_>) {
    let budget = step.owner;
    let pods = selected_pods(step.cache, budget);

    match Target::of(step.cache.advice(), budget, &pods) {
        Ok(target) => update_status(step, &pods, target),
        Err(cause) => return forbid_evictions(step, &cause),
    }

    // The warning comes only with a change of the status, so that it is not repeated in every reconcile.
    let has_unmanaged_pods = pods.iter().any(|pod| pod.metadata.controller().is_none());
    if has_unmanaged_pods && depends_on_scale(&budget) && step.updated_owner["status"] != budget["status"] {
        let message = "Pods without a controller are not expected; only a number in minAvailable accounts for them";
        step.plan.warn("UnmanagedPods", message);
    }
}

/// A budget's selector. An empty one matches all pods, and a missing one none.
fn selector(budget: &Value) -> Option<LabelSelector> {
    LabelSelector::deserialize(budget["spec"].get("selector")?).ok()
}

/// Whether a budget is relative to the desired replicas of the pods' owners. Every form is, except an absolute number
/// in `minAvailable`.
fn depends_on_scale(budget: &Value) -> bool {
    budget.has("spec.maxUnavailable") || budget.at("spec.minAvailable").is_string()
}

fn selected_pods<'a>(cache: &'a Cache, budget: View<'_>) -> Vec<&'a Stored<Pod>> {
    let Some(selector) = selector(&budget) else { return Vec::new() };
    let pods = cache.labelled::<Pod>(budget.key.namespace(), selector.required_label());
    pods.filter(|pod| selector.matches(&pod.metadata.labels)).collect()
}

fn update_status(step: &mut Step<'_>, pods: &[&Stored<Pod>], target: Target) {
    let disrupted = pending_disruptions(step, pods);
    let healthy = pods
        .iter()
        .filter(|pod| pod.is_ready() && !pod.metadata.is_terminating())
        .filter(|pod| !disrupted.contains_key(&pod.metadata.name))
        .count() as i64;
    let allowed = if target.expected > 0 { (healthy - target.desired_healthy).max(0) } else { 0 };

    let budget = &mut step.updated_owner;
    budget.set("status.observedGeneration", step.owner.int("metadata.generation"));
    budget.set("status.expectedPods", target.expected);
    budget.set("status.desiredHealthy", target.desired_healthy);
    budget.set("status.currentHealthy", healthy);
    budget.set("status.disruptedPods", if disrupted.is_empty() { Value::Null } else { disrupted.into() });
    allow_disruptions(budget, allowed, None, step.now.time);
}

fn forbid_evictions(step: &mut Step<'_>, cause: &str) {
    allow_disruptions(&mut step.updated_owner, 0, Some(cause), step.now.time);

    let is_reported = step.owner.condition("DisruptionAllowed")["message"] == cause;
    if !is_reported {
        let message = format!("Failed to calculate the number of expected pods: {cause}");
        step.plan.warn("CalculateExpectedPodCountFailed", message);
    }
}

/// The entries of `disruptedPods` whose pods are still expected to be deleted.
fn pending_disruptions(step: &mut Step<'_>, pods: &[&Stored<Pod>]) -> Map<String, Value> {
    let budget = step.owner;

    let mut pending = Map::new();
    for pod in pods {
        // A pod that was created after the budget's last write is not the evicted pod, even if it has the same name.
        if pod.metadata.is_terminating() || pod.created > budget.modified {
            continue;
        }

        let entry = &budget.at("status.disruptedPods")[&pod.metadata.name];
        if let Some(evicted_at) = time_at(entry, "")
            && !step.has_reached(add_seconds(evicted_at, DISRUPTED_SECONDS_MAX))
        {
            pending.insert(pod.metadata.name.clone(), entry.clone());
        }
    }
    pending
}

/// How many pods a budget expects, and how many of them must be healthy.
#[derive(Clone, Copy, Default)]
struct Target {
    expected: i64,
    desired_healthy: i64,
}

impl Target {
    /// Fails with a message for the user if the budget depends on an owner whose scale is unknown.
    fn of(cache: &Cache, budget: View<'_>, pods: &[&Stored<Pod>]) -> Result<Self, String> {
        let min_available = budget.at("spec.minAvailable");
        if !depends_on_scale(&budget) {
            let Some(desired_healthy) = min_available.as_i64() else { return Ok(Self::default()) };
            return Ok(Self { expected: pods.len() as i64, desired_healthy });
        }

        let expected = total_scale(cache, budget.key.namespace(), pods)?;
        let desired_healthy = match budget.at("spec.maxUnavailable") {
            Value::Null => count_or_percentage(min_available, expected),
            max_unavailable => (expected - count_or_percentage(max_unavailable, expected)).max(0),
        };
        Ok(Self { expected, desired_healthy })
    }
}

/// The sum of the desired replicas of the workloads that these pods belong to.
fn total_scale(cache: &Cache, namespace: &str, pods: &[&Stored<Pod>]) -> Result<i64, String> {
    let mut visited_controllers = BTreeSet::new();
    // Several ReplicaSets may belong to one Deployment, which must count once.
    let mut replicas_by_uid = BTreeMap::new();

    for pod in pods {
        let Some(controller) = pod.metadata.controller() else { continue };
        if !visited_controllers.insert(&controller.uid) {
            continue;
        }

        let workload = controlling_deployment(cache, namespace, controller).unwrap_or(controller);
        let Some(replicas) = desired_replicas(cache, namespace, workload)? else {
            return Err(format!("found no controllers for pod {:?}", pod.metadata.name));
        };
        replicas_by_uid.insert(&workload.uid, replicas);
    }

    let total = replicas_by_uid.into_values().fold(0, i64::saturating_add);
    Ok(total.clamp(0, i32::MAX.into()))
}

/// If `owner` is a ReplicaSet, returns the Deployment that controls it.
fn controlling_deployment<'a>(cache: &'a Cache, namespace: &str, owner: &OwnerReference) -> Option<&'a OwnerReference> {
    if owner.kind != "ReplicaSet" {
        return None;
    }
    let (_, set) = find_owner(cache, namespace, owner)?;
    set.meta()?.controller().filter(|controller| controller.kind == "Deployment")
}

/// Reads an owner's desired replicas as its scale subresource would. `None` if the owner is gone.
fn desired_replicas(cache: &Cache, namespace: &str, owner: &OwnerReference) -> Result<Option<i64>, String> {
    let Some((key, object)) = find_owner(cache, namespace, owner) else { return Ok(None) };

    let resource = key.qualified();
    let Some(path) = replicas_path(cache, &resource, &owner.api_version) else {
        return Err(format!("{resource} does not implement the scale subresource"));
    };
    Ok(object.to_stored(&key).map(|stored| stored.object.int(path.trim_start_matches('.'))))
}

/// The path of the desired replicas in the objects of a resource; `None` if it has no scale subresource.
fn replicas_path<'a>(cache: &'a Cache, resource: &str, api_version: &str) -> Option<&'a str> {
    if let Some(builtin) = find_builtin(resource) {
        return builtin.has("scale").then_some(".spec.replicas");
    }

    let crd = cache.view_named(DEFINITIONS, "", resource)?.object;
    let version_name = api_version.rsplit('/').next();
    let version = crd.items("spec.versions").iter().find(|version| version["name"].as_str() == version_name)?;
    version.at("subresources.scale.specReplicasPath").as_str()
}

/// The object that an owner reference names, with its key. Another object of the same name does not count.
fn find_owner<'a>(cache: &'a Cache, namespace: &str, owner: &OwnerReference) -> Option<(ObjectKey, Any<'a>)> {
    let key = cache.owner_key(owner, namespace)?;
    let object = cache.any(&key)?;
    (object.meta()?.uid == owner.uid).then_some((key, object))
}
