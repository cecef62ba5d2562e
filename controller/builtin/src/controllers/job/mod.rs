//! The Job controller: runs pods until enough have succeeded, or too many have failed.
//!
//! It writes pods and the Job's status, and deletes a finished Job after its `ttlSecondsAfterFinished`. A Job ends in
//! two stages, as in Kubernetes. A first condition announces the outcome, and the final one follows when all pods have
//! stopped:
//!
//! ```text
//! running ─▶ SuccessCriteriaMet ─▶ Complete
//!    └─────▶ FailureTarget ──────▶ Failed
//! ```
//!
//! # Stale caches and crashes
//!
//! A finalizer keeps each pod until its result is counted, so the result of a deleted pod is not lost. One [`Step`],
//! which is a single transaction, removes the finalizer and adds the result to the status, so no crash counts a pod
//! twice or not at all. Reading the pods guards their stamp, so two controllers cannot exceed the parallelism.

mod indexes;
mod tracking;
mod failure_policy;
mod tally;
mod verdict;
mod scaling;

pub(crate) use tracking::INDEX;
pub(super) use tracking::is_tracked;

use super::fields::{add_seconds, has_condition, time_at};
use super::step::Step;
use super::{Now, Plan};
use mechi_model::cache::Cache;
use mechi_model::json::Json;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::Txn;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::writes;
use serde_json::{Value, json};
use tally::Tally;
use tracking::{has_stopped, has_stray_finalizer, remove_finalizer};
use verdict::Outcome;

/// Reconciles a Job, or a pod whose Job is gone.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    if key.kind == Kind::Pod {
        return Plan::writing(release_stray_pod(cache, key));
    }

    let mut is_expired = false;
    let mut plan = Step::run(cache, key, now, |step| {
        let job = step.owner;
        if !matches!(job.text("spec.managedBy"), "" | "kubernetes.io/job-controller") {
            return;
        }
        if final_condition(&job).is_none() && !job.is_terminating() {
            run(step);
        } else {
            release_pods(step);
            is_expired = !step.has_writes() && has_outlived_ttl(step);
        }
    });

    // A step can update its Job but cannot delete it, so the deletion is a step of its own.
    if is_expired
        && plan.is_empty()
        && let Some(deletion) = cache.any(key).and_then(|job| writes::delete(key, job, "Foreground", now))
    {
        plan.txns.push(deletion);
    }
    plan
}

/// The condition Complete or Failed of a finished Job.
pub(crate) fn final_condition(job: &Value) -> Option<&Value> {
    let outcome = Outcome::ALL.into_iter().find(|outcome| has_condition(job, outcome.final_condition_type()))?;
    Some(job.condition(outcome.final_condition_type()))
}

/// Advances a Job that has not finished.
fn run(step: &mut Step<'_>) {
    // A pod that has ended is not adopted, since its result belongs to another Job.
    step.claim_pods(|pod| !pod.has_ended() || pod.metadata.controller().is_some());
    if step.has_writes() {
        return;
    }

    let job = step.owner.object;
    let mut pods = JobPods::of(step);
    let mut tally = Tally::read(job);
    tally.count_finished_pods(step, &pods.all);

    if let Some(outcome) = Outcome::announced_in(job) {
        wind_down(step, &mut pods, outcome);
    } else if let Some(verdict) = verdict::decide(step, &tally, &pods.active) {
        set_condition(step, verdict.outcome.announcing_condition_type(), true, verdict.reason, &verdict.message);
    } else if !step.has_writes() {
        sync_suspension(step);
        scaling::scale(step, &tally, &mut pods);
    }

    tally.store(&mut step.updated_owner);
    pods.store_counts(&mut step.updated_owner);
}

/// The pods of a Job, with the changes of this step.
struct JobPods<'a> {
    /// All pods, as the cache has them.
    all: Vec<&'a Stored<Pod>>,
    /// The active pods that this step has not deleted.
    active: Vec<&'a Stored<Pod>>,
    /// The number of pods that are terminating and still run, including those that this step deletes.
    terminating: usize,
    /// The number of pods that this step creates.
    created: usize,
}

impl<'a> JobPods<'a> {
    fn of(step: &Step<'a>) -> Self {
        let all = step.pods();
        let active = all.iter().copied().filter(|pod| pod.is_active()).collect();
        let terminating = all.iter().filter(|pod| pod.metadata.is_terminating() && !has_stopped(pod)).count();
        Self { all, active, terminating, created: 0 }
    }

    /// Calls `delete` for each active pod. Those for which it returns `true` count as terminating from then on.
    fn delete_active(&mut self, mut delete: impl FnMut(&Pod) -> bool) {
        let active_before = self.active.len();
        self.active.retain(|pod| !delete(pod));
        self.terminating += active_before - self.active.len();
    }

