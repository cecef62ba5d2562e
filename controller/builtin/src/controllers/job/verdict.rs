//! Decides whether a Job has succeeded or failed. If it meets the criteria for both, failure wins, as in Kubernetes.

use super::indexes::Indexes;
use super::tally::Tally;
use super::tracking::container_statuses;
use crate::controllers::fields::{add_seconds, has_condition, time_at};
use crate::controllers::step::Step;
use mechi_model::json::Json;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use mechi_model::types::time::Time;
use serde_json::Value;

/// How a Job ends.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Failure,
    Success,
}

impl Outcome {
    /// Both outcomes, in the order of their precedence.
    pub(super) const ALL: [Self; 2] = [Self::Failure, Self::Success];

    /// The outcome that a Job's conditions announce.
    pub(super) fn announced_in(job: &Value) -> Option<Self> {
        Self::ALL.into_iter().find(|outcome| has_condition(job, outcome.announcing_condition_type()))
    }

    /// The type of the condition that announces the outcome while pods may still run.
    pub(super) fn announcing_condition_type(self) -> &'static str {
        match self {
            Self::Failure => "FailureTarget",
            Self::Success => "SuccessCriteriaMet",
        }
    }

    /// The type of the condition of a finished Job.
    pub(super) fn final_condition_type(self) -> &'static str {
        match self {
            Self::Failure => "Failed",
            Self::Success => "Complete",
        }
    }
}

/// An outcome, with the reason and the message of its conditions.
pub(super) struct Verdict {
    pub(super) outcome: Outcome,
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// The Job's outcome, if that is decided. If the Job's deadline is still ahead, the Job is requeued for that time.
pub(super) fn decide(step: &mut Step<'_>, tally: &Tally, active: &[&Stored<Pod>]) -> Option<Verdict> {
    find_failure(step, tally, active).or_else(|| find_success(&step.owner, tally, active))
}

fn find_failure(step: &mut Step<'_>, tally: &Tally, active: &[&Stored<Pod>]) -> Option<Verdict> {
    let job = step.owner.object;
    let failure = |reason, message: &str| Some(Verdict { outcome: Outcome::Failure, reason, message: message.into() });

    if let Some(message) = &tally.fatal_failure {
        return failure("PodFailurePolicy", message);
    }
    if exceeds_backoff_limit(job, tally, active) {
        return failure("BackoffLimitExceeded", "Job has reached the specified backoff limit");
    }
    if deadline(job).is_some_and(|deadline| step.has_reached(deadline)) {
        return failure("DeadlineExceeded", "Job was active longer than specified deadline");
    }

    let failed_indexes = tally.failed_indexes.count();
    if job.at("spec.maxFailedIndexes").as_i64().is_some_and(|limit| failed_indexes > limit) {
        return failure("MaxFailedIndexesExceeded", "Job has exceeded the specified maximal number of failed indexes");
    }

    let finished_indexes = failed_indexes + tally.succeeded;
    let has_tried_all = job.at("spec.completions").as_i64().is_some_and(|completions| finished_indexes >= completions);
    if failed_indexes > 0 && has_tried_all {
        return failure("FailedIndexes", "Job has failed indexes");
    }
    None
}

/// With the restart policy OnFailure, a pod does not fail: its containers restart. So the restarts count, too.
fn exceeds_backoff_limit(job: &Value, tally: &Tally, active: &[&Stored<Pod>]) -> bool {
    let limit = job.int("spec.backoffLimit");
    let restarts_in_place = job.text("spec.template.spec.restartPolicy") == "OnFailure";
    let containers = active.iter().flat_map(|pod| container_statuses(pod));
    let restarts: i64 = containers.map(|container| i64::from(container.restart_count)).sum();

    tally.failed > limit || (restarts_in_place && restarts >= limit.max(1))
}

/// When the Job's `activeDeadlineSeconds` end. They do not run while it is suspended.
fn deadline(job: &Value) -> Option<Time> {
    if job.is("spec.suspend") {
        return None;
    }
    let started = time_at(job, "status.startTime")?;
    let seconds = job.at("spec.activeDeadlineSeconds").as_i64()?;
    Some(add_seconds(started, seconds))
}

fn find_success(job: &Value, tally: &Tally, active: &[&Stored<Pod>]) -> Option<Verdict> {
    let success = |reason, message: String| Some(Verdict { outcome: Outcome::Success, reason, message });

    let rules = job.items("spec.successPolicy.rules");
    if let Some(position) = rules.iter().position(|rule| meets_success_rule(job, tally, rule)) {
        return success("SuccessPolicy", format!("Matched rules at index {position}"));
    }

    // A Job without `completions` works through a queue, and needs only one success.
    let completions = job.at("spec.completions").as_i64().unwrap_or(1);
    if active.is_empty() && tally.succeeded >= completions {
        return success("CompletionsReached", "Reached expected number of succeeded pods".to_owned());
    }
    None
}

/// A rule names indexes, a count, or both. With both, the count says how many of the named indexes must have succeeded.
fn meets_success_rule(job: &Value, tally: &Tally, rule: &Value) -> bool {
    let indexes = Indexes::parse(rule.text("succeededIndexes"), job.int("spec.completions"));
    let required = rule["succeededCount"].as_i64().unwrap_or(indexes.count());
    let succeeded =
        if rule.has("succeededIndexes") { tally.completed_indexes.count_shared(&indexes) } else { tally.succeeded };

    succeeded > 0 && succeeded >= required
}
