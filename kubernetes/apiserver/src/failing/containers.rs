//! Explains why a pod is failing, from what its kubelet reports: container states, events, and the tail of a log.

use super::{DESCRIBE, Problem};
use crate::ApiServer;
use crate::limits::{FAILING_CHARACTERS_MAX, FAILING_LINES_MAX, FAILING_LOG_WAIT_MAX};
use crate::limits::{KUBELET_MESSAGE_BYTES_MAX, LOOP_RESTARTS_MIN, LOOP_SECONDS_MAX};
use crate::print::seconds_since;
use mechi_model::json::Json;
use serde_json::Value;

/// The reasons for which a container waits for its image.
const PULL_FAILURES: [&str; 5] =
    ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName", "RegistryUnavailable"];

/// Identifies the container log to show with a problem.
pub(super) struct Log {
    container: String,
    /// Whether to read the log of the previous run, as `kubectl logs --previous` does.
    is_previous: bool,
}

/// The lists of a pod's containers, by their names in its `spec` and in its `status`.
const CONTAINER_LISTS: [(&str, &str); 2] =
    [("initContainers", "initContainerStatuses"), ("containers", "containerStatuses")];

/// Returns what is wrong with a pod on a node that is not simulated, or `None` if its kubelet reports nothing.
///
/// `warnings` are the pod's events of the type Warning, the newest first.
pub(super) fn explain(pod: &Value, warnings: &[&Value]) -> Option<Problem> {
    let mut problem = first_container_problem(pod, warnings).or_else(|| setup_problem(pod, warnings))?;
    problem.since = pod.condition("Ready")["lastTransitionTime"].clone();
    Some(problem)
}

fn first_container_problem(pod: &Value, warnings: &[&Value]) -> Option<Problem> {
    for (spec_list, status_list) in CONTAINER_LISTS {
        for spec in pod["spec"].items(spec_list) {
            let statuses = pod["status"].items(status_list);
            let Some(status) = statuses.iter().find(|status| status["name"] == spec["name"]) else { continue };

            let field_path = format!("spec.{spec_list}{{{}}}", spec.text("name"));
            let failed_probes = warnings
                .iter()
                .filter(|event| event["reason"] == "Unhealthy" && event.text("involvedObject.fieldPath") == field_path)
                .map(|event| event.text("message"))
                .collect();

            let container = Container { spec, status, failed_probes };
            if let Some(problem) = container.problem() {
                return Some(problem);
            }
        }
    }
    None
}

/// Explains a pod none of whose containers has started, for example because a volume or the network is not ready.
fn setup_problem(pod: &Value, warnings: &[&Value]) -> Option<Problem> {
    let mut statuses = CONTAINER_LISTS.into_iter().flat_map(|(_, status_list)| pod["status"].items(status_list));
    let has_begun = pod.text("status.phase") != "Pending" || statuses.any(|status| status.has("state.running"));
    if has_begun {
        return None;
    }

    let event = warnings.iter().find(|event| event["reason"] != "FailedScheduling")?;
    let reason = format!("{}: {}", shown(event.text("reason")), shown(event.text("message")));
    Some(Problem::new(reason, DESCRIBE))
}

struct Container<'a> {
    spec: &'a Value,
    status: &'a Value,
    /// The messages of the container's failed probes, the newest first.
    failed_probes: Vec<&'a str>,
}

