//! The columns of HorizontalPodAutoscalers.

use super::cells::{AroundAge, cells, nonempty_or};
use crate::kinds::autoscalers;
use mechi_model::json::{Json, shown};
use serde_json::Value;

/// How many metrics the column Targets shows before it ends with `+ N more...`.
const SHOWN_METRICS: usize = 2;

pub(super) fn autoscaler(autoscaler: &Value) -> AroundAge {
    let target = autoscaler.at("spec.scaleTargetRef");

    AroundAge::before(cells![
        ("Reference", format!("{}/{}", target.text("kind"), target.text("name"))),
        ("Targets", targets_of_any_version(autoscaler)),
        ("MinPods", nonempty_or(&shown(autoscaler.at("spec.minReplicas")), "<unset>")),
        ("MaxPods", autoscaler.int("spec.maxReplicas")),
        ("Replicas", autoscaler.int("status.currentReplicas")),
    ])
}

/// Formats the column Targets. Version 1 keeps most metrics in annotations, so it is converted to version 2 first.
fn targets_of_any_version(autoscaler: &Value) -> String {
    if autoscaler["apiVersion"] != "autoscaling/v1" {
        return targets(autoscaler);
    }

    let mut converted = autoscaler.clone();
    autoscalers::convert(&mut converted, "autoscaling/v2");
    targets(&converted)
}

fn targets(autoscaler: &Value) -> String {
    let metrics = autoscaler.items("spec.metrics");
    let statuses = autoscaler.at("status.currentMetrics");

    // The status lists the metrics in the order of the spec.
    let mut texts = Vec::new();
    for (position, metric) in metrics.iter().enumerate().take(SHOWN_METRICS) {
        texts.push(current_and_target(metric, &statuses[position]));
    }

    let text = texts.join(", ");
    match metrics.len().saturating_sub(SHOWN_METRICS) {
        0 => nonempty_or(&text, "<none>").to_owned(),
        more => format!("{text} + {more} more..."),
    }
}

/// Formats a metric, for example as `cpu: 12%/80%`.
fn current_and_target(metric: &Value, status: &Value) -> String {
    let source = match metric.text("type") {
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        "Pods" => "pods",
        "Object" => "object",
        "External" => "external",
        _ => return "<unknown type>".to_owned(),
    };
    let is_resource = matches!(source, "resource" | "containerResource");
    let target = &metric[source]["target"];
    let is_average = target.has("averageValue");

    let (field, unit) = if is_average {
        ("averageValue", "")
    } else if is_resource {
        ("averageUtilization", "%")
    } else {
        ("value", "")
    };
    let amount = |values: &Value, if_missing: &str| match values.at(field) {
        Value::Null => if_missing.to_owned(),
        value => format!("{}{unit}", shown(value)),
    };
    let amounts = format!("{}/{}", amount(&status[source]["current"], "<unknown>"), amount(target, "<auto>"));

    if is_resource {
        format!("{}: {amounts}", metric[source].text("name"))
    } else if is_average && source != "pods" {
        format!("{amounts} (avg)")
    } else {
        amounts
    }
}
