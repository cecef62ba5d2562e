//! The safety rules for StatefulSets, Jobs, CronJobs, DaemonSets and volumes.
//!
//! - S4: when a pod or a scheduled Job is created, its controller exists.
//! - S16: a StatefulSet's new pod is named after a desired ordinal, and never overwrites a pod that still exists.
//! - S17: a Job keeps to its parallelism, with one pod for each index. A CronJob keeps to its concurrency policy.
//! - S18: a DaemonSet has one pod on a node, or two during a surge.
//! - S19: a volume is bound to one claim.

use super::violations::Violations;
use crate::controllers::pods::controlled;
use crate::controllers::{cron_job, daemon_set, job, stateful_set};
use mechi_model::cache::{Any, AnyChange, Cache, Changes, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::rules::resources::{CLAIMS, CRON_JOBS, DAEMON_SETS, JOBS, STATEFUL_SETS, VOLUMES};
use mechi_model::types::pod::Pod;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(cache: &Cache, changes: &Changes, violations: &mut Violations) {
    let mut created_by_owner = BTreeMap::<ObjectKey, BTreeSet<&ObjectKey>>::new();

    for change in cache.any_changes(changes) {
        if let Err(text) = check_volume_not_shared(cache, change) {
            violations.report("S19", change.key, text);
        }
        if let Err(text) = check_identity_not_taken(change) {
            violations.report("S16", change.key, text);
        }

        let Some(creator) = creator(cache, change) else { continue };
        if cache.any(&creator.key).and_then(Any::meta).is_some_and(|meta| meta.uid == creator.uid) {
            created_by_owner.entry(creator.key).or_default().insert(change.key);
        } else {
            let text = format!("it is created for {} with uid {}, which is gone", creator.key, creator.uid);
            violations.report("S4", change.key, text);
        }
    }

    for (key, created) in &created_by_owner {
        if let Some(owner) = cache.view(key) {
            check_owner(cache, owner, created, violations);
        }
    }
}

/// The workload that has created a dependent.
struct Creator<'a> {
    key: ObjectKey,
    uid: &'a str,
}

/// The workload whose controller has created a pod or a Job with this change.
fn creator<'a>(cache: &Cache, change: AnyChange<'a>) -> Option<Creator<'a>> {
    let controller = change.added()?.meta()?.controller()?;
    let key = cache.owner_key(controller, change.key.namespace())?;

    let is_workload = [JOBS, CRON_JOBS, STATEFUL_SETS, DAEMON_SETS].contains(&key.resource());
    let is_by_controller = match change.key.resource() {
        "pods" => true,
        // A user may create a Job for a CronJob at any time, so only active Jobs that the schedule has started count.
        JOBS => cache.view(change.key).is_some_and(|job| cron_job::is_active(&job)),
        _ => false,
    };
    (is_workload && is_by_controller).then_some(Creator { key, uid: &controller.uid })
}

/// Checks a workload that has created these dependents.
fn check_owner(cache: &Cache, owner: View<'_>, created: &BTreeSet<&ObjectKey>, violations: &mut Violations) {
    let mut report = |rule, result: Result<(), String>| {
        if let Err(text) = result {
            violations.report(rule, owner.key, text);
        }
    };
    let new_pods = created.iter().filter_map(|key| cache.get::<Pod>(key.namespace(), key.name()));

    match owner.key.resource() {
        STATEFUL_SETS => {
            for pod in new_pods {
                report("S16", check_identity(owner, pod));
            }
        }
        DAEMON_SETS => {
            for pod in new_pods {
                report("S18", check_one_daemon(cache, owner, pod));
            }
        }
        JOBS => report("S17", check_parallelism(cache, owner)),
        CRON_JOBS => report("S17", check_concurrency(cache, owner)),
        _ => {}
    }
}

/// Checks that a StatefulSet's pod is not overwritten by another pod.
fn check_identity_not_taken(change: AnyChange<'_>) -> Result<(), String> {
    let Some(new) = change.new.and_then(Any::meta) else { return Ok(()) };
    let Some(old) = change.old.and_then(Any::typed::<Pod>) else { return Ok(()) };

    let belongs_to_stateful_set = new.controller().is_some_and(|controller| controller.kind == "StatefulSet");
    let is_overwritten = change.added().is_none() && old.metadata.uid != new.uid;
    if belongs_to_stateful_set && is_overwritten {
        return Err(format!("it takes the identity of {}, which was not deleted", old.metadata.uid));
    }
    Ok(())
}

