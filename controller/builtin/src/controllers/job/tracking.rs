//! What a Job records in its pods, and reads from them: the finalizer, the completion index, and whether the pod's
//! result is known.

use crate::controllers::fields;
use crate::controllers::step::Step;
use mechi_model::cache::Cache;
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::rules::FINALIZERS;
use mechi_model::rules::resources::JOBS;
use mechi_model::types::pod::{ContainerStatus, Pod};
use mechi_model::types::resource::Resource as _;
use mechi_model::writes;
use serde_json::Value;

/// The finalizer of a pod whose result has not been counted yet.
const FINALIZER: &str = "batch.kubernetes.io/job-tracking";

/// The annotation of a pod that its Job has deleted as no longer needed. Such a pod's result is not counted.
const DISMISSED: &str = "mechi.dev/dismissed";

/// The label and the annotation with a pod's completion index.
pub(crate) const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// Whether a pod has not been counted yet.
pub(in crate::controllers) fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().any(|finalizer| finalizer == FINALIZER)
}

pub(super) fn add_finalizer(pod: &mut Value) {
    // The template may have it already.
    remove_finalizer(pod);
    pod.push(FINALIZERS, FINALIZER);
}

pub(super) fn remove_finalizer(pod: &mut Value) {
    writes::retain(pod, FINALIZERS, |finalizer| finalizer != FINALIZER);
}

/// Whether a pod has the finalizer, but no Job that could count it. A Job that cannot be parsed is assumed to own the
/// pod, since we cannot compare uids.
pub(super) fn has_stray_finalizer(cache: &Cache, pod: &Pod) -> bool {
    if !is_tracked(pod) {
        return false;
    }
    let Some(owner) = pod.metadata.controller() else { return true };
    let Some(job) = cache.lifecycle(&ObjectKey::of_resource(JOBS, &pod.metadata.namespace, &owner.name)) else {
        return true;
    };
    job.meta().is_some_and(|meta| meta.uid != owner.uid)
}

/// Deletes a pod without counting it as a failure. Returns whether the deletion was added to the step.
pub(super) fn dismiss(step: &mut Step<'_>, pod: &Pod) -> bool {
    let key = pod.key();
    let Some(mut stored) = step.cache.advice().any(&key).and_then(|pod| pod.to_stored(&key)) else { return false };
    fields::set_annotation(&mut stored.object, DISMISSED, "true");
    let default_policy = "";
    let Some(deletion) = writes::delete_stored(&key, &stored, default_policy, step.now) else { return false };

    let is_deleted = step.add(deletion);
    if is_deleted {
        step.plan.report("SuccessfulDelete", format!("Deleted pod: {}", pod.metadata.name));
    }
    is_deleted
}

pub(super) fn is_dismissed(pod: &Pod) -> bool {
    pod.metadata.annotations.contains_key(DISMISSED)
}

/// Whether no container of a pod runs any more. A pod that was deleted by force may never get its last phase.
pub(super) fn has_stopped(pod: &Pod) -> bool {
    let is_force_deleted =
        pod.metadata.is_terminating() && pod.metadata.deletion_grace_period_seconds.unwrap_or(0) == 0;
    pod.has_ended() || is_force_deleted
}

/// Whether a pod's result is known. A terminating pod counts as failed at once, unless the Job's replacement policy
/// says to wait until it has stopped.
pub(super) fn has_result(job: &Value, pod: &Pod) -> bool {
    let waits_for_end = job.text("spec.podReplacementPolicy") == "Failed";
    has_stopped(pod) || (pod.metadata.is_terminating() && !waits_for_end)
}

pub(super) fn is_indexed(job: &Value) -> bool {
    job.text("spec.completionMode") == "Indexed"
}

/// Whether each index has its own limit of failures, and its own backoff.
pub(super) fn limits_failures_per_index(job: &Value) -> bool {
    job.has("spec.backoffLimitPerIndex")
}

/// A pod's completion index; `None` if the Job is not indexed, or the index is missing or out of range.
pub(super) fn index_of(job: &Value, pod: &Pod) -> Option<i64> {
    let index = pod.metadata.annotations.get(INDEX)?.parse().ok()?;
    let is_valid = is_indexed(job) && (0..job.int("spec.completions")).contains(&index);
    is_valid.then_some(index)
}

/// The statuses of a pod's init containers and containers.
pub(super) fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.init_container_statuses.iter().chain(&pod.status.container_statuses)
}
