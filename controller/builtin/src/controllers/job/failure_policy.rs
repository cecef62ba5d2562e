//! Finds the rule of a Job's `podFailurePolicy` that applies to a failed pod.

use super::tracking::container_statuses;
use mechi_model::json::Json;
use mechi_model::types::pod::Pod;
use serde_json::Value;

/// What the failure of a pod means for its Job.
#[derive(PartialEq, Eq)]
pub(super) enum Action {
    /// It counts against the backoff limits.
    Count,
    Ignore,
    /// The pod's index is not tried again.
    FailIndex,
    /// The whole Job fails, with this message.
    FailJob(String),
}

/// The action of the first rule that a failed pod matches. Without one, the failure counts.
pub(super) fn action_for(job: &Value, pod: &Pod) -> Action {
    for (position, rule) in job.items("spec.podFailurePolicy.rules").iter().enumerate() {
        let Some(cause) = match_exit_codes(rule, pod).or_else(|| match_conditions(rule, pod)) else { continue };
        return match rule.text("action") {
            "Ignore" => Action::Ignore,
            "FailIndex" => Action::FailIndex,
            "FailJob" => Action::FailJob(format!("{cause} matching FailJob rule at index {position}")),
            _ => Action::Count,
        };
    }
    Action::Count
}

/// Describes the first container whose exit code matches the rule's `onExitCodes`.
fn match_exit_codes(rule: &Value, pod: &Pod) -> Option<String> {
    let requirement = &rule["onExitCodes"];
    if !requirement.is_object() {
        return None;
    }

    for container in container_statuses(pod) {
        let Some(terminated) = &container.state.terminated else { continue };
        let code = terminated.exit_code;
        let is_other_container = requirement.has("containerName") && requirement["containerName"] != container.name;
        if code == 0 || is_other_container {
            continue;
        }

        let is_listed = requirement.items("values").contains(&code.into());
        let matches = if requirement["operator"] == "In" { is_listed } else { !is_listed };
        if matches {
            let pod_name = qualified_name(pod);
            return Some(format!("Container {} for pod {pod_name} failed with exit code {code}", container.name));
        }
    }
    None
}

/// Describes the first condition of a pod that matches the rule's `onPodConditions`.
fn match_conditions(rule: &Value, pod: &Pod) -> Option<String> {
    let patterns = rule.items("onPodConditions");
    let condition = pod.status.conditions.iter().find(|condition| {
        patterns.iter().any(|pattern| pattern["type"] == condition.r#type && pattern["status"] == condition.status)
    })?;
    Some(format!("Pod {} has condition {}", qualified_name(pod), condition.r#type))
}

fn qualified_name(pod: &Pod) -> String {
    format!("{}/{}", pod.metadata.namespace, pod.metadata.name)
}
