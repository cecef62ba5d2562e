//! What an update may change in a pod's spec. A node may already run the pod, so most of the spec is immutable.

use super::place::{Check, Place, without_fields};
use crate::json::Json;
use crate::rules::prepare;
use crate::rules::table::by_name;
use serde_json::Value;
use std::collections::HashSet;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name!(pod_update);

const IMMUTABLE: &str = "pod updates may not change fields other than `spec.containers[*].image`,\
    `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing \
    tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

fn pod_update(spec: &Place<'_>) {
    if !spec.is_changed() {
        return;
    }

    deadline_only_shrinks(spec);
    tolerations_only_grow(spec);
    gates_only_shrink(spec);
    let mut mutable = vec!["activeDeadlineSeconds", "tolerations", "schedulingGates"];

    if spec.report.subresource == "binding" && !spec.old.has("nodeName") {
        mutable.push("nodeName");
    }

    // A pod with scheduling gates has not been scheduled yet, so its node constraints may still be tightened.
    if !spec.old.items("schedulingGates").is_empty() {
        node_selector_only_grows(spec);
        node_affinity_only_narrows(spec);
        mutable.extend(["nodeSelector", "affinity.nodeAffinity"]);
    }

    if immutable_part(spec, &mutable) != immutable_part(spec.old, &mutable) {
        spec.forbidden(IMMUTABLE);
    }
}

fn deadline_only_shrinks(spec: &Place<'_>) {
    let deadline = spec.field("activeDeadlineSeconds");
    if !deadline.old.is_null() {
        let is_not_later = !deadline.is_null() && deadline.as_int() <= deadline.old.as_int();
        deadline.must(is_not_later, "must be less than or equal to previous value");
    }
}

fn tolerations_only_grow(spec: &Place<'_>) {
    let without_seconds = |list: &Value| -> HashSet<Value> {
        list.as_items().iter().map(|toleration| without_fields(toleration, &["tolerationSeconds"])).collect()
    };

    let tolerations = spec.field("tolerations");
    if !without_seconds(tolerations.old).is_subset(&without_seconds(tolerations.value)) {
        tolerations.forbidden("existing toleration can not be modified except its tolerationSeconds");
    }
}

fn gates_only_shrink(spec: &Place<'_>) {
    let old_gates: HashSet<&Value> = spec.old.items("schedulingGates").iter().collect();
    for gate in spec.each("schedulingGates") {
        if !old_gates.contains(gate.value) {
            gate.field("name").forbidden("only deletion is allowed, but found new scheduling gate");
        }
    }
}

fn node_selector_only_grows(spec: &Place<'_>) {
    let selector = spec.field("nodeSelector");
    let keeps_labels = selector.old.as_entries().all(|(key, value)| selector[key] == *value);
    selector.must(keeps_labels, "only additions to spec.nodeSelector are allowed (no mutations or deletions)");
}

/// An update may add requirements to existing terms, but no new terms. Terms are alternatives, so a new term would
/// allow more nodes.
fn node_affinity_only_narrows(spec: &Place<'_>) {
    let terms = spec.field("affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms");
    let new_terms = terms.as_items();
    let old_terms = terms.old.as_items();
    if old_terms.is_empty() {
        return;
    }

    let extends = |(new, old): (&Value, &Value)| {
        ["matchExpressions", "matchFields"].iter().all(|list| new.items(list).starts_with(old.items(list)))
    };
    let only_narrows = new_terms.len() == old_terms.len() && new_terms.iter().zip(old_terms).all(extends);
    terms.must(only_narrows, "only additions to existing terms are allowed (no mutations or deletions)");
}

/// A pod's spec without its images and the `mutable` fields.
fn immutable_part(spec: &Value, mutable: &[&str]) -> Value {
    // A controller may have stored the pod without the fields that admission adds. Add them before comparing, so that
    // they do not look like a change.
    let mut pod = Value::from_iter([("spec", spec.clone())]);
    prepare::admit_pod(&mut pod);
    prepare::complete_pod(&mut pod);

    spec_without(&pod["spec"], mutable, "image")
}

/// A copy of a pod's spec without some of its fields, and without one field of each container.
pub(super) fn spec_without(spec: &Value, paths: &[&str], container_field: &str) -> Value {
    let mut rest = without_fields(spec, paths);
    for list in ["containers", "initContainers"] {
        for container in rest.items_mut(list) {
            container.set(container_field, Value::Null);
        }
    }

    // If `affinity` is now empty, remove it, so that the spec compares equal to a spec without affinity.
    if rest.entries("affinity").next().is_none() {
        rest.set("affinity", Value::Null);
    }
    rest
}
