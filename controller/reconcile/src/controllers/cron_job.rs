//! The CronJob controller: creates a Job for the last time of the schedule, unless it has done so, and trims the history.

use super::job::end_of;
use super::step::{Step, later, put, time_at};
use super::{Now, Plan};
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::keys::ObjectKey;
use mechi_model::objects::resources::JOBS;
use mechi_model::objects::schedule::{Schedule, Zone};
use mechi_model::types::time::Time;
use serde_json::{Value, json};

/// The annotation of a Job that the schedule has caused, and not a user.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

pub(super) fn reconcile(cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
    Step::locking(cache, key, now, |step| {
        let jobs = step.dependents(JOBS);
        let active: Vec<View<'_>> = jobs.iter().copied().filter(|job| is_active(job)).collect();
        step.new.set("status.active", active.iter().map(reference).collect::<Vec<_>>());
        let succeeded = jobs.iter().filter_map(|job| time_at(job, "status.completionTime"));
        let last = succeeded.chain(time_at(&step.owner, "status.lastSuccessfulTime")).max();
        step.new.set("status.lastSuccessfulTime", last.map(|time| time.to_string()));
        if step.owner.is_terminating() {
            return;
        }
        if let Some(due) = due(step).filter(|_| !step.owner.is("spec.suspend")) {
            start(step, due, &active);
        }
        trim(step, &jobs, "Complete", "spec.successfulJobsHistoryLimit");
        trim(step, &jobs, "Failed", "spec.failedJobsHistoryLimit");
    })
}

/// Whether a Job counts for the concurrency policy.
pub(crate) fn is_active(job: &Value) -> bool {
    end_of(job).is_none() && !job.is_terminating() && job.at("metadata.annotations")[SCHEDULED].is_string()
}

fn reference(job: &View<'_>) -> Value {
    json!({"apiVersion": "batch/v1", "kind": "Job", "namespace": job.namespace(), "name": job.name(), "uid": job.meta.uid})
}

/// The last time of the schedule, if it has no Job yet and its deadline has not passed. Earlier ones are skipped.
fn due(step: &mut Step<'_>) -> Option<Time> {
    let (cron, now) = (step.owner, step.now.time);
    let zone = cron.at("spec.timeZone").as_str().unwrap_or("UTC");
    let (Ok(schedule), Some(zone)) = (Schedule::parse(cron.text("spec.schedule")), Zone::named(zone)) else {
        step.plan.event(true, "UnparseableSchedule", "the schedule or the time zone is invalid".to_owned());
        return None;
    };
    let since = time_at(&cron, "status.lastScheduleTime").or(time_at(&cron, "metadata.creationTimestamp"))?;
    let (last, next) = schedule.around(since, now, &zone);
    next.map(|next| step.has_reached(next));
    let deadline = cron.at("spec.startingDeadlineSeconds").as_i64();
    last.filter(|last| deadline.is_none_or(|seconds| now <= later(*last, seconds)))
}

fn start(step: &mut Step<'_>, due: Time, active: &[View<'_>]) {
    let cron = step.owner;
    let name = format!("{}-{}", cron.name(), due.0 / 60);
    // A schedule with several times in a minute has one Job for all of them.
    if !step.cache.view_named(JOBS, cron.namespace(), &name).is_some_and(|job| step.controls(job.meta)) {
        match cron.text("spec.concurrencyPolicy") {
            "Forbid" if !active.is_empty() => {
                let why = "Not starting job because prior execution is running and concurrency policy is Forbid";
                return step.plan.event(false, "JobAlreadyActive", why.to_owned());
            }
            "Replace" if !active.is_empty() => {
                active.iter().all(|job| delete(step, job));
                return;
            }
            _ => {}
        }
        let mut job = step.dependent(cron.at("spec.jobTemplate"), &name);
        put(&mut job, "metadata.annotations", SCHEDULED, due.to_string());
        let is_created = step.create(JOBS, job);
        if !step.reported(is_created, "SuccessfulCreate", format!("Created job {name}")) {
            return;
        }
    }
    step.new.set("status.lastScheduleTime", due.to_string());
}

/// Deletes the oldest Jobs with this end, as far as they exceed the limit.
fn trim(step: &mut Step<'_>, jobs: &[View<'_>], end: &str, limit: &str) {
    let has_ended = |job: &&View<'_>| !job.is_terminating() && end_of(job).is_some_and(|found| found["type"] == end);
    let mut ended: Vec<&View<'_>> = jobs.iter().filter(has_ended).collect();
    ended.sort_by_key(|job| std::cmp::Reverse((time_at(job, "status.startTime"), job.key)));
    let kept = usize::try_from(step.owner.int(limit)).unwrap_or(0);
    ended.into_iter().skip(kept).all(|job| delete(step, job));
}

fn delete(step: &mut Step<'_>, job: &View<'_>) -> bool {
    let is_deleted = step.delete(job.key);
    step.reported(is_deleted, "SuccessfulDelete", format!("Deleted job {}", job.name()))
}