/// Checks that a new pod has a desired ordinal, in its name and in its host name. The store allows no second pod with
/// that name.
fn check_identity(set: View<'_>, pod: &Pod) -> Result<(), String> {
    let first = set.int("spec.ordinals.start");
    let desired = first..first + set.int("spec.replicas");

    let has_ordinal = stateful_set::ordinal(set.name(), pod).is_some_and(|ordinal| desired.contains(&ordinal));
    let has_host_name = pod.spec.extra.get("hostname").is_some_and(|host_name| *host_name == pod.metadata.name);
    if !has_ordinal || !has_host_name {
        return Err(format!("its new pod {} has none of its identities", pod.metadata.name));
    }
    Ok(())
}

fn check_parallelism(cache: &Cache, job: View<'_>) -> Result<(), String> {
    let active: Vec<_> = controlled(cache, job).filter(|pod| pod.is_active()).collect();

    let completions = job.at("spec.completions").as_i64();
    let remaining = completions.map_or(i64::MAX, |completions| completions - job.int("status.succeeded"));
    let is_stopped = job.is("spec.suspend") || job::final_condition(&job).is_some();
    let allowed = if is_stopped { 0 } else { job.int("spec.parallelism").min(remaining) };
    if active.len() as i64 > allowed {
        return Err(format!("a creation leaves it with {} active pods, and {allowed} are allowed", active.len()));
    }

    if job.text("spec.completionMode") == "Indexed" {
        let mut seen = BTreeSet::new();
        for index in active.iter().filter_map(|pod| pod.metadata.annotations.get(job::INDEX)) {
            if !seen.insert(index) {
                return Err(format!("a creation leaves it with two active pods for the index {index:?}"));
            }
        }
    }
    Ok(())
}

fn check_concurrency(cache: &Cache, cron_job: View<'_>) -> Result<(), String> {
    let active = cache
        .any_dependents(&cron_job.meta.uid)
        .map(|(key, _)| key)
        .filter(|key| key.resource() == JOBS)
        .filter_map(|key| cache.view(key))
        .filter(|job| cron_job::is_active(job))
        .count();

    let policy = cron_job.text("spec.concurrencyPolicy");
    if active > 1 && policy != "Allow" {
        return Err(format!("it has {active} active Jobs under the policy {policy}"));
    }
    Ok(())
}

fn check_one_daemon(cache: &Cache, set: View<'_>, new_pod: &Pod) -> Result<(), String> {
    let node = daemon_set::node_of(new_pod);
    let count = controlled(cache, set).filter(|pod| pod.is_active() && daemon_set::node_of(pod) == node).count();

    let allowed = if daemon_set::surges(&set) { 2 } else { 1 };
    if count > allowed {
        return Err(format!("a creation leaves it with {count} active pods for the node {node:?}"));
    }
    Ok(())
}

/// Checks that when a claim becomes bound, no other bound claim names its volume.
fn check_volume_not_shared(cache: &Cache, change: AnyChange<'_>) -> Result<(), String> {
    let Some(claim) = newly_bound_claim(cache, change) else { return Ok(()) };
    let volume_name = claim.text("spec.volumeName");
    let volume_key = ObjectKey::of_resource(VOLUMES, "", volume_name);
    let Some(volume) = cache.any(&volume_key).filter(|volume| volume.meta().is_some()) else { return Ok(()) };

    let other_claims = cache.keys_of(CLAIMS).filter(|key| *key != claim.key).filter_map(|key| cache.view(key));
    for other in other_claims {
        // A claim that has not changed since the volume was created refers to an earlier volume of the same name.
        if is_bound(&other) && other.text("spec.volumeName") == volume_name && other.modified > volume.created() {
            return Err(format!("it is bound to the volume {volume_name:?}, and so is {}", other.key));
        }
    }
    Ok(())
}

/// The claim that this change binds, if any.
fn newly_bound_claim<'a>(cache: &'a Cache, change: AnyChange<'_>) -> Option<View<'a>> {
    if change.key.resource() != CLAIMS || change.added().is_some() {
        return None;
    }
    let claim = cache.view(change.key).filter(|claim| is_bound(claim))?;
    let old = change.old?.to_stored(change.key)?;
    (!is_bound(&old.object)).then_some(claim)
}

fn is_bound(claim: &Value) -> bool {
    claim.text("status.phase") == "Bound"
}
