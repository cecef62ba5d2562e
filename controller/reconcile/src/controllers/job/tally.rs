//! Counts the pods of a Job that have stopped, and decides whether the Job has succeeded or failed.

use super::indexes::Indexes;
use super::{DISMISSED, TRACKING, index_of};
use crate::controllers::step::{Step, later, put, time_at};
use mechi_model::json::Json;
use mechi_model::objects::FINALIZERS;
use mechi_model::types::meta::Condition;
use mechi_model::types::pod::{ContainerStatus, Pod};
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::writes::retain;
use serde_json::Value;
use std::collections::BTreeMap;

/// With `backoffLimitPerIndex`: the failures so far of each index that is still open, as JSON.
const INDEX_FAILURES: &str = "mechi.dev/index-failures";

/// The type, reason and message of a condition.
pub(super) type Verdict = (&'static str, &'static str, String);

/// The results of a Job's pods, as its status has them.
pub(super) struct Tally {
    pub(super) succeeded: i64,
    pub(super) failed: i64,
    pub(super) completed: Indexes,
    pub(super) given_up: Indexes,
    pub(super) index_failures: BTreeMap<i64, i64>,
    /// Why a rule of `podFailurePolicy` fails the whole Job.
    fatal: Option<String>,
}

impl Tally {
    pub(super) fn of(job: &Value) -> Self {
        let indexes = |path| Indexes::parse(job.text(path), job.int("spec.completions"));
        let failures = job.at("metadata.annotations")[INDEX_FAILURES].text("");
        let completed = indexes("status.completedIndexes");
        Self {
            succeeded: if super::is_indexed(job) { completed.count() } else { job.int("status.succeeded") },
            failed: job.int("status.failed"),
            completed,
            given_up: indexes("status.failedIndexes"),
            index_failures: serde_json::from_str(failures).unwrap_or_default(),
            fatal: None,
        }
    }

    pub(super) fn store(&self, job: &mut Value) {
        job.set("status.succeeded", self.succeeded);
        job.set("status.failed", self.failed);
        job.set("status.completedIndexes", self.completed.to_string());
        job.set("status.failedIndexes", job.has("spec.backoffLimitPerIndex").then(|| self.given_up.to_string()));
        if !self.index_failures.is_empty() {
            let text = serde_json::to_string(&self.index_failures).expect("numbers are keys of JSON");
            put(job, "metadata.annotations", INDEX_FAILURES, text);
        } else if let Some(annotations) = job.at_mut("metadata.annotations").and_then(Value::as_object_mut) {
            annotations.remove(INDEX_FAILURES);
        }
    }

    /// Counts each stopped pod in the transaction that removes its finalizer, and so exactly once.
    pub(super) fn count(&mut self, step: &mut Step<'_>, pods: &[&Stored<Pod>]) {
        let job = step.owner.object;
        for pod in pods.iter().filter(|pod| is_tracked(pod) && counts(job, pod)) {
            if !step.edit(&pod.key(), release) {
                return;
            }
            let index = index_of(job, pod);
            match index {
                _ if pod.metadata.annotations.contains_key(DISMISSED) => {}
                _ if pod.status.phase != "Succeeded" => self.count_failure(job, pod, index),
                Some(index) if self.given_up.end_of(index).is_none() => {
                    self.completed.insert(index);
                    self.index_failures.remove(&index);
                    self.succeeded = self.completed.count();
                }
                None if !super::is_indexed(job) => self.succeeded += 1,
                _ => {}
            }
        }
    }

    fn count_failure(&mut self, job: &Value, pod: &Pod, index: Option<i64>) {
        let rule = matching_rule(job, pod);
        let action = rule.as_ref().map_or("Count", |(action, _)| action);
        self.failed += i64::from(action != "Ignore");
        let open =
            index.filter(|index| job.has("spec.backoffLimitPerIndex") && self.completed.end_of(*index).is_none());
        if let Some(index) = open.filter(|_| action != "Ignore") {
            let failures = self.index_failures.entry(index).or_default();
            *failures = failures.saturating_add(1);
            if action == "FailIndex" || *failures > job.int("spec.backoffLimitPerIndex") {
                self.index_failures.remove(&index);
                self.given_up.insert(index);
            }
        }
        if action == "FailJob" && self.fatal.is_none() {
            self.fatal = rule.map(|(_, why)| why);
        }
    }

