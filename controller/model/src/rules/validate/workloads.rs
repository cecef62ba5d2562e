//! The rules of workloads and autoscalers that concern several fields.

use super::formats::{passes, share_of};
use super::place::{Check, Place, except};
use crate::json::Json;
use crate::rules::names;
use crate::rules::table::by_name;
use crate::types::selector::{LabelSelector, Labels};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::HashSet;

pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    not_empty_selector selects_template selects_by_labels progress_deadline makes_progress surges_or_replaces not_zero
    stateful_set_update generated_selector indexed_name job_update job_restart_policy failure_rules exit_codes
    success_rules replica_bounds scale_target api_version
};

fn not_empty_selector(selector: &Place<'_>) {
    if !selector.has("matchLabels") && !selector.has("matchExpressions") {
        selector.invalid(&format!("empty selector is invalid for {}", selector.report.kind.to_lowercase()));
    }
}

fn selects(selector: &Value, labels: &Value) -> bool {
    let labels = Labels::deserialize(labels).unwrap_or_default();
    LabelSelector::deserialize(selector).is_ok_and(|selector| selector.matches(&labels))
}

fn must_select(selector: &Value, spec: &Place<'_>) {
    let labels = spec.field("template.metadata.labels");
    labels.must(selects(selector, &labels), "`selector` does not match template `labels`");
}

fn selects_template(spec: &Place<'_>) {
    if spec.has("selector") {
        must_select(&spec["selector"], spec);
    }
}

fn selects_by_labels(spec: &Place<'_>) {
    if spec.has("template") {
        must_select(&json!({"matchLabels": spec["selector"]}), spec);
    }
}

fn progress_deadline(spec: &Place<'_>) {
    let seconds = spec.field("progressDeadlineSeconds");
    seconds.must(seconds.int("") > spec.int("minReadySeconds"), "must be greater than minReadySeconds");
}

fn makes_progress(bounds: &Place<'_>) {
    let unavailable = bounds.field("maxUnavailable");
    unavailable
        .must(share_of(&unavailable) != 0 || share_of(&bounds["maxSurge"]) != 0, "may not be 0 when `maxSurge` is 0");
}

fn surges_or_replaces(bounds: &Place<'_>) {
    match (share_of(&bounds["maxUnavailable"]), share_of(&bounds["maxSurge"])) {
        (0, 0) => bounds.field("maxUnavailable").required("cannot be 0 when maxSurge is 0"),
        (0, _) | (_, 0) => {}
        _ => bounds.field("maxSurge").invalid("may not be set when maxUnavailable is non-zero"),
    }
}

fn not_zero(share: &Place<'_>) {
    share.must(share_of(share) != 0, "cannot be 0");
}

fn stateful_set_update(spec: &Place<'_>) {
    const MUTABLE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];
    if spec.is_changed() && except(spec, &MUTABLE) != except(spec.old, &MUTABLE) {
        spec.forbidden(&format!(
            "updates to statefulset spec for fields other than '{}' are forbidden",
            MUTABLE.join("', '")
        ));
    }
}

/// Unless its author takes the responsibility, a job selects only its own pods.
fn generated_selector(job: &Place<'_>) {
    if job.is("spec.manualSelector") {
        return;
    }
    let mut generated = json!({});
    for prefix in ["", "batch.kubernetes.io/"] {
        for (name, value) in [("controller-uid", job.at("metadata.uid")), ("job-name", job.at("metadata.name"))] {
            let name = format!("{prefix}{name}");
            let label = job.key("spec.template.metadata.labels", &name);
            label.must(*label == *value, "must be the job's own");
            generated[&name] = value.clone();
        }
    }
    let selector = job.field("spec.selector");
    selector.must(selects(&selector, &generated), "`selector` not auto-generated");
}

fn indexed_name(job: &Place<'_>) {
    let completions = job.int("spec.completions");
    if job.text("spec.completionMode") == "Indexed" && completions > 0 {
        let is_valid = passes(&format!("{}-{}", job.name(), completions - 1), names::label);
        job.field("metadata.name")
            .must(is_valid, "with the last index appended, it must be a DNS label: a pod's host name");
    }
}

