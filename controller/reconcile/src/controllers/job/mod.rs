//! The Job controller: runs pods until enough have succeeded, or too many have failed.
//!
//! A finalizer keeps each pod until `tally` has counted it, so a deleted pod's result is not lost.

mod indexes;
mod tally;

use super::step::{Step, later, put, time_at};
use super::{Now, Plan, writes};
use crate::limits::{JOB_BACKOFF_SECONDS, JOB_BACKOFF_SECONDS_MAX};
use mechi_model::cache::Cache;
use mechi_model::json::Json;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::objects::FINALIZERS;
use mechi_model::objects::resources::JOBS;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::time::Time;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use tally::{Tally, containers, counts, has_stopped, is_tracked, release};

const TRACKING: &str = "batch.kubernetes.io/job-tracking";

/// The annotation of a pod that its Job has stopped without a failure, and does not count.
const DISMISSED: &str = "mechi.dev/dismissed";

/// The label and the annotation with a pod's index.
pub(crate) const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// The condition that announces each end while pods still run, and that of the end itself.
const ENDS: [(&str, &str); 2] = [("FailureTarget", "Failed"), ("SuccessCriteriaMet", "Complete")];

/// Reconciles a Job, or a pod whose Job is gone.
pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    if key.kind == Kind::Pod {
        let stray = cache.get::<Pod>(key.namespace(), key.name()).filter(|pod| is_stray(cache, pod));
        let txn = stray.and_then(|_| writes::edit(key, cache.any(key)?, release));
        return Plan { txns: txn.into_iter().collect(), ..Plan::default() };
    }
    let mut expired = None;
    let mut plan = Step::locking(cache, key, now, |step| {
        let (job, pods) = (step.owner, step.pods());
        if !matches!(job.text("spec.managedBy"), "" | "kubernetes.io/job-controller") {
            return;
        }
        if end_of(&job).is_none() && !job.is_terminating() {
            step.claim_pods(|pod| !pod.has_ended() || pod.metadata.controller().is_some());
            if !step.writes() {
                advance(step, &pods);
            }
            return;
        }
        pods.iter().filter(|pod| is_tracked(pod)).all(|pod| step.edit(&pod.key(), release));
        let ttl = job.at("spec.ttlSecondsAfterFinished").as_i64().filter(|_| !step.writes() && !job.is_terminating());
        let ended = end_of(&job).and_then(|end| time_at(end, "lastTransitionTime"));
        if ended.zip(ttl).is_some_and(|(ended, ttl)| step.has_reached(later(ended, ttl))) {
            expired = cache.any(key).and_then(|job| writes::delete(key, job, "Foreground", now));
        }
    });
    plan.txns.extend(expired);
    plan
}

/// Whether a pod has the finalizer, and no Job that could count it.
pub(super) fn is_stray(cache: &Cache, pod: &Pod) -> bool {
    let has_job = pod.metadata.controller().is_some_and(|owner| {
        let job = cache.any(&ObjectKey::of_resource(JOBS, &pod.metadata.namespace, &owner.name));
        job.is_some_and(|job| job.meta().is_none_or(|meta| meta.uid == owner.uid))
    });
    is_tracked(pod) && !has_job
}

/// The condition Complete or Failed of a finished Job.
pub(crate) fn end_of(job: &Value) -> Option<&Value> {
    ENDS.iter().map(|(_, end)| job.condition(end)).find(|condition| condition["status"] == "True")
}

fn is_indexed(job: &Value) -> bool {
    job.text("spec.completionMode") == "Indexed"
}

fn index_of(job: &Value, pod: &Pod) -> Option<i64> {
    let index = pod.metadata.annotations.get(INDEX)?.parse().ok()?;
    (is_indexed(job) && (0..job.int("spec.completions")).contains(&index)).then_some(index)
}

