//! Keeps as many pods of a running Job active as its parallelism and its remaining work call for.

use super::JobPods;
use super::tally::Tally;
use super::tracking::{self, INDEX, container_statuses, index_of, is_indexed, limits_failures_per_index};
use crate::controllers::fields::{self, add_seconds};
use crate::controllers::step::Step;
use crate::limits::{JOB_BACKOFF_SECONDS, JOB_BACKOFF_SECONDS_MAX};
use mechi_model::json::Json;
use mechi_model::limits::NAME_BEGIN_CHARS_MAX;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use mechi_model::types::time::Time;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The pod annotation that says how many times the pod's index has failed before.
const INDEX_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";

/// Deletes surplus pods, or else creates missing ones.
pub(super) fn scale(step: &mut Step<'_>, tally: &Tally, pods: &mut JobPods<'_>) {
    let job = step.owner.object;
    let desired = desired_pod_count(job, tally, pods.active.len());

    // The indexes that must not get a new pod now.
    let mut busy_indexes = dismiss_surplus(step, pods, desired);

    // With the replacement policy Failed, a terminating pod counts towards the parallelism until it has stopped.
    let mut occupied = pods.active.len();
    for pod in pods.all.iter().filter(|pod| pod.metadata.is_terminating() && !tracking::has_result(job, pod)) {
        occupied += 1;
        if let Some(index) = index_of(job, pod) {
            busy_indexes.insert(index);
        }
    }
    if step.has_writes() || occupied >= desired {
        return;
    }

    // A failure delays new pods. With `backoffLimitPerIndex` it delays only its own index, and otherwise the whole Job.
    for (index, group) in backoff_groups(job, &pods.all) {
        if backoff_end(&group).is_some_and(|end| !step.has_reached(end)) {
            // A group without an index delays the whole Job.
            let Some(index) = index else { return };
            busy_indexes.insert(index);
        }
    }

    pods.created = create_pods(step, tally, &busy_indexes, desired - occupied);
}

/// The number of pods that should be active.
fn desired_pod_count(job: &Value, tally: &Tally, active_count: usize) -> usize {
    if job.is("spec.suspend") {
        return 0;
    }

    let remaining = match job.at("spec.completions").as_i64() {
        Some(completions) => completions - tally.succeeded - tally.failed_indexes.count(),
        // Without `completions`, the pods share a work queue, and the first success means that it is empty. The running
        // pods may finish, but no new ones start.
        None if tally.succeeded > 0 => active_count as i64,
        None => i64::MAX,
    };
    usize::try_from(remaining.min(job.int("spec.parallelism"))).unwrap_or(0)
}

/// Deletes the pods beyond `desired`. In an indexed Job, it also deletes the second pod of an index, and pods without a
/// valid index. Returns the indexes of the pods that stay.
fn dismiss_surplus(step: &mut Step<'_>, pods: &mut JobPods<'_>, desired: usize) -> BTreeSet<i64> {
    let job = step.owner.object;

    // The pods that have come furthest stay: ready ones, then bound ones, then the oldest.
    pods.active.sort_by_key(|pod| (!pod.is_ready(), pod.spec.node_name.is_empty(), pod.created));

    let mut kept_count = 0;
    let mut kept_indexes = BTreeSet::new();
    pods.delete_active(|pod| {
        let index = index_of(job, pod);
        let has_own_work = !is_indexed(job) || index.is_some_and(|index| !kept_indexes.contains(&index));
        if kept_count >= desired || !has_own_work {
            return tracking::dismiss(step, pod);
        }

        kept_count += 1;
        if let Some(index) = index {
            kept_indexes.insert(index);
        }
        false
    });
    kept_indexes
}

/// Groups the pods that share a backoff: by index, or under `None` if the backoff delays the whole Job.
fn backoff_groups<'a>(job: &Value, pods: &[&'a Stored<Pod>]) -> BTreeMap<Option<i64>, Vec<&'a Pod>> {
    let mut groups = BTreeMap::<_, Vec<&Pod>>::new();
    for &pod in pods {
        let index = if limits_failures_per_index(job) { index_of(job, pod) } else { None };
        groups.entry(index).or_default().push(pod);
    }
    groups
}

