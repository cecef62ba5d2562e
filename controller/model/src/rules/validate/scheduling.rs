//! The rules of the fields by which a pod chooses its node: tolerations, affinities and spread constraints.

use super::formats;
use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::names;
use crate::rules::table::by_name;
use std::collections::HashSet;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] =
    by_name!(toleration label_values_of_term node_requirement node_field label_keys);

fn toleration(toleration: &Place<'_>) {
    // Kubernetes reports an invalid `value` under the path of `operator`.
    let operator = toleration.field("operator");
    if operator.str() == "Exists" {
        let detail = "value must be empty when `operator` is 'Exists'";
        operator.with_value(&toleration["value"]).must(!toleration.has("value"), detail);
    } else {
        operator.check(toleration.text("value"), names::value);
        let detail = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
        operator.must(toleration.has("key"), detail);
    }

    if toleration.has("tolerationSeconds") {
        let effect = toleration.field("effect");
        effect.must(effect.str() == "NoExecute", "effect must be 'NoExecute' when `tolerationSeconds` is set");
    }
}

/// A node selector term must contain valid label values. As in Kubernetes, preferred terms are exempt.
fn label_values_of_term(term: &Place<'_>) {
    for requirement in term.each("matchExpressions") {
        for value in requirement.each("values") {
            formats::label_value(&value);
        }
    }
}

/// A requirement on a node's label has as many values as its operator takes.
fn node_requirement(requirement: &Place<'_>) {
    formats::qualified(&requirement.field("key"));

    let values = requirement.field("values");
    let count = values.as_items().len();
    match requirement.text("operator") {
        "In" | "NotIn" if count == 0 => values.required("must be specified when `operator` is 'In' or 'NotIn'"),
        "Exists" | "DoesNotExist" if count > 0 => {
            values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
        }
        "Gt" | "Lt" if count != 1 => values.required("must be specified single value when `operator` is 'Lt' or 'Gt'"),
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        _ => requirement.field("operator").invalid("not a valid selector operator"),
    }
}

/// A requirement in `matchFields` compares the node's name with one value.
fn node_field(requirement: &Place<'_>) {
    let key = requirement.field("key");
    key.must(key.str() == "metadata.name", "not a valid field selector key");

    let operator = requirement.field("operator");
    operator.must(matches!(operator.str(), "In" | "NotIn"), "not a valid selector operator");

    let values = requirement.field("values");
    if values.as_items().len() != 1 {
        values.required("must be only one value when `operator` is 'In' or 'NotIn' for node field selector");
    }
    for name in values.each_item() {
        formats::subdomain(&name);
    }
}

/// A key in `matchLabelKeys` must not also appear in the selector or in `mismatchLabelKeys`.
///
/// When a pod is created, the server itself adds each such key to the selector before validation. A key is therefore
/// only an error if it appears in the selector twice.
fn label_keys(term: &Place<'_>) {
    if !term.has("matchLabelKeys") {
        return;
    }

    let mut in_selector: HashSet<&str> =
        term.entries("labelSelector.matchLabels").map(|(key, _)| key.as_str()).collect();
    let mut repeated = HashSet::new();
    for requirement in term.items("labelSelector.matchExpressions") {
        let key = requirement.text("key");
        if !in_selector.insert(key) {
            repeated.insert(key);
        }
    }

    let mismatched: HashSet<&str> = term.texts("mismatchLabelKeys").into_iter().collect();
    for key in term.each("matchLabelKeys") {
        key.must(!repeated.contains(key.str()), "exists in both matchLabelKeys and labelSelector");
        key.must(!mismatched.contains(key.str()), "exists in both matchLabelKeys and mismatchLabelKeys");
    }
}
