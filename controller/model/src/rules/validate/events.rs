//! Validates events. As in Kubernetes, errors use the field names of `v1` even for an `events.k8s.io/v1` event.

use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::table::by_name;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name!(event recorded_event);

/// The fields of an event that have two names: first the one in `v1`, then the one in `events.k8s.io/v1`.
pub const EVENT_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
];

/// Looks up a field by its `v1` name in an event of either version. Errors are reported under the `v1` name.
fn v1_field<'a>(event: &'a Place<'a>, v1_name: &'a str) -> Place<'a> {
    let own_name = match EVENT_FIELDS.iter().find(|(name, _)| *name == v1_name) {
        Some((_, newer_name)) if event["apiVersion"] != "v1" => newer_name,
        _ => v1_name,
    };
    event.field(v1_name).with_value(&event.value[own_name])
}

/// The rules of both versions. An event with an `eventTime` comes from a newer client, and has stricter rules.
fn event(event: &Place<'_>) {
    let has_event_time = event.has("eventTime");

    let involved = v1_field(event, "involvedObject");
    let is_in_right_namespace = match involved.text("namespace") {
        // An event about a cluster-scoped object belongs in `default`. Newer clients may also use `kube-system`.
        "" => event.namespace() == "default" || (has_event_time && event.namespace() == "kube-system"),
        namespace => has_event_time || namespace == event.namespace(),
    };
    involved.field("namespace").must(is_in_right_namespace, "does not match event.namespace");

    if !has_event_time {
        return;
    }
    for (name, bytes_max) in [("reportingInstance", 128), ("action", 128), ("reason", 128), ("message", 1024)] {
        let text = v1_field(event, name);
        if text.str().is_empty() && name != "message" {
            text.report_missing();
        }
        if text.str().len() > bytes_max {
            text.with_value(&"".into()).invalid(&format!("can have at most {bytes_max} characters"));
        }
    }
}

/// The further rules of `events.k8s.io/v1`.
fn recorded_event(event: &Place<'_>) {
    if event.report.is_update { check_only_series_changes(event) } else { new_recorded_event(event) }
}

/// A new event must have a known type, and must not set the deprecated fields.
fn new_recorded_event(event: &Place<'_>) {
    event.field("type").must(matches!(event.text("type"), "Normal" | "Warning"), "must be Normal or Warning");

    for name in ["firstTimestamp", "lastTimestamp", "count", "source"] {
        let field = v1_field(event, name);
        let is_unset = field.is_null() || field.as_object().is_some_and(|source| source.is_empty());
        field.must(is_unset, "needs to be unset");
    }
}

fn check_only_series_changes(event: &Place<'_>) {
    for name in ["reason", "type", "eventTime", "action", "related", "reportingInstance", "reportingController"] {
        event.field(name).immutable();
    }

    // Kubernetes reports renamed fields under their `v1` names, except for `reportingController`, checked above.
    for (v1_name, newer_name) in EVENT_FIELDS {
        if newer_name != "reportingController" {
            v1_field(event, v1_name).must(!event.field(newer_name).is_changed(), "field is immutable");
        }
    }
}
