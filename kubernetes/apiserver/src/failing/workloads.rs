//! Diagnoses workloads and volume claims from the status that their controllers write.
//!
//! Throughout this file, `warnings` contains the object's events of the type Warning, newest first.

use super::containers::shown;
use super::{DESCRIBE, Problem, holds, of_condition};
use mechi_model::json::Json;
use serde_json::Value;

const SEE_PODS: &str = "see its pods in this list";

pub(super) fn deployment_or_replica_set(object: &Value) -> Option<Problem> {
    let desired = object.int("spec.replicas");
    let is_deployment = object["kind"] == "Deployment";
    let outdated = if is_deployment { object.int("status.replicas") - object.int("status.updatedReplicas") } else { 0 };
    let state = shortage(object.int("status.availableReplicas"), desired, outdated)?;

    if holds(object, "ReplicaFailure") {
        return Some(of_condition(&state, object.condition("ReplicaFailure"), DESCRIBE));
    }
    let progressing = object.condition("Progressing");
    if progressing["status"] == "False" {
        return Some(of_condition(&state, progressing, "kubectl rollout undo OBJECT"));
    }

    if outdated > 0 && object.is("spec.paused") {
        return Some(Problem::new(format!("{state}, and the rollout is paused"), "kubectl rollout resume OBJECT"));
    }
    if outdated <= 0 && object.int("status.readyReplicas") >= desired {
        let reason = format!("{state}: minReadySeconds is {}", object.int("spec.minReadySeconds"));
        return Some(Problem::new(reason, "wait, or lower it: kubectl edit OBJECT"));
    }

    Some(Problem::new(state, SEE_PODS).since(&object.condition("Available")["lastTransitionTime"]))
}

/// Describes a workload's missing or outdated pods. Returns `None` if there are none.
fn shortage(available: i64, desired: i64, outdated: i64) -> Option<String> {
    if outdated > 0 {
        Some(format!("{available} of {desired} pods are available, {outdated} are outdated"))
    } else if available < desired {
        Some(format!("{available} of {desired} pods are available"))
    } else {
        None
    }
}

/// The numbers of pods in the status of a StatefulSet or a DaemonSet.
struct PodCounts {
    available: i64,
    desired: i64,
    current: i64,
    updated: i64,
}

impl PodCounts {
    fn of(set: &Value) -> Self {
        let status = &set["status"];
        if set["kind"] == "DaemonSet" {
            return Self {
                available: status.int("numberAvailable"),
                desired: status.int("desiredNumberScheduled"),
                current: status.int("currentNumberScheduled"),
                updated: status.int("updatedNumberScheduled"),
            };
        }

        Self {
            available: status.int("availableReplicas"),
            desired: set.at("spec.replicas").as_i64().unwrap_or(status.int("replicas")),
            current: status.int("replicas"),
            updated: status.int("updatedReplicas"),
        }
    }
}

pub(super) fn stateful_or_daemon_set(set: &Value, warnings: &[&Value]) -> Option<Problem> {
    let generation = set.int("metadata.generation");
    if set.int("status.observedGeneration") < generation {
        return Some(Problem::new(format!("no controller has observed generation {generation}"), DESCRIBE));
    }

    // With `OnDelete`, or below a partition, pods keep their old template on purpose, and do not count as outdated.
    let PodCounts { available, desired, current, updated } = PodCounts::of(set);
    let kept = match set.text("spec.updateStrategy.type") {
        "OnDelete" => current,
        _ => set.int("spec.updateStrategy.rollingUpdate.partition"),
    };
    let outdated = current - updated - kept;
    let state = shortage(available, desired, outdated)?;

    if current < desired && !warnings.is_empty() {
        return Some(with_newest_warning(state, warnings, DESCRIBE));
    }

    let is_ordered = set.text("spec.podManagementPolicy") == "OrderedReady";
    let is_rollout_stuck = is_ordered && available < current && outdated > 0;
    let advice = if is_rollout_stuck {
        "see its pods in this list; it replaces no pod while one is not ready, so delete one whose template was wrong"
    } else {
        SEE_PODS
    };
    Some(Problem::new(state, advice))
}

pub(super) fn job(job: &Value, warnings: &[&Value]) -> Option<Problem> {
    for failure in ["Failed", "FailureTarget"] {
        if holds(job, failure) {
            let advice = "see its pods in this list if any are left, or: kubectl describe OBJECT";
            return Some(of_condition("Failed", job.condition(failure), advice));
        }
    }
    if holds(job, "Complete") || holds(job, "SuccessCriteriaMet") || job.is("spec.suspend") {
        return None;
    }

    let failed = job.int("status.failed");
    if failed != 0 {
        let state = format!("{failed} of its pods have failed, and it tries again");
        return Some(with_newest_warning(state, warnings, SEE_PODS));
    }

    let has_no_pods = job.int("status.active") == 0 && job.int("status.succeeded") == 0;
    if has_no_pods && job.int("spec.parallelism") > 0 {
        return Some(with_newest_warning("it has no pods".to_owned(), warnings, DESCRIBE));
    }
    None
}

pub(super) fn cron_job(cron_job: &Value) -> Option<Problem> {
    if !cron_job.items("status.active").is_empty() || cron_job.is("spec.suspend") {
        return None;
    }

    // RFC 3339 timestamps in UTC can be compared as strings.
    let scheduled = cron_job.at("status.lastScheduleTime");
    if scheduled.as_str().unwrap_or_default() <= cron_job.text("status.lastSuccessfulTime") {
        return None;
    }
    Some(Problem::new("its last Job has not succeeded".to_owned(), "see its Jobs in this list").since(scheduled))
}

/// Judges a PersistentVolumeClaim. `classes` are all StorageClasses.
pub(super) fn claim(claim: &Value, classes: &[Value], warnings: &[&Value]) -> Option<Problem> {
    let volume = claim.text("spec.volumeName");
    let class_name = claim.text("spec.storageClassName");
    let class = classes.iter().find(|class| class.name() == class_name);
    let has_node = claim.at("metadata.annotations").get("volume.kubernetes.io/selected-node").is_some();

    let (state, advice) = match (claim.text("status.phase"), class) {
        ("Bound", _) => return None,
        ("Lost", _) => (format!("Lost: its volume {volume} is gone"), DESCRIBE),
        _ if !volume.is_empty() => (format!("Pending: it is not bound to its volume {volume}"), "kubectl get pv"),
        _ if class_name.is_empty() => {
            ("Pending: it has no storage class, and no volume fits".to_owned(), "kubectl get pv,sc")
        }
        (_, None) => {
            (format!("Pending: there is no StorageClass {class_name}, and no volume fits"), "kubectl get pv,sc")
        }
        (_, Some(class)) if class["volumeBindingMode"] == "WaitForFirstConsumer" && !has_node => return None,
        (_, Some(class)) => (format!("Pending: {} has made no volume for it", class.text("provisioner")), DESCRIBE),
    };
    Some(with_newest_warning(state, warnings, advice))
}

fn with_newest_warning(state: String, warnings: &[&Value], advice: &str) -> Problem {
    let reason = match warnings.first() {
        Some(event) => format!("{state}: {}", shown(event.text("message"))),
        None => state,
    };
    Problem::new(reason, advice)
}
