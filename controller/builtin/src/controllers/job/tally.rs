//! Counts the results of a Job's pods into its status.

use super::failure_policy::{Action, action_for};
use super::indexes::Indexes;
use super::tracking::{self, index_of, is_indexed, limits_failures_per_index};
use crate::controllers::fields;
use crate::controllers::step::Step;
use mechi_model::json::Json;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource as _, Stored};
use serde_json::Value;
use std::collections::BTreeMap;

/// The Job annotation that stores [`Tally::failures_by_index`] as JSON, since the status has no such field.
const INDEX_FAILURES: &str = "mechi.dev/index-failures";

/// The results of all pods of a Job that have been counted, including pods that are gone.
pub(super) struct Tally {
    /// The number of pods that have succeeded. In an indexed Job, each index counts once.
    pub(super) succeeded: i64,
    pub(super) failed: i64,
    pub(super) completed_indexes: Indexes,
    /// The indexes that are not tried again.
    pub(super) failed_indexes: Indexes,
    /// With `backoffLimitPerIndex`: the failures so far of each index that is still being tried.
    pub(super) failures_by_index: BTreeMap<i64, i64>,
    /// The message with which the whole Job fails, if a pod counted in this step matches a FailJob rule.
    pub(super) fatal_failure: Option<String>,
}

impl Tally {
    pub(super) fn read(job: &Value) -> Self {
        let completions = job.int("spec.completions");
        let completed_indexes = Indexes::parse(job.text("status.completedIndexes"), completions);

        Self {
            succeeded: if is_indexed(job) { completed_indexes.count() } else { job.int("status.succeeded") },
            failed: job.int("status.failed"),
            completed_indexes,
            failed_indexes: Indexes::parse(job.text("status.failedIndexes"), completions),
            failures_by_index: serde_json::from_str(fields::annotation(job, INDEX_FAILURES)).unwrap_or_default(),
            fatal_failure: None,
        }
    }

    pub(super) fn store(&self, job: &mut Value) {
        let failed_indexes = limits_failures_per_index(job).then(|| self.failed_indexes.to_string());
        job.set("status.succeeded", self.succeeded);
        job.set("status.failed", self.failed);
        job.set("status.completedIndexes", self.completed_indexes.to_string());
        job.set("status.failedIndexes", failed_indexes);

        if !self.failures_by_index.is_empty() {
            let text = serde_json::to_string(&self.failures_by_index).expect("numbers are keys of JSON");
            fields::set_annotation(job, INDEX_FAILURES, text);
        } else if let Some(annotations) = job.at_mut("metadata.annotations").and_then(Value::as_object_mut) {
            annotations.remove(INDEX_FAILURES);
        }
    }

    /// Counts each finished pod in the transaction that removes its finalizer, and so exactly once.
    pub(super) fn count_finished_pods(&mut self, step: &mut Step<'_>, pods: &[&Stored<Pod>]) {
        let job = step.owner.object;
        for pod in pods.iter().filter(|pod| tracking::is_tracked(pod) && tracking::has_result(job, pod)) {
            if !step.edit(&pod.key(), tracking::remove_finalizer) {
                return;
            }
            if tracking::is_dismissed(pod) {
                continue;
            }

            if pod.status.phase == "Succeeded" {
                self.count_success(job, pod);
            } else {
                self.count_failure(job, pod);
            }
        }
    }

    fn count_success(&mut self, job: &Value, pod: &Pod) {
        if !is_indexed(job) {
            self.succeeded += 1;
        } else if let Some(index) = index_of(job, pod)
            && !self.failed_indexes.contains(index)
        {
            self.completed_indexes.insert(index);
            self.failures_by_index.remove(&index);
            self.succeeded = self.completed_indexes.count();
        }
    }

    fn count_failure(&mut self, job: &Value, pod: &Pod) {
        let action = action_for(job, pod);
        if action == Action::Ignore {
            return;
        }
        self.failed += 1;

        if let Some(index) = index_of(job, pod)
            && limits_failures_per_index(job)
            && !self.completed_indexes.contains(index)
        {
            let failures = self.failures_by_index.entry(index).or_default();
            *failures = failures.saturating_add(1);
            if action == Action::FailIndex || *failures > job.int("spec.backoffLimitPerIndex") {
                self.failures_by_index.remove(&index);
                self.failed_indexes.insert(index);
            }
        }

        if let Action::FailJob(message) = action {
            self.fatal_failure.get_or_insert(message);
        }
    }
}
