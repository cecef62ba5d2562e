//! The rules for StatefulSets (S16), Jobs and CronJobs (S17), DaemonSets (S18) and volumes (S19).

use super::rules::Found;
use crate::controllers::pods::controlled;
use crate::controllers::{cron_job, daemon_set, job, stateful_set};
use mechi_model::cache::{Any, AnyChange, Cache, View};
use mechi_model::json::Json;
use mechi_model::objects::resources::{CLAIMS, CRON_JOBS, DAEMON_SETS, JOBS, STATEFUL_SETS};
use mechi_model::types::pod::Pod;
use std::collections::BTreeSet;

pub(super) fn check<'a>(cache: &Cache, changes: impl Iterator<Item = AnyChange<'a>>, found: &mut Vec<Found>) {
    let mut owners = BTreeSet::new();
    for change in changes {
        let mut report =
            |rule, text: Option<String>| found.extend(text.map(|text| (rule, change.key.to_string(), text)));
        let Some(meta) = change.new.and_then(Any::meta) else { continue };
        let old = change.old.filter(|_| change.added().is_none());
        if change.key.resource() == CLAIMS {
            report("S19", cache.view(change.key).and_then(|claim| shared_volume(cache, claim, old)));
        }
        let Some(owner) = meta.controller() else { continue };
        if owner.kind == "StatefulSet" {
            let replaced = old.and_then(Any::typed::<Pod>).filter(|old| old.metadata.uid != meta.uid);
            report(
                "S16",
                replaced.map(|old| format!("it takes the identity of {}, which was not deleted", old.metadata.uid)),
            );
        }
        let key = cache.owner_key(owner, change.key.namespace()).filter(|_| old.is_none());
        // A user may create a Job for a CronJob at any time.
        let is_meant = match change.key.resource() {
            JOBS => cache.view(change.key).is_some_and(|job| cron_job::is_active(&job)),
            other => other == "pods",
        };
        if let Some(key) =
            key.filter(|key| is_meant && [JOBS, CRON_JOBS, STATEFUL_SETS, DAEMON_SETS].contains(&key.resource()))
        {
            let exists = cache.any(&key).and_then(Any::meta).is_some_and(|found| found.uid == owner.uid);
            report("S4", (!exists).then(|| format!("it is created for {key} with uid {}, which is gone", owner.uid)));
            owners.extend(exists.then_some((key, change.key)));
        }
    }
    let mut checked = BTreeSet::new();
    for (key, created) in &owners {
        let Some(owner) = cache.view(key) else { continue };
        let pod = cache.get::<Pod>(created.namespace(), created.name());
        let (rule, text) = match (key.resource(), pod) {
            (STATEFUL_SETS, Some(pod)) => ("S16", foreign_identity(owner, pod)),
            (DAEMON_SETS, Some(pod)) => ("S18", crowded_node(cache, owner, pod)),
            (JOBS, _) if checked.insert(key) => ("S17", too_many_pods(cache, owner)),
            (CRON_JOBS, _) => ("S17", concurrent_jobs(cache, owner)),
            _ => continue,
        };
        found.extend(text.map(|text| (rule, key.to_string(), text)));
    }
}

/// A new pod has a wanted ordinal, in its name and in its host name. The store allows no second pod with that name.
fn foreign_identity(set: View<'_>, pod: &Pod) -> Option<String> {
    let start = set.int("spec.ordinals.start");
    let ordinal = stateful_set::ordinal(set.name(), pod);
    let is_wanted = ordinal.is_some_and(|ordinal| (start..start + set.int("spec.replicas")).contains(&ordinal));
    let is_named = pod.spec.extra.get("hostname").is_some_and(|host| *host == pod.metadata.name);
    (!is_wanted || !is_named).then(|| format!("its new pod {} has none of its identities", pod.metadata.name))
}

fn too_many_pods(cache: &Cache, owner: View<'_>) -> Option<String> {
    let active: Vec<_> = controlled(cache, owner).filter(|pod| pod.is_active()).collect();
    let open = owner.at("spec.completions").as_i64().map_or(i64::MAX, |all| all - owner.int("status.succeeded"));
    let is_stopped = owner.is("spec.suspend") || job::final_condition(&owner).is_some();
    let most = if is_stopped { 0 } else { owner.int("spec.parallelism").min(open) };
    if active.len() as i64 > most {
        return Some(format!("a creation leaves it with {} active pods, and {most} are allowed", active.len()));
    }
    let (mut seen, mut indexes) =
        (BTreeSet::new(), active.iter().filter_map(|pod| pod.metadata.annotations.get(job::INDEX)));
    let twice = indexes.find(|index| !seen.insert(*index)).filter(|_| owner.text("spec.completionMode") == "Indexed");
    twice.map(|index| format!("a creation leaves it with two active pods for the index {index:?}"))
}

fn concurrent_jobs(cache: &Cache, owner: View<'_>) -> Option<String> {
    let jobs =
        cache.any_dependents(&owner.meta.uid).filter(|key| key.resource() == JOBS).filter_map(|key| cache.view(key));
    let (active, policy) = (jobs.filter(|job| cron_job::is_active(job)).count(), owner.text("spec.concurrencyPolicy"));
    (active > 1 && policy != "Allow").then(|| format!("it has {active} active Jobs under the policy {policy}"))
}

fn crowded_node(cache: &Cache, set: View<'_>, pod: &Pod) -> Option<String> {
    let (node, most) = (daemon_set::node_of(pod), 1 + usize::from(daemon_set::surges(&set)));
    let count = controlled(cache, set).filter(|other| other.is_active() && daemon_set::node_of(other) == node).count();
    (count > most).then(|| format!("a creation leaves it with {count} active pods for the node {node:?}"))
}

/// When a claim becomes bound, no other bound claim names that volume.
fn shared_volume(cache: &Cache, claim: View<'_>, old: Option<Any<'_>>) -> Option<String> {
    let is_bound = |claim: &serde_json::Value| claim.text("status.phase") == "Bound";
    if !is_bound(&claim) || old.and_then(|old| old.to_stored(claim.key)).is_none_or(|old| is_bound(&old.object)) {
        return None;
    }
    let name = claim.text("spec.volumeName");
    let volume = cache.view_named(mechi_model::objects::resources::VOLUMES, "", name)?;
    let mut claims = cache.keys_of(CLAIMS).filter(|key| *key != claim.key).filter_map(|key| cache.view(key));
    // A volume that is older than the other claim's last change was that claim's, and not an earlier one of its name.
    let created = cache.any(volume.key)?.created();
    let other =
        claims.find(|other| is_bound(other) && other.text("spec.volumeName") == name && other.modified > created);
    other.map(|other| format!("it is bound to the volume {name:?}, and so is {}", other.key))
}