fn advance(step: &mut Step<'_>, pods: &[&Stored<Pod>]) {
    let (job, mut tally) = (step.owner.object, Tally::of(&step.owner));
    tally.count(step, pods);
    let mut active: Vec<&Stored<Pod>> = pods.iter().copied().filter(|pod| pod.is_active()).collect();
    let mut terminating = pods.iter().filter(|pod| pod.metadata.is_terminating() && !has_stopped(pod)).count();
    let (before, mut created) = (active.len(), 0);
    if let Some((target, end)) = ENDS.into_iter().find(|(target, _)| job.condition(target)["status"] == "True") {
        // Pods that a success makes needless have not failed.
        active.retain(|pod| !if end == "Failed" { step.delete_pod(pod) } else { dismiss(step, pod) });
        if !step.writes() && terminating == 0 && !pods.iter().any(|pod| is_tracked(pod)) {
            finish(step, job.condition(target), end);
        }
    } else if let Some((target, reason, message)) = tally.verdict(step, &active) {
        set_condition(step, target, true, reason, &message);
    } else if !step.writes() {
        note_suspension(step);
        created = scale(step, &tally, pods, &mut active);
    }
    terminating += active.len().abs_diff(before);
    tally.store(&mut step.new);
    step.new.set("status.active", active.len() + created);
    step.new.set("status.ready", active.iter().filter(|pod| pod.is_ready()).count());
    step.new.set("status.terminating", terminating);
    step.new.set("status.uncountedTerminatedPods", json!({}));
}

fn finish(step: &mut Step<'_>, target: &Value, end: &str) {
    set_condition(step, end, true, target.text("reason"), target.text("message"));
    if end == "Complete" {
        step.new.set("status.completionTime", step.now.time.to_string());
        step.plan.event(false, "Completed", "Job completed".to_owned());
    } else {
        let known = ["BackoffLimitExceeded", "DeadlineExceeded", "PodFailurePolicy", "FailedIndexes"];
        let reason = known.into_iter().find(|reason| target["reason"] == *reason).unwrap_or("Failed");
        step.plan.event(true, reason, target.text("message").to_owned());
    }
}

/// A resumed Job gets its whole `activeDeadlineSeconds` again.
fn note_suspension(step: &mut Step<'_>) {
    let (job, now) = (step.owner, step.now.time.to_string());
    let is_suspended = job.is("spec.suspend");
    if is_suspended != (job.condition("Suspended")["status"] == "True") {
        let (event, reason, message) = match is_suspended {
            true => ("Suspended", "JobSuspended", "Job suspended"),
            false => ("Resumed", "JobResumed", "Job resumed"),
        };
        set_condition(step, "Suspended", is_suspended, reason, message);
        step.plan.event(false, event, message.to_owned());
        step.new.set("status.startTime", Value::Null);
    }
    step.new.fill("status.startTime", (!is_suspended).then_some(now));
}

