//! The CronJob controller: creates a Job at each time of a schedule, and trims the history of finished Jobs.
//!
//! It writes Jobs and the CronJob's status, and requeues a CronJob for its next scheduled time. If several scheduled
//! times have passed since the last Job, only the latest gets one.
//!
//! # Stale caches and crashes
//!
//! One [`Step`], which is a single transaction, creates the Job and stores its time as `lastScheduleTime`, so a crash
//! can neither repeat nor skip a run. Reading the Jobs guards their stamp, so a stale cache cannot get around
//! the concurrency policy.

use super::fields::{self, add_seconds, time_at};
use super::job::final_condition;
use super::step::Step;
use super::{Now, Plan};
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::rules::resources::JOBS;
use mechi_model::rules::schedule::{Schedule, Zone};
use mechi_model::types::time::Time;
use serde_json::{Value, json};
use std::cmp::Reverse;

/// The annotation that marks a Job as started by the schedule rather than by a user.
const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

/// Reconciles a CronJob.
pub(super) fn decide(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::run(cache, key, now, reconcile_cron_job)
}

fn reconcile_cron_job(step: &mut Step<'_>) {
    let jobs = step.dependents(JOBS);
    let active: Vec<View<'_>> = jobs.iter().copied().filter(|job| is_active(job)).collect();

    update_status(step, &jobs, &active);
    if step.owner.is_terminating() {
        return;
    }

    if let Some(due) = due_time(step)
        && !step.owner.is("spec.suspend")
        && start_job(step, due, &active)
    {
        step.updated_owner.set("status.lastScheduleTime", due.to_string());
    }

    trim_history(step, &jobs, "Complete", "spec.successfulJobsHistoryLimit");
    trim_history(step, &jobs, "Failed", "spec.failedJobsHistoryLimit");
}

/// Whether a Job counts for the concurrency policy.
pub(crate) fn is_active(job: &Value) -> bool {
    let is_scheduled = job.at("metadata.annotations")[SCHEDULED_AT].is_string();
    is_scheduled && final_condition(job).is_none() && !job.is_terminating()
}

fn update_status(step: &mut Step<'_>, jobs: &[View<'_>], active: &[View<'_>]) {
    let references: Vec<Value> = active.iter().map(object_reference).collect();
    step.updated_owner.set("status.active", references);

    // The stored time counts, too, since its Job may have been trimmed.
    let completions = jobs.iter().filter_map(|job| time_at(job, "status.completionTime"));
    let last_success = completions.chain(time_at(&step.owner, "status.lastSuccessfulTime")).max();
    step.updated_owner.set("status.lastSuccessfulTime", last_success.map(|time| time.to_string()));
}

fn object_reference(job: &View<'_>) -> Value {
    json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "namespace": job.namespace(),
        "name": job.name(),
        "uid": job.meta.uid,
    })
}

/// The most recent scheduled time, if it has no Job yet and its deadline has not passed. Requeues the CronJob for the
/// next time.
fn due_time(step: &mut Step<'_>) -> Option<Time> {
    let cron_job = step.owner;
    let now = step.now.time;

    let schedule = Schedule::parse(cron_job.text("spec.schedule"));
    let zone = Zone::named(cron_job.at("spec.timeZone").as_str().unwrap_or("UTC"));
    let (Ok(schedule), Some(zone)) = (schedule, zone) else {
        step.plan.warn("UnparseableSchedule", "the schedule or the time zone is invalid");
        return None;
    };

    let since = time_at(&cron_job, "status.lastScheduleTime").or(time_at(&cron_job, "metadata.creationTimestamp"))?;
    let (latest, next) = schedule.around(since, now, &zone);
    if let Some(next) = next {
        step.requeue_at(next);
    }

    let due = latest?;
    match cron_job.at("spec.startingDeadlineSeconds").as_i64() {
        Some(seconds) if now > add_seconds(due, seconds) => None,
        _ => Some(due),
    }
}

/// Starts the Job for the time `due`, if the concurrency policy allows it. Returns whether the Job exists after this
/// step.
fn start_job(step: &mut Step<'_>, due: Time, active: &[View<'_>]) -> bool {
    let cron_job = step.owner;

    // The name contains the time in minutes, so all scheduled times within one minute share a Job.
    let name = format!("{}-{}", cron_job.name(), due.0 / 60);
    if step.cache.view_named(JOBS, cron_job.namespace(), &name).is_some_and(|job| step.controls(job.meta)) {
        return true;
    }

    match cron_job.text("spec.concurrencyPolicy") {
        "Forbid" if !active.is_empty() => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            step.plan.report("JobAlreadyActive", message);
            return false;
        }
        "Replace" if !active.is_empty() => {
            // The run stays due, so a later step starts the new Job.
            delete_jobs(step, active);
            return false;
        }
        _ => {}
    }

    let mut job = step.instantiate(cron_job.at("spec.jobTemplate"), &name);
    fields::set_annotation(&mut job, SCHEDULED_AT, due.to_string());
    let is_created = step.create(JOBS, job);
    if is_created {
        step.plan.report("SuccessfulCreate", format!("Created job {name}"));
    }
    is_created
}

/// Deletes the oldest Jobs with this final condition, until their number is within the limit at `limit_path`.
fn trim_history(step: &mut Step<'_>, jobs: &[View<'_>], condition_type: &str, limit_path: &str) {
    let mut newest_first: Vec<View<'_>> = jobs
        .iter()
        .copied()
        .filter(|job| !job.is_terminating())
        .filter(|job| final_condition(job).is_some_and(|condition| condition["type"] == condition_type))
        .collect();
    newest_first.sort_by_key(|job| Reverse((time_at(job, "status.startTime"), job.key)));

    let limit = usize::try_from(step.owner.int(limit_path)).unwrap_or(0);
    delete_jobs(step, newest_first.get(limit..).unwrap_or_default());
}

fn delete_jobs(step: &mut Step<'_>, jobs: &[View<'_>]) {
    for job in jobs {
        if !step.delete(job.key) {
            return;
        }
        step.plan.report("SuccessfulDelete", format!("Deleted job {}", job.name()));
    }
}
