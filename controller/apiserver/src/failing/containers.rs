//! Explains a pod by what its kubelet reports: the states of its containers, its events, and the end of a log.

use super::Problem;
use crate::ApiServer;
use crate::limits::{FAILING_CHARACTERS_MAX, FAILING_LINES_MAX, FAILING_LOG_WAIT_MAX};
use crate::limits::{KUBELET_MESSAGE_BYTES_MAX, LOOP_RESTARTS_MIN, LOOP_SECONDS_MAX};
use crate::print::seconds_since;
use mechi_model::json::Json;
use serde_json::Value;

/// The reasons for which a container waits for its image.
const PULL_FAILURES: [&str; 5] =
    ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName", "RegistryUnavailable"];

/// The log that tells why a container has ended.
pub(super) struct Log {
    container: String,
    /// Whether the container was started again since.
    is_previous: bool,
}

/// What is wrong with a pod on a node that is not simulated; `None` if its kubelet reports nothing.
///
/// - Shape: `warnings` are the pod's events of the type Warning, the newest first.
pub(super) fn explain(pod: &Value, warnings: &[&Value]) -> Option<Problem> {
    let lists = [("initContainers", "initContainerStatuses"), ("containers", "containerStatuses")];
    let mut all = lists.into_iter().flat_map(|(specs, statuses)| {
        let status = move |spec: &Value| pod["status"].items(statuses).iter().find(|one| one["name"] == spec["name"]);
        pod["spec"].items(specs).iter().filter_map(move |spec| Some((specs, spec, status(spec)?)))
    });
    let of_container = all.find_map(|(list, spec, status)| {
        let path = format!("spec.{list}{{{}}}", spec.text("name"));
        let is_probe =
            |event: &&&Value| event["reason"] == "Unhealthy" && event.text("involvedObject.fieldPath") == path;
        container(
            spec,
            status,
            &warnings.iter().filter(is_probe).map(|event| event.text("message")).collect::<Vec<_>>(),
        )
    });
    let mut problem = of_container.or_else(|| {
        // A volume or the network keeps all containers from being created.
        let event = warnings.iter().find(|event| event["reason"] != "FailedScheduling");
        let mut statuses = lists.iter().flat_map(|(_, statuses)| pod["status"].items(statuses));
        let has_begun = pod.text("status.phase") != "Pending" || statuses.any(|one| one.has("state.running"));
        let event = event.filter(|_| !has_begun)?;
        let reason = format!("{}: {}", shown(event.text("reason")), shown(event.text("message")));
        Some(Problem::new(reason, &Value::Null, super::DESCRIBE))
    })?;
    problem.since = pod.condition("Ready")["lastTransitionTime"].clone();
    Some(problem)
}

/// `probes` are the messages of the container's failed probes, the newest first.
fn container(spec: &Value, status: &Value, probes: &[&str]) -> Option<Problem> {
    let (name, waits) = (spec.text("name"), status.text("state.waiting.reason"));
    let problem = |reason, next: &str| Some(Problem::new(reason, &Value::Null, next));
    let message = shown(status.text("state.waiting.message"));
    if PULL_FAILURES.contains(&waits) {
        let reason = format!("{waits}: container {name} lacks its image {}: {message}", shown(spec.text("image")));
        return problem(reason, "check the image's name, its registry, and the pod's imagePullSecrets");
    }
    if !["", "ContainerCreating", "PodInitializing", "CrashLoopBackOff"].contains(&waits) {
        return problem(format!("{}: container {name}: {message}", shown(waits)), super::DESCRIBE);
    }
    let probe = |kinds: &[&str]| probes.iter().find(|text| kinds.iter().any(|kind| text.starts_with(kind))).copied();
    let (restarts, is_running) = (status.int("restartCount"), status.has("state.running"));
    let end = status.at(if status.has("state.terminated") { "state.terminated" } else { "lastState.terminated" });
    let is_recent = seconds_since(&end["finishedAt"]).is_some_and(|seconds| seconds <= LOOP_SECONDS_MAX);
    let has_crashed = match is_running {
        // Between its crashes a container may be ready.
        true => is_recent && (restarts >= LOOP_RESTARTS_MIN || !status.is("ready") && end["reason"] == "OOMKilled"),
        false => !end.is_null() && (end.int("exitCode") != 0 || waits == "CrashLoopBackOff"),
    };
    if !has_crashed {
        let text = probe(&["Readiness", "Startup", "Liveness"]).filter(|_| is_running && !status.is("ready"))?;
        let next = format!("compare the probe with the log: kubectl logs OBJECT -c {name}");
        return problem(format!("container {name} is not ready: {}", shown(text)), &next);
    }
    // For a container that waits, the kubelet gives the log of its last run either way.
    let is_previous = !status.has("state.terminated");
    let mut next = format!("kubectl logs OBJECT -c {name}{}", if is_previous { " --previous" } else { "" });
    let mut how = format!("exited with code {}", end.int("exitCode"));
    if end["reason"] == "OOMKilled" {
        how = match spec.at("resources.limits.memory").as_str() {
            Some(limit) => format!("was killed for memory (OOMKilled) at its limit of {limit}"),
            None => "was killed for memory (OOMKilled), and has no limit".to_owned(),
        };
        next = format!("give container {name} more memory (resources.limits.memory), or make it use less");
    } else if let Some(text) = probe(&["Liveness", "Startup"]) {
        how = format!("{how}; {}", shown(text));
    } else if !end.text("message").is_empty() {
        how = format!("{how}: {}", shown(end.text("message")));
    }
    let state = [waits, end.text("reason"), "Error"].into_iter().find(|state| !state.is_empty()).unwrap_or_default();
    let reason = format!("{}, {restarts} restarts: container {name} {how}", shown(state));
    let log = Some(Log { container: name.to_owned(), is_previous });
    Some(Problem { log, ..Problem::new(reason, &Value::Null, &next) })
}

impl ApiServer {
    /// The last lines of a log, or one line that says why there are none.
    pub(super) async fn last_lines(&self, node: &Value, pod: &Value, log: &Log) -> Vec<String> {
        let (previous, bytes) = (log.is_previous, KUBELET_MESSAGE_BYTES_MAX);
        let parameters = format!("previous={previous}&tailLines={FAILING_LINES_MAX}&limitBytes={bytes}");
        let why =
            match tokio::time::timeout(FAILING_LOG_WAIT_MAX, self.read_log(node, pod, &log.container, &parameters))
                .await
            {
                Ok(Ok(bytes)) => {
                    let text = String::from_utf8_lossy(&bytes);
                    let lines: Vec<&str> = text.lines().collect();
                    return lines[lines.len().saturating_sub(FAILING_LINES_MAX)..]
                        .iter()
                        .map(|line| shown(line))
                        .collect();
                }
                Ok(Err(status)) => status.message,
                Err(_) => format!("no response within {FAILING_LOG_WAIT_MAX:?}"),
            };
        vec![format!("(the log cannot be read: {})", shown(&why))]
    }
}

/// The beginning of a text, in which no character steers a terminal.
pub(super) fn shown(text: &str) -> String {
    let mut characters = text.trim_end().chars();
    let mut shown = String::new();
    for character in characters.by_ref().take(FAILING_CHARACTERS_MAX) {
        match character {
            '"' | '\'' | '\\' => shown.push(character),
            '\t' => shown.push(' '),
            _ => shown.extend(character.escape_debug()),
        }
    }
    shown + if characters.next().is_some() { "…" } else { "" }
}
