//! The rules of workloads and autoscalers that concern several fields.

use super::formats::int_or_percent_number;
use super::place::{Check, Place, without_fields};
use super::pod_updates::spec_without;
use crate::json::Json;
use crate::rules::names::{self, passes};
use crate::rules::table::by_name;
use crate::types::selector::{LabelSelector, Labels};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::HashSet;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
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

/// The selector of a ReplicationController is a plain map of labels.
fn selects_by_labels(spec: &Place<'_>) {
    if spec.has("template") {
        must_select(&json!({"matchLabels": spec["selector"]}), spec);
    }
}

fn progress_deadline(spec: &Place<'_>) {
    let seconds = spec.field("progressDeadlineSeconds");
    seconds.must(seconds.as_int() > spec.int("minReadySeconds"), "must be greater than minReadySeconds");
}

/// A Deployment's rolling update must be allowed to add a pod or to remove one.
fn makes_progress(bounds: &Place<'_>) {
    let unavailable = bounds.field("maxUnavailable");
    if int_or_percent_number(&bounds["maxSurge"]) == 0 {
        unavailable.must(int_or_percent_number(&unavailable) != 0, "may not be 0 when `maxSurge` is 0");
    }
}

/// A DaemonSet's rolling update either starts the new pod first or stops the old pod first.
fn surges_or_replaces(bounds: &Place<'_>) {
    match (int_or_percent_number(&bounds["maxUnavailable"]), int_or_percent_number(&bounds["maxSurge"])) {
        (0, 0) => bounds.field("maxUnavailable").required("cannot be 0 when maxSurge is 0"),
        (0, _) | (_, 0) => {}
        _ => bounds.field("maxSurge").invalid("may not be set when maxUnavailable is non-zero"),
    }
}

fn not_zero(share: &Place<'_>) {
    share.must(int_or_percent_number(share) != 0, "cannot be 0");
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

    if spec.is_changed() && without_fields(spec, &MUTABLE) != without_fields(spec.old, &MUTABLE) {
        spec.forbidden(&format!(
            "updates to statefulset spec for fields other than '{}' are forbidden",
            MUTABLE.join("', '")
        ));
    }
}

/// Unless `manualSelector` is set, a job must use the generated labels and selector, which match only its own pods.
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

/// The pods of an indexed job get the host name `<job name>-<index>`, which must be a valid DNS label.
fn indexed_name(job: &Place<'_>) {
    let completions = job.int("spec.completions");
    if job.text("spec.completionMode") == "Indexed" && completions > 0 {
        let last_host_name = format!("{}-{}", job.name(), completions - 1);
        let detail = "with the last index appended, it must be a DNS label: a pod's host name";
        job.field("metadata.name").must(passes(&last_host_name, names::label), detail);
    }
}

fn job_update(spec: &Place<'_>) {
    let completions = spec.field("completions");
    if spec["completionMode"] != "Indexed" {
        completions.immutable();
    } else if completions.is_changed() {
        completions.must(*completions == spec["parallelism"], "can only be modified in tandem with spec.parallelism");
    }

    let template = spec.field("template");
    if !template.is_changed() {
        return;
    }

    // A suspended job that has never run may still change its node constraints and resources.
    let has_never_run = spec.old.is("suspend") && !spec.root().has("status.startTime");
    let is_allowed = has_never_run && without_placement(&template) == without_placement(template.old);
    if !is_allowed {
        template.immutable();
    }
}

/// A job's template without its labels and annotations, its constraints on nodes, and its containers' resources.
fn without_placement(template: &Value) -> Value {
    let placement = ["nodeSelector", "tolerations", "schedulingGates", "affinity.nodeAffinity"];
    json!({
        "metadata": without_fields(&template["metadata"], &["labels", "annotations"]),
        "spec": spec_without(&template["spec"], &placement, "resources"),
    })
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
    let containers = spec.items("template.spec.containers").iter().chain(spec.items("template.spec.initContainers"));
    let container_names: HashSet<&Value> = containers.map(|container| &container["name"]).collect();

    for rule in spec.each("podFailurePolicy.rules") {
        let action = rule.field("action");
        if action.str() == "FailIndex" {
            action.must(spec.has("backoffLimitPerIndex"), "requires the backoffLimitPerIndex to be set");
        }

        let name = rule.field("onExitCodes.containerName");
        if !name.is_null() {
            let detail = "must be one of the container or initContainer names in the pod template";
            name.must(container_names.contains(name.value), detail);
        }
    }
}

fn exit_codes(requirement: &Place<'_>) {
    let codes = requirement.field("values");
    if requirement["operator"] == "In" {
        for code in codes.each_item() {
            code.must(*code != 0, "must not be 0 for the In operator");
        }
    }
    codes.must(codes.as_items().is_sorted_by_key(|code| code.as_int()), "must be ordered");
}

fn success_rules(spec: &Place<'_>) {
    let completions = spec.int("completions");
    for rule in spec.each("successPolicy.rules") {
        let indexes = rule.field("succeededIndexes");
        let index_count = if indexes.is_null() { Some(completions) } else { count_indexes(indexes.str(), completions) };
        let Some(index_count) = index_count else {
            indexes.invalid("must be increasing indexes and ranges below spec.completions, such as \"0,2-4\"");
            continue;
        };

        let count = rule.field("succeededCount");
        count.must(count.as_int() <= index_count, "must be less than or equal to the number of indexes");
    }
}

/// The number of indexes in a text such as `0,2-4`; `None` unless they increase and are below `end`.
fn count_indexes(text: &str, end: i64) -> Option<i64> {
    if text.is_empty() {
        return Some(0);
    }

    let mut count = 0;
    let mut lowest_allowed = 0;
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: i64 = first.parse().ok()?;
        let last: i64 = last.parse().ok()?;

        let is_bad_range = part.contains('-') && last <= first;
        if is_bad_range || first < lowest_allowed || last >= end {
            return None;
        }
        count += last - first + 1;
        lowest_allowed = last + 1;
    }
    Some(count)
}

fn replica_bounds(spec: &Place<'_>) {
    let max = spec.field("maxReplicas");
    max.must(max.as_int() >= spec.int("minReplicas"), "must be greater than or equal to `minReplicas`");

    // With zero replicas there are no pod metrics, so scaling up again requires an Object or External metric.
    let needs_no_pod = |metric: &Value| matches!(metric.text("type"), "Object" | "External");
    if spec["minReplicas"] == 0 && !spec.items("metrics").iter().any(needs_no_pod) {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        spec.field("metrics").forbidden(detail);
    }
}

fn scale_target(target: &Place<'_>) {
    let version = target.field("apiVersion");
    let has_group = version.str().split_once('/').is_some_and(|(group, _)| !group.is_empty());
    version.must(has_group || target["kind"] == "ReplicationController", "apiVersion must specify API group");
}

fn api_version(place: &Place<'_>) {
    place.must(place.str().matches('/').count() <= 1, "must be <group>/<version> or <version>");
}