    fn store_counts(&self, job: &mut Value) {
        job.set("status.active", self.active.len() + self.created);
        job.set("status.ready", self.active.iter().filter(|pod| pod.is_ready()).count());
        job.set("status.terminating", self.terminating);
        // Kubernetes needs separate writes to count a pod and to remove its finalizer, and lists the pod in this field
        // in between. We do both in one transaction, so the field is always empty.
        job.set("status.uncountedTerminatedPods", json!({}));
    }
}

/// Stops the pods of a Job whose outcome is announced, and finishes the Job once all are stopped and counted.
fn wind_down(step: &mut Step<'_>, pods: &mut JobPods<'_>, outcome: Outcome) {
    pods.delete_active(|pod| match outcome {
        Outcome::Failure => step.delete_pod(pod),
        // The Job has succeeded without this pod, so its deletion must not count as a failure.
        Outcome::Success => tracking::dismiss(step, pod),
    });

    let is_all_counted = !pods.all.iter().any(|pod| is_tracked(pod));
    if !step.has_writes() && pods.terminating == 0 && is_all_counted {
        finish(step, outcome);
    }
}

/// Sets the final condition, with the reason and the message of the announcement.
fn finish(step: &mut Step<'_>, outcome: Outcome) {
    let announcement = step.owner.object.condition(outcome.announcing_condition_type());
    let reason = announcement.text("reason");
    let message = announcement.text("message");
    set_condition(step, outcome.final_condition_type(), true, reason, message);

    match outcome {
        Outcome::Success => {
            step.updated_owner.set("status.completionTime", step.now.time.to_string());
            step.plan.report("Completed", "Job completed");
        }
        Outcome::Failure => {
            let known_reasons = ["BackoffLimitExceeded", "DeadlineExceeded", "PodFailurePolicy", "FailedIndexes"];
            let event_reason = known_reasons.into_iter().find(|known| *known == reason).unwrap_or("Failed");
            step.plan.warn(event_reason, message);
        }
    }
}

/// Makes the condition Suspended and the start time follow `spec.suspend`.
fn sync_suspension(step: &mut Step<'_>) {
    let is_suspended = step.owner.is("spec.suspend");

    if is_suspended != has_condition(&step.owner, "Suspended") {
        if is_suspended {
            set_condition(step, "Suspended", true, "JobSuspended", "Job suspended");
            step.plan.report("Suspended", "Job suspended");
        } else {
            set_condition(step, "Suspended", false, "JobResumed", "Job resumed");
            step.plan.report("Resumed", "Job resumed");
        }
        // A resumed Job gets its whole `activeDeadlineSeconds` again.
        step.updated_owner.set("status.startTime", Value::Null);
    }

    if !is_suspended {
        step.updated_owner.fill("status.startTime", step.now.time.to_string());
    }
}

fn set_condition(step: &mut Step<'_>, r#type: &str, holds: bool, reason: &str, message: &str) {
    let now = step.now.time.to_string();
    let condition = json!({
        "type": r#type,
        "status": if holds { "True" } else { "False" },
        "reason": reason,
        "message": message,
        "lastProbeTime": now,
        "lastTransitionTime": now,
    });

    writes::retain(&mut step.updated_owner, "status.conditions", |old| old["type"] != r#type);
    step.updated_owner.push("status.conditions", condition);
}

/// Removes the finalizer from the pods of a Job that is finished or terminating, without counting their results.
fn release_pods(step: &mut Step<'_>) {
    for pod in step.pods() {
        if is_tracked(pod) && !step.edit(&pod.key(), remove_finalizer) {
            return;
        }
    }
}

/// Whether a finished Job is due for deletion. If it is not due yet, it is requeued for the end of its TTL.
fn has_outlived_ttl(step: &mut Step<'_>) -> bool {
    let job = step.owner;
    let ttl_seconds = job.at("spec.ttlSecondsAfterFinished").as_i64();
    let finished_at = final_condition(&job).and_then(|condition| time_at(condition, "lastTransitionTime"));

    match (finished_at, ttl_seconds) {
        (Some(time), Some(seconds)) if !job.is_terminating() => step.has_reached(add_seconds(time, seconds)),
        _ => false,
    }
}

/// Removes the finalizer from a pod whose Job is gone. Otherwise the pod could never be deleted.
fn release_stray_pod(cache: &Cache, key: &ObjectKey) -> Option<Txn> {
    let pod = cache.get::<Pod>(key.namespace(), key.name())?;
    if !has_stray_finalizer(cache, pod) {
        return None;
    }
    writes::edit(key, cache.any(key)?, remove_finalizer)
}