    /// The condition that announces the Job's end, if that is decided.
    pub(super) fn verdict(&self, step: &mut Step<'_>, active: &[&Stored<Pod>]) -> Option<Verdict> {
        let job = step.owner.object;
        let failed = |reason, message: &str| Some(("FailureTarget", reason, message.to_owned()));
        let met = |reason, message: &str| Some(("SuccessCriteriaMet", reason, message.to_owned()));
        let (limit, completions) = (job.int("spec.backoffLimit"), job.at("spec.completions").as_i64());
        let restarts: i64 = active.iter().flat_map(|pod| containers(pod)).map(|one| i64::from(one.restart_count)).sum();
        let restarts_count = job.text("spec.template.spec.restartPolicy") == "OnFailure";
        let started = time_at(job, "status.startTime").filter(|_| !job.is("spec.suspend"));
        let deadline = started.zip(job.at("spec.activeDeadlineSeconds").as_i64());
        let given_up = self.given_up.count();
        let is_met = |rule: &Value| {
            let wanted = Indexes::parse(rule.text("succeededIndexes"), job.int("spec.completions"));
            let reached = if rule.has("succeededIndexes") { self.completed.shared(&wanted) } else { self.succeeded };
            reached > 0 && reached >= rule["succeededCount"].as_i64().unwrap_or(wanted.count())
        };
        if let Some(why) = &self.fatal {
            failed("PodFailurePolicy", why)
        } else if self.failed > limit || restarts_count && restarts >= limit.max(1) {
            failed("BackoffLimitExceeded", "Job has reached the specified backoff limit")
        } else if deadline.is_some_and(|(started, seconds)| step.has_reached(later(started, seconds))) {
            failed("DeadlineExceeded", "Job was active longer than specified deadline")
        } else if job.at("spec.maxFailedIndexes").as_i64().is_some_and(|most| given_up > most) {
            failed("MaxFailedIndexesExceeded", "Job has exceeded the specified maximal number of failed indexes")
        } else if given_up > 0 && completions.is_some_and(|all| given_up + self.succeeded >= all) {
            failed("FailedIndexes", "Job has failed indexes")
        } else if let Some(rule) = job.items("spec.successPolicy.rules").iter().position(is_met) {
            met("SuccessPolicy", &format!("Matched rules at index {rule}"))
        } else if active.is_empty() && self.succeeded >= completions.unwrap_or(1) {
            met("CompletionsReached", "Reached expected number of succeeded pods")
        } else {
            None
        }
    }
}

/// Whether a pod has not been counted yet.
pub(super) fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().any(|finalizer| finalizer == TRACKING)
}

pub(super) fn release(pod: &mut Value) {
    retain(pod, FINALIZERS, |finalizer| finalizer != TRACKING);
}

/// Whether no container of a pod runs any more. One that was deleted by force may never get its last phase.
pub(super) fn has_stopped(pod: &Pod) -> bool {
    pod.has_ended() || pod.metadata.is_terminating() && pod.metadata.deletion_grace_period_seconds.unwrap_or(0) == 0
}

/// Whether a pod's result is known. A terminating one has failed, unless the Job waits for its end.
pub(super) fn counts(job: &Value, pod: &Pod) -> bool {
    has_stopped(pod) || pod.metadata.is_terminating() && job.text("spec.podReplacementPolicy") != "Failed"
}

pub(super) fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.init_container_statuses.iter().chain(&pod.status.container_statuses)
}

/// The action of the first rule of `podFailurePolicy` that a failed pod matches, and a sentence about the match.
fn matching_rule<'a>(job: &'a Value, pod: &Pod) -> Option<(&'a str, String)> {
    let name = format!("{}/{}", pod.metadata.namespace, pod.metadata.name);
    job.items("spec.podFailurePolicy.rules").iter().enumerate().find_map(|(n, rule)| {
        let (action, codes) = (rule.text("action"), &rule["onExitCodes"]);
        let by_code = containers(pod).find_map(|container| {
            let code = container.state.terminated.as_ref()?.exit_code;
            let is_meant =
                codes.is_object() && (!codes.has("containerName") || codes["containerName"] == container.name);
            let matches = codes.items("values").contains(&code.into()) == (codes["operator"] == "In");
            let why = || format!("Container {} for pod {name} failed with exit code {code}", container.name);
            (is_meant && code != 0 && matches).then(why)
        });
        let is_wanted = |found: &&Condition| {
            let mut patterns = rule.items("onPodConditions").iter();
            patterns.any(|pattern| pattern["type"] == found.r#type && pattern["status"] == found.status)
        };
        let condition = pod.status.conditions.iter().find(is_wanted);
        let why = by_code.or(condition.map(|found| format!("Pod {name} has condition {}", found.r#type)))?;
        Some((action, format!("{why} matching {action} rule at index {n}")))
    })
}