/// When the backoff after the last failure ends; `None` if no pod has failed since the last success. The backoff
/// doubles with each such failure.
fn backoff_end(pods: &[&Pod]) -> Option<Time> {
    let end_times = |phase| pods.iter().filter(move |pod| pod.status.phase == phase).filter_map(|pod| end_time(pod));
    let last_success = end_times("Succeeded").max();
    let failures: Vec<Time> =
        end_times("Failed").filter(|&time| last_success.is_none_or(|success| time > success)).collect();
    let last_failure = *failures.iter().max()?;

    // The bound on the shift only prevents an overflow.
    let doublings = (failures.len() - 1).min(16);
    let seconds = (JOB_BACKOFF_SECONDS << doublings).min(JOB_BACKOFF_SECONDS_MAX);
    Some(add_seconds(last_failure, seconds))
}

/// When a pod's last container ended. For a pod that never ran, this is its creation time.
fn end_time(pod: &Pod) -> Option<Time> {
    let container_ends =
        container_statuses(pod).filter_map(|container| container.state.terminated.as_ref()?.finished_at);
    container_ends.max().or(pod.metadata.creation_timestamp)
}

/// Creates up to `missing` pods, for the lowest free indexes if the Job has indexes. Returns their number.
fn create_pods(step: &mut Step<'_>, tally: &Tally, busy_indexes: &BTreeSet<i64>, missing: usize) -> usize {
    let job = step.owner.object;
    let mut created = 0;
    let mut search_from = 0;

    while created < missing {
        let mut index = None;
        if is_indexed(job) {
            let free_index = first_free_index(tally, busy_indexes, search_from);
            if free_index >= job.int("spec.completions") {
                break;
            }
            index = Some(free_index);
            search_from = free_index + 1;
        }

        if !step.create_pod(new_pod(step, tally, index, created)) {
            break;
        }
        created += 1;
    }
    created
}

/// The first index from `index` on that needs a pod. It skips whole intervals, since there may be millions of indexes.
fn first_free_index(tally: &Tally, busy_indexes: &BTreeSet<i64>, mut index: i64) -> i64 {
    loop {
        if let Some(last) = tally.completed_indexes.interval_end(index).or(tally.failed_indexes.interval_end(index)) {
            index = last + 1;
        } else if busy_indexes.contains(&index) {
            index += 1;
        } else {
            return index;
        }
    }
}

/// Builds a pod from the template. Its name is derived from `position`, which must differ for each pod of a step.
fn new_pod(step: &Step<'_>, tally: &Tally, index: Option<i64>, position: usize) -> Value {
    let job = step.owner;

    // A long Job name is shortened, so that the index still fits into the pod's name.
    let suffix = index.map_or("-".to_owned(), |index| format!("-{index}-"));
    let job_name: String = job.name().chars().take(NAME_BEGIN_CHARS_MAX - suffix.len()).collect();
    let prefix = format!("{job_name}{suffix}");

    let mut pod = step.instantiate(job.at("spec.template"), &step.generate_pod_name(&prefix, position));
    pod.set("metadata.generateName", prefix);
    tracking::add_finalizer(&mut pod);
    if let Some(index) = index {
        assign_index(&mut pod, &job, tally, index);
    }
    pod
}

/// Tells a pod its index: in its host name, a label, an annotation, and a variable of each container.
fn assign_index(pod: &mut Value, job: &Value, tally: &Tally, index: i64) {
    pod.fill("spec.hostname", format!("{}-{index}", job.name()));
    fields::set_label(pod, INDEX, index.to_string());
    fields::set_annotation(pod, INDEX, index.to_string());
    if limits_failures_per_index(job) {
        let failures = tally.failures_by_index.get(&index).copied().unwrap_or(0);
        fields::set_annotation(pod, INDEX_FAILURE_COUNT, failures.to_string());
    }

    let variable = json!({
        "name": "JOB_COMPLETION_INDEX",
        "valueFrom": {"fieldRef": {"fieldPath": format!("metadata.labels['{INDEX}']")}},
    });
    for path in ["spec.initContainers", "spec.containers"] {
        for container in pod.items_mut(path) {
            let is_defined = container.items("env").iter().any(|defined| defined["name"] == variable["name"]);
            if !is_defined {
                container.push("env", variable.clone());
            }
        }
    }
}
