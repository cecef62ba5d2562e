//! The rules of events. Errors name the fields of `v1` also for `events.k8s.io/v1`, as those of Kubernetes do.

use super::place::{Check, Place};
use crate::json::Json;
use crate::rules::table::by_name;

pub(super) const CHECKS: &[(&str, Check)] = by_name!(event recorded_event);

/// The fields of an event that have another name in `events.k8s.io/v1` than in `v1`.
pub const EVENT_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
];

/// A field by its name in `v1`.
fn field<'a>(event: &'a Place<'a>, name: &'a str) -> Place<'a> {
    let renamed = EVENT_FIELDS.iter().find(|(core, _)| *core == name && event["apiVersion"] != "v1");
    event.field(name).showing(&event.value[renamed.map_or(name, |(_, newer)| newer)])
}

/// The rules of both versions.
fn event(event: &Place<'_>) {
    let (involved, is_timed) = (field(event, "involvedObject"), event.has("eventTime"));
    let is_at_home = match (involved.text("namespace"), event.namespace()) {
        ("", own) => own == "default" || is_timed && own == "kube-system",
        (other, own) => is_timed || other == own,
    };
    involved.field("namespace").must(is_at_home, "does not match event.namespace");
    if !is_timed {
        return;
    }
    for (name, bytes_max) in [("reportingInstance", 128), ("action", 128), ("reason", 128), ("message", 1024)] {
        let text = field(event, name);
        if text.str().is_empty() && name != "message" {
            text.required("");
        }
        text.showing(&"".into())
            .must(text.str().len() <= bytes_max, &format!("can have at most {bytes_max} characters"));
    }
}

/// In `events.k8s.io/v1` a new event has none of the older fields, and an update changes only its series.
fn recorded_event(event: &Place<'_>) {
    if event.report.is_update {
        for name in ["reason", "type", "eventTime", "action", "related", "reportingInstance", "reportingController"] {
            event.field(name).immutable();
        }
        for (core, newer) in EVENT_FIELDS.into_iter().filter(|(core, _)| *core != "reportingComponent") {
            field(event, core).must(!event.field(newer).is_changed(), "field is immutable");
        }
        return;
    }
    event.field("type").must(matches!(event.text("type"), "Normal" | "Warning"), "must be Normal or Warning");
    for older in ["firstTimestamp", "lastTimestamp", "count", "source"].map(|name| field(event, name)) {
        older.must(older.is_null() || older.as_object().is_some_and(|source| source.is_empty()), "needs to be unset");
    }
}