impl Container<'_> {
    fn problem(&self) -> Option<Problem> {
        if let Some(problem) = self.start_problem() {
            return Some(problem);
        }
        if self.has_crashed() { Some(self.crash_problem()) } else { self.readiness_problem() }
    }

    fn name(&self) -> &str {
        self.spec.text("name")
    }

    fn waiting_reason(&self) -> &str {
        self.status.text("state.waiting.reason")
    }

    /// Returns the container's most recent `terminated` state, or null if it has never terminated.
    fn last_termination(&self) -> &Value {
        let path = if self.status.has("state.terminated") { "state.terminated" } else { "lastState.terminated" };
        self.status.at(path)
    }

    /// Returns the message of the newest failed probe of these kinds.
    fn failed_probe(&self, kinds: &[&str]) -> Option<&str> {
        self.failed_probes.iter().copied().find(|message| kinds.iter().any(|kind| message.starts_with(kind)))
    }

    /// Explains a container that the kubelet cannot start.
    fn start_problem(&self) -> Option<Problem> {
        let waiting = self.waiting_reason();
        if matches!(waiting, "" | "ContainerCreating" | "PodInitializing" | "CrashLoopBackOff") {
            return None;
        }

        let name = self.name();
        let message = shown(self.status.text("state.waiting.message"));
        if PULL_FAILURES.contains(&waiting) {
            let image = shown(self.spec.text("image"));
            let reason = format!("{waiting}: container {name} lacks its image {image}: {message}");
            return Some(Problem::new(reason, "check the image's name, its registry, and the pod's imagePullSecrets"));
        }
        Some(Problem::new(format!("{}: container {name}: {message}", shown(waiting)), DESCRIBE))
    }

    fn has_crashed(&self) -> bool {
        let termination = self.last_termination();
        if !self.status.has("state.running") {
            return !termination.is_null()
                && (termination.int("exitCode") != 0 || self.waiting_reason() == "CrashLoopBackOff");
        }

        // A container in a crash loop is running between its crashes, and may even be ready, so look at its history.
        let has_ended_recently =
            seconds_since(&termination["finishedAt"]).is_some_and(|seconds| seconds <= LOOP_SECONDS_MAX);
        let is_looping = self.status.int("restartCount") >= LOOP_RESTARTS_MIN;
        let is_recovering_from_oom = termination["reason"] == "OOMKilled" && !self.status.is("ready");
        has_ended_recently && (is_looping || is_recovering_from_oom)
    }

    fn readiness_problem(&self) -> Option<Problem> {
        if !self.status.has("state.running") || self.status.is("ready") {
            return None;
        }

        let name = self.name();
        let probe = self.failed_probe(&["Readiness", "Startup", "Liveness"])?;
        let advice = format!("compare the probe with the log: kubectl logs OBJECT -c {name}");
        Some(Problem::new(format!("container {name} is not ready: {}", shown(probe)), &advice))
    }

    fn crash_problem(&self) -> Problem {
        let name = self.name();
        let termination = self.last_termination();
        let states = [self.waiting_reason(), termination.text("reason")];
        let state = states.into_iter().find(|state| !state.is_empty()).unwrap_or("Error");
        let restarts = self.status.int("restartCount");
        let reason = format!("{}, {restarts} restarts: container {name} {}", shown(state), self.describe_termination());

        // Also ask for the previous log of a waiting container. The kubelet returns the same log either way.
        let is_previous = !self.status.has("state.terminated");
        let advice = if termination["reason"] == "OOMKilled" {
            format!("give container {name} more memory (resources.limits.memory), or make it use less")
        } else {
            format!("kubectl logs OBJECT -c {name}{}", if is_previous { " --previous" } else { "" })
        };

        let log = Log { container: name.to_owned(), is_previous };
        Problem { log: Some(log), ..Problem::new(reason, &advice) }
    }

    fn describe_termination(&self) -> String {
        let termination = self.last_termination();
        if termination["reason"] == "OOMKilled" {
            return match self.spec.at("resources.limits.memory").as_str() {
                Some(limit) => format!("was killed for memory (OOMKilled) at its limit of {limit}"),
                None => "was killed for memory (OOMKilled), and has no limit".to_owned(),
            };
        }

        let exit = format!("exited with code {}", termination.int("exitCode"));
        match (self.failed_probe(&["Liveness", "Startup"]), termination.text("message")) {
            (Some(probe), _) => format!("{exit}; {}", shown(probe)),
            (None, "") => exit,
            (None, message) => format!("{exit}: {}", shown(message)),
        }
    }
}

impl ApiServer {
    /// Returns the last lines of a log, or one line that says why there are none.
    pub(super) async fn last_lines(&self, node: &Value, pod: &Value, log: &Log) -> Vec<String> {
        let parameters = format!(
            "previous={}&tailLines={FAILING_LINES_MAX}&limitBytes={KUBELET_MESSAGE_BYTES_MAX}",
            log.is_previous
        );
        let reading = self.read_log(node, pod, &log.container, &parameters);

        let why = match tokio::time::timeout(FAILING_LOG_WAIT_MAX, reading).await {
            Ok(Ok(bytes)) => return tail(&String::from_utf8_lossy(&bytes)),
            Ok(Err(status)) => status.message,
            Err(_) => format!("no response within {FAILING_LOG_WAIT_MAX:?}"),
        };
        vec![format!("(the log cannot be read: {})", shown(&why))]
    }
}

fn tail(log: &str) -> Vec<String> {
    let skipped = log.lines().count().saturating_sub(FAILING_LINES_MAX);
    log.lines().skip(skipped).map(shown).collect()
}

/// Prepares untrusted text for display: truncates it, and escapes terminal control characters.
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

    let is_cut = characters.next().is_some();
    if is_cut {
        shown.push('…');
    }
    shown
}