fn set_condition(step: &mut Step<'_>, r#type: &str, holds: bool, reason: &str, message: &str) {
    let (now, status) = (step.now.time.to_string(), if holds { "True" } else { "False" });
    writes::retain(&mut step.new, "status.conditions", |condition| condition["type"] != r#type);
    let condition = json!({
        "type": r#type, "status": status, "reason": reason, "message": message,
        "lastProbeTime": now, "lastTransitionTime": now,
    });
    step.new.push("status.conditions", condition);
}

/// Deletes a pod without counting it.
fn dismiss(step: &mut Step<'_>, pod: &Pod) -> bool {
    let key = pod.key();
    let txn = step.cache.any(&key).and_then(|pod| pod.to_stored(&key)).and_then(|mut pod| {
        put(&mut pod.object, "metadata.annotations", DISMISSED, "true");
        writes::delete_stored(&key, &pod, "", step.now)
    });
    let is_deleted = step.add(txn);
    step.reported(is_deleted, "SuccessfulDelete", format!("Deleted pod: {}", pod.metadata.name))
}

/// Deletes surplus pods and removes them from `active`, or creates missing ones and returns their number.
fn scale(step: &mut Step<'_>, tally: &Tally, pods: &[&Stored<Pod>], active: &mut Vec<&Stored<Pod>>) -> usize {
    let job = step.owner.object;
    let open = match job.at("spec.completions").as_i64() {
        _ if job.is("spec.suspend") => 0,
        Some(completions) => completions - tally.succeeded - tally.given_up.count(),
        // The first success says that the work queue is empty; the other pods finish their items.
        None if tally.succeeded > 0 => active.len() as i64,
        None => i64::MAX,
    };
    let wanted = usize::try_from(open.min(job.int("spec.parallelism"))).unwrap_or(0);
    // The pods that have come furthest stay.
    active.sort_by_key(|pod| (!pod.is_ready(), pod.spec.node_name.is_empty(), pod.created));
    let (mut taken, mut kept) = (BTreeSet::new(), 0);
    active.retain(|pod| {
        let stays = kept < wanted && (!is_indexed(job) || index_of(job, pod).is_some_and(|index| taken.insert(index)));
        kept += usize::from(stays);
        stays || !dismiss(step, pod)
    });
    let awaited: Vec<_> = pods.iter().filter(|pod| pod.metadata.is_terminating() && !counts(job, pod)).collect();
    taken.extend(awaited.iter().filter_map(|pod| index_of(job, pod)));
    let missing = wanted.saturating_sub(active.len() + awaited.len());
    if step.writes() || missing == 0 {
        return 0;
    }
    // Without a limit for each index, all failures delay all new pods.
    let is_per_index = job.has("spec.backoffLimitPerIndex");
    let mut groups = BTreeMap::<_, Vec<&Pod>>::new();
    pods.iter().for_each(|pod| groups.entry(index_of(job, pod).filter(|_| is_per_index)).or_default().push(pod));
    for (index, group) in groups {
        match index {
            _ if backoff_end(&group).is_none_or(|end| step.has_reached(end)) => {}
            Some(index) => _ = taken.insert(index),
            None => return 0,
        }
    }
    let mut from = 0;
    let mut create = |n: &usize| {
        let index = is_indexed(job).then(|| next_index(tally, &taken, from));
        from = index.unwrap_or(0) + 1;
        index.is_none_or(|index| index < job.int("spec.completions"))
            && step.create_pod(new_pod(step, tally, index, *n))
    };
    (0..missing).take_while(&mut create).count()
}

/// The first index from `index` on that needs a pod.
fn next_index(tally: &Tally, taken: &BTreeSet<i64>, mut index: i64) -> i64 {
    let end_of = |index| tally.completed.end_of(index).or(tally.given_up.end_of(index)).or(taken.get(&index).copied());
    while let Some(end) = end_of(index) {
        index = end + 1;
    }
    index
}

/// When the wait ends that the failures since the last success cause.
fn backoff_end(pods: &[&Pod]) -> Option<Time> {
    let finished = |pod: &Pod| {
        let last = containers(pod).filter_map(|container| container.state.terminated.as_ref()?.finished_at).max();
        last.or(pod.metadata.creation_timestamp)
    };
    let ends = |phase| pods.iter().filter(move |pod| pod.status.phase == phase).filter_map(|pod| finished(pod));
    let succeeded = ends("Succeeded").max();
    let failures: Vec<Time> = ends("Failed").filter(|failed| Some(*failed) > succeeded).collect();
    let seconds = JOB_BACKOFF_SECONDS << failures.len().checked_sub(1)?.min(16);
    Some(later(failures.into_iter().max()?, seconds.min(JOB_BACKOFF_SECONDS_MAX)))
}

fn new_pod(step: &Step<'_>, tally: &Tally, index: Option<i64>, n: usize) -> Value {
    let job = step.owner;
    // The index survives when a long name is cut.
    let suffix = index.map_or("-".to_owned(), |index| format!("-{index}-"));
    let prefix = job.name().chars().take(58 - suffix.len()).collect::<String>() + &suffix;
    let mut pod = step.dependent(job.at("spec.template"), &step.free_name(&prefix, n));
    pod.set("metadata.generateName", prefix);
    writes::retain(&mut pod, FINALIZERS, |finalizer| finalizer != TRACKING);
    pod.push(FINALIZERS, TRACKING);
    let Some(index) = index else { return pod };
    pod.fill("spec.hostname", format!("{}-{index}", job.name()));
    put(&mut pod, "metadata.labels", INDEX, index.to_string());
    put(&mut pod, "metadata.annotations", INDEX, index.to_string());
    if job.has("spec.backoffLimitPerIndex") {
        let failures = tally.index_failures.get(&index).unwrap_or(&0).to_string();
        put(&mut pod, "metadata.annotations", "batch.kubernetes.io/job-index-failure-count", failures);
    }
    let source = json!({"fieldRef": {"fieldPath": format!("metadata.labels['{INDEX}']")}});
    let variable = json!({"name": "JOB_COMPLETION_INDEX", "valueFrom": source});
    for list in ["spec.initContainers", "spec.containers"] {
        for container in pod.items_mut(list) {
            if !container.items("env").iter().any(|own| own["name"] == variable["name"]) {
                container.push("env", variable.clone());
            }
        }
    }
    pod
}
