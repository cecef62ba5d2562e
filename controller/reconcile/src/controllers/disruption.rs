//! The disruption controller: counts the pods of a PodDisruptionBudget into its status, by which evictions are decided.

use super::step::{Step, later, time_at};
use super::{Now, Plan, pods};
use crate::limits::DISRUPTED_SECONDS_MAX;
use mechi_model::cache::{AnyChange, Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::objects::conditions::allow_disruptions;
use mechi_model::objects::resources::{BUDGETS, DEFINITIONS, find_builtin};
use mechi_model::types::meta::OwnerReference;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use mechi_model::types::selector::LabelSelector;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::guarding(cache, key, now, |step| {
        let (budget, selector) = (step.owner, selector(&step.owner));
        let is_selected = |pod: &&Stored<Pod>| selector.as_ref().is_some_and(|it| it.matches(&pod.metadata.labels));
        let pods: Vec<_> = cache.in_namespace::<Pod>(key.namespace()).filter(is_selected).collect();
        let (expected, desired) = match expected_and_desired(cache, budget, &pods) {
            Ok(counts) => counts,
            Err(why) => {
                allow_disruptions(&mut step.new, 0, Some(&why), now.time);
                if budget.condition("DisruptionAllowed")["message"] != why {
                    let message = format!("Failed to calculate the number of expected pods: {why}");
                    step.plan.event(true, "CalculateExpectedPodCountFailed", message);
                }
                return;
            }
        };
        let disrupted = disrupted(step, &pods);
        let is_healthy = |pod: &Pod| pod.is_ready() && !pod.metadata.is_terminating();
        let healthy = pods.iter().filter(|pod| is_healthy(pod) && !disrupted.contains_key(&pod.metadata.name)).count();
        step.new.set("status.observedGeneration", budget.int("metadata.generation"));
        step.new.set("status.expectedPods", expected);
        step.new.set("status.desiredHealthy", desired);
        step.new.set("status.currentHealthy", healthy);
        step.new.set("status.disruptedPods", Some(disrupted).filter(|all| !all.is_empty()));
        let allowed = if expected > 0 { (healthy as i64 - desired).max(0) } else { 0 };
        allow_disruptions(&mut step.new, allowed, None, now.time);
        let has_unmanaged = needs_scale(&budget) && pods.iter().any(|pod| pod.metadata.controller().is_none());
        if has_unmanaged && step.new["status"] != budget["status"] {
            let message = "Pods without a controller are not expected; only a number in minAvailable accounts for them";
            step.plan.event(true, "UnmanagedPods", message.to_owned());
        }
    })
}

/// Calls `add` with the budgets that a change of a pod, of an owner or of a CRD concerns.
pub(super) fn concerned(cache: &Cache, change: AnyChange<'_>, mut add: impl FnMut(&ObjectKey)) {
    if cache.keys_of(BUDGETS).next().is_none() {
        return;
    }
    let states = || change.old.into_iter().chain(change.new).filter_map(|object| object.meta());
    let budgets = cache.views(BUDGETS, change.key.namespace());
    match change.key.resource() {
        DEFINITIONS => cache.keys_of(BUDGETS).for_each(add),
        "pods" => budgets
            .filter(|budget| selector(budget).is_some_and(|it| states().any(|pod| it.matches(&pod.labels))))
            .for_each(|budget| add(budget.key)),
        _ if states().any(|owner| cache.any_dependents(&owner.uid).next().is_some()) => {
            budgets.filter(|budget| needs_scale(budget)).for_each(|budget| add(budget.key));
        }
        _ => {}
    }
}

/// An empty selector matches all pods, and a missing one none.
fn selector(budget: &Value) -> Option<LabelSelector> {
    LabelSelector::deserialize(budget["spec"].get("selector")?).ok()
}

fn needs_scale(budget: &Value) -> bool {
    budget.has("spec.maxUnavailable") || budget.at("spec.minAvailable").is_string()
}

/// How many pods there should be, and how many of them must be healthy.
fn expected_and_desired(cache: &Cache, budget: View<'_>, pods: &[&Stored<Pod>]) -> Result<(i64, i64), String> {
    if !needs_scale(&budget) {
        return Ok(budget.at("spec.minAvailable").as_i64().map_or((0, 0), |least| (pods.len() as i64, least)));
    }
    let (mut seen, mut scales) = (BTreeSet::new(), BTreeMap::new());
    for pod in pods {
        if let Some(owner) = pod.metadata.controller().filter(|owner| seen.insert(&owner.uid)) {
            let found = scale(cache, budget.key.namespace(), owner)?;
            scales.extend([found.ok_or_else(|| format!("found no controllers for pod {:?}", pod.metadata.name))?]);
        }
    }
    let expected = scales.into_values().fold(0, i64::saturating_add).clamp(0, i32::MAX.into());
    Ok(match budget.at("spec.maxUnavailable") {
        Value::Null => (expected, pods::share(budget.at("spec.minAvailable"), expected)),
        most => (expected, (expected - pods::share(most, expected)).max(0)),
    })
}

/// The uid and the desired replicas of a pod's owner, or of the Deployment above it; `None` if that is gone.
fn scale(cache: &Cache, namespace: &str, owner: &OwnerReference) -> Result<Option<(String, i64)>, String> {
    let find = |owner: &OwnerReference| {
        let key = cache.owner_key(owner, namespace)?;
        cache.any(&key).filter(|found| found.meta().is_some_and(|meta| meta.uid == owner.uid)).map(|found| (key, found))
    };
    let set = find(owner).filter(|_| owner.kind == "ReplicaSet").and_then(|(_, set)| set.meta());
    let owner = set.and_then(|set| set.controller()).filter(|above| above.kind == "Deployment").unwrap_or(owner);
    let Some((key, found)) = find(owner) else { return Ok(None) };
    let resource = key.qualified();
    let path = match find_builtin(&resource) {
        Some(builtin) => builtin.has("scale").then_some(".spec.replicas"),
        None => cache.view_named(DEFINITIONS, "", &resource).and_then(|crd| {
            let is_named = |version: &&Value| owner.api_version.rsplit('/').next() == version["name"].as_str();
            crd.object.items("spec.versions").iter().find(is_named)?.at("subresources.scale.specReplicasPath").as_str()
        }),
    };
    let path = path.ok_or_else(|| format!("{resource} does not implement the scale subresource"))?;
    Ok(found.to_stored(&key).map(|found| (owner.uid.clone(), found.object.int(path.trim_start_matches('.')))))
}

/// The entries of `disruptedPods` whose pods are still expected to be deleted.
fn disrupted(step: &mut Step<'_>, pods: &[&Stored<Pod>]) -> Map<String, Value> {
    let (budget, mut left) = (step.owner, Map::new());
    // A pod that is newer than the budget's last write only has the name of the evicted one.
    for pod in pods.iter().filter(|pod| !pod.metadata.is_terminating() && pod.created <= budget.modified) {
        let entry = &budget.at("status.disruptedPods")[&pod.metadata.name];
        if time_at(entry, "").is_some_and(|since| !step.has_reached(later(since, DISRUPTED_SECONDS_MAX))) {
            left.insert(pod.metadata.name.clone(), entry.clone());
        }
    }
    left
}