fn job_update(spec: &Place<'_>) {
    let (completions, template) = (spec.field("completions"), spec.field("template"));
    if spec["completionMode"] != "Indexed" {
        completions.immutable();
    } else if completions.is_changed() {
        completions.must(*completions == spec["parallelism"], "can only be modified in tandem with spec.parallelism");
    }
    // A suspended job that never ran may still be placed and sized.
    let is_waiting = spec.old.is("suspend") && !spec.root().has("status.startTime");
    let fixed = |template: &Value| {
        let mut pod =
            except(&template["spec"], &["nodeSelector", "tolerations", "schedulingGates", "affinity.nodeAffinity"]);
        if pod.entries("affinity").next().is_none() {
            pod.set("affinity", Value::Null);
        }
        for list in ["containers", "initContainers"] {
            pod.items_mut(list).iter_mut().for_each(|container| container.set("resources", Value::Null));
        }
        (pod, except(&template["metadata"], &["labels", "annotations"]))
    };
    if template.is_changed() && !(is_waiting && fixed(&template) == fixed(template.old)) {
        template.immutable();
    }
}

fn job_restart_policy(spec: &Place<'_>) {
    let policy = spec.field("template.spec.restartPolicy");
    match policy.str() {
        "Always" | "" => policy.required("valid values: \"OnFailure\", \"Never\""),
        "OnFailure" => {
            policy.must(!spec.has("podFailurePolicy"), "only \"Never\" is supported when podFailurePolicy is specified")
        }
        _ => {}
    }
}

fn failure_rules(spec: &Place<'_>) {
    let containers = ["template.spec.containers", "template.spec.initContainers"].map(|list| spec.items(list));
    let names: HashSet<&Value> = containers.into_iter().flatten().map(|container| &container["name"]).collect();
    for rule in spec.each("podFailurePolicy.rules") {
        let (action, name) = (rule.field("action"), rule.field("onExitCodes.containerName"));
        action.must(
            action.str() != "FailIndex" || spec.has("backoffLimitPerIndex"),
            "requires the backoffLimitPerIndex to be set",
        );
        name.must(
            name.is_null() || names.contains(name.value),
            "must be one of the container or initContainer names in the pod template",
        );
    }
}

fn exit_codes(requirement: &Place<'_>) {
    for code in requirement.each("values").filter(|_| requirement["operator"] == "In") {
        code.must(*code != 0, "must not be 0 for the In operator");
    }
    let values = requirement.field("values");
    values.must(values.items("").is_sorted_by_key(|code| code.int("")), "must be ordered");
}

fn success_rules(spec: &Place<'_>) {
    let completions = spec.int("completions");
    for rule in spec.each("successPolicy.rules") {
        let indexes = rule.field("succeededIndexes");
        let most = if indexes.is_null() { Some(completions) } else { count_indexes(indexes.str(), completions) };
        indexes.must(most.is_some(), "must be increasing indexes and ranges below spec.completions, such as \"0,2-4\"");
        let count = rule.field("succeededCount");
        count
            .must(most.is_none_or(|most| count.int("") <= most), "must be less than or equal to the number of indexes");
    }
}

/// The number of indexes in a text such as `0,2-4`; `None` unless they increase and are below `end`.
fn count_indexes(text: &str, end: i64) -> Option<i64> {
    let (mut count, mut next) = (0, 0);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (first.parse::<i64>().ok()?, last.parse::<i64>().ok()?);
        if first < next || last >= end || part.contains('-') && last <= first {
            return None;
        }
        (count, next) = (count + last - first + 1, last + 1);
    }
    Some(count)
}

fn replica_bounds(spec: &Place<'_>) {
    let (least, most) = (spec.field("minReplicas"), spec.field("maxReplicas"));
    most.must(most.int("") >= least.int(""), "must be greater than or equal to `minReplicas`");
    let needs_no_pod = |metric: &Value| matches!(metric.text("type"), "Object" | "External");
    if *least == 0 && !spec.items("metrics").iter().any(needs_no_pod) {
        spec.field("metrics")
            .forbidden("must specify at least one Object or External metric to support scaling to zero replicas");
    }
}

fn scale_target(target: &Place<'_>) {
    let version = target.field("apiVersion");
    let has_group = version.str().split_once('/').is_some_and(|(group, _)| !group.is_empty());
    version.must(has_group || target["kind"] == "ReplicationController", "apiVersion must specify API group");
}

fn api_version(at: &Place<'_>) {
    at.must(at.str().matches('/').count() <= 1, "must be <group>/<version> or <version>");
}
