//! The columns of pods.
//!
//! A *sidecar* is an init container that keeps running alongside the pod's regular containers. The columns Ready and
//! Restarts treat it as a regular container. Restarts of other init containers are shown only until the pod is
//! initialized.

use super::cells::{AroundAge, cells, nonempty_or};
use super::{duration, seconds_since};
use mechi_model::json::Json;
use serde_json::Value;

pub(super) fn pod(pod: &Value) -> AroundAge {
    let init = InitProgress::new(pod);

    AroundAge {
        before: cells![("Ready", ready(pod, &init)), ("Status", pod_status(pod)), ("Restarts", restarts(pod, &init))],
        after: cells![
            wide("IP", nonempty_or(pod.text("status.podIP"), "<none>")),
            wide("Node", nonempty_or(pod.text("spec.nodeName"), "<none>")),
            wide("Nominated Node", nonempty_or(pod.text("status.nominatedNodeName"), "<none>")),
            wide("Readiness Gates", readiness_gates(pod)),
        ],
    }
}

/// How far a pod has come through its init containers, which start one after the other.
struct InitProgress<'a> {
    /// The statuses of the leading init containers that have succeeded, or are sidecars that have started.
    done: &'a [Value],
    /// The status of the first init container that is not done. In an initialized pod, this can be a stopped sidecar.
    current: Option<&'a Value>,
    /// Whether the pod's containers still wait for `current`.
    is_initializing: bool,
}

impl<'a> InitProgress<'a> {
    fn new(pod: &'a Value) -> Self {
        let is_done = |status: &Value| {
            let has_succeeded = *status.at("state.terminated.exitCode") == 0;
            has_succeeded || (is_sidecar(pod, status) && status.is("started"))
        };

        let statuses = pod.items("status.initContainerStatuses");
        let done_count = statuses.iter().take_while(|status| is_done(status)).count();
        let current = statuses.get(done_count);
        let is_initializing = current.is_some() && !holds(pod, "Initialized");
        Self { done: &statuses[..done_count], current, is_initializing }
    }

    /// Describes the init container that is not done, if there is one.
    fn status(&self, pod: &Value) -> Option<String> {
        let text = match state_reason(self.current?) {
            "" | "PodInitializing" => format!("Init:{}/{}", self.done.len(), pod.items("spec.initContainers").len()),
            reason => format!("Init:{reason}"),
        };
        Some(text)
    }
}

/// Whether the status of an init container is that of a sidecar.
fn is_sidecar(pod: &Value, status: &Value) -> bool {
    let specs = pod.items("spec.initContainers");
    specs.iter().any(|spec| spec["name"] == status["name"] && spec["restartPolicy"] == "Always")
}

fn holds(pod: &Value, condition: &str) -> bool {
    pod.condition(condition)["status"] == "True"
}

fn ready(pod: &Value, init: &InitProgress<'_>) -> String {
    let sidecars = pod.items("spec.initContainers").iter().filter(|spec| spec["restartPolicy"] == "Always");
    let total = pod.items("spec.containers").len() + sidecars.count();

    let started_sidecars = init.done.iter().filter(|status| status.is("started") && is_sidecar(pod, status));
    let statuses = started_sidecars.chain(pod.items("status.containerStatuses"));
    let ready_count = statuses.filter(|status| status.is("ready")).count();
    format!("{ready_count}/{total}")
}

/// Returns the number of restarts, and how long ago the last one was.
fn restarts(pod: &Value, init: &InitProgress<'_>) -> String {
    let mut statuses: Vec<&Value> = init.done.iter().chain(init.current).collect();
    if !init.is_initializing {
        statuses.retain(|status| is_sidecar(pod, status));
        statuses.extend(pod.items("status.containerStatuses"));
    }

    let count: i64 = statuses.iter().map(|status| status.int("restartCount")).sum();
    let ages = statuses.iter().filter_map(|status| seconds_since(status.at("lastState.terminated.finishedAt")));
    match ages.min() {
        Some(seconds) if count > 0 => format!("{count} ({} ago)", duration(seconds)),
        _ => count.to_string(),
    }
}

/// Returns a pod's state in one word.
pub(crate) fn pod_status(pod: &Value) -> String {
    let phase = pod.text("status.phase");
    if pod.is_terminating() && matches!(phase, "Pending" | "Running") {
        return "Terminating".to_owned();
    }
    if pod.has("spec.schedulingGates") {
        return "SchedulingGated".to_owned();
    }

    let init = InitProgress::new(pod);
    if !init.is_initializing
        && let Some(reason) = containers_reason(pod)
    {
        return reason.to_owned();
    }
    init.status(pod).unwrap_or_else(|| nonempty_or(pod.text("status.reason"), phase).to_owned())
}

/// Returns the reason of the first waiting or terminated container. The reason `Completed` is overridden if another
/// container is still running or has failed.
fn containers_reason(pod: &Value) -> Option<&str> {
    let statuses = pod.items("status.containerStatuses");
    let reason = statuses.iter().map(state_reason).find(|reason| !reason.is_empty())?;
    if reason != "Completed" {
        return Some(reason);
    }

    let has_running = statuses.iter().any(|status| status.is("ready") && status.has("state.running"));
    if has_running && holds(pod, "Ready") {
        return Some("Running");
    }

    let failed = statuses.iter().find(|status| status.int("state.terminated.exitCode") != 0);
    match failed {
        Some(failed) => Some(nonempty_or(state_reason(failed), "Error")),
        None if has_running => Some("NotReady"),
        None => Some(reason),
    }
}

/// Returns the reason why a container is waiting or terminated, or an empty string if it is running.
fn state_reason(status: &Value) -> &str {
    nonempty_or(status.text("state.waiting.reason"), status.text("state.terminated.reason"))
}

fn readiness_gates(pod: &Value) -> String {
    let gates = pod.items("spec.readinessGates");
    if gates.is_empty() {
        return "<none>".to_owned();
    }

    let open_count = gates.iter().filter(|gate| holds(pod, gate.text("conditionType"))).count();
    format!("{open_count}/{}", gates.len())
}
