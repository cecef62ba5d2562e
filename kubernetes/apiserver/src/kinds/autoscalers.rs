//! Converts HorizontalPodAutoscalers between `autoscaling/v2`, which is stored, and `autoscaling/v1`.
//!
//! Version 1 has fields only for CPU utilization. As in Kubernetes, all other data is carried in annotations, so a
//! client can read and update an autoscaler as version 1 without losing anything.

use mechi_model::json::Json;
use mechi_model::rules::resources::{AUTOSCALERS, named};
use mechi_model::rules::schema::{builtin, decode};
use mechi_model::rules::{self, FieldError, validate};
use serde_json::{Value, json};

/// A field of version 2 that version 1 keeps in an annotation, as JSON.
struct Annotated {
    path: &'static str,
    /// The annotation's name, without the prefix `autoscaling.alpha.kubernetes.io/`.
    name: &'static str,
    /// The protobuf message of the value, or of its items.
    message: &'static str,
    content: Content,
}

#[derive(Clone, Copy)]
enum Content {
    Metrics,
    Behavior,
    Conditions,
}

const ANNOTATED: [Annotated; 4] = [
    Annotated { path: "spec.metrics", name: "metrics", message: "MetricSpec", content: Content::Metrics },
    Annotated {
        path: "spec.behavior",
        name: "behavior",
        message: "HorizontalPodAutoscalerBehavior",
        content: Content::Behavior,
    },
    Annotated {
        path: "status.currentMetrics",
        name: "current-metrics",
        message: "MetricStatus",
        content: Content::Metrics,
    },
    Annotated {
        path: "status.conditions",
        name: "conditions",
        message: "HorizontalPodAutoscalerCondition",
        content: Content::Conditions,
    },
];

#[derive(Clone, Copy)]
enum Version {
    V1,
    V2,
}

/// The fields of a metric's source, in version 2 and in version 1.
const SOURCE_FIELDS: [(&str, &str); 9] = [
    ("target.value", "targetValue"),
    ("target.averageValue", "targetAverageValue"),
    ("target.averageUtilization", "targetAverageUtilization"),
    ("current.value", "currentValue"),
    ("current.averageValue", "currentAverageValue"),
    ("current.averageUtilization", "currentAverageUtilization"),
    ("metric.name", "metricName"),
    ("metric.selector", "selector"),
    ("describedObject", "target"),
];

const TARGET_CPU: &str = "spec.targetCPUUtilizationPercentage";
const CURRENT_CPU: &str = "status.currentCPUUtilizationPercentage";

/// Converts an autoscaler to `api_version`. It must currently be in the other of the two versions.
pub(crate) fn convert(object: &mut Value, api_version: &str) {
    if api_version == "autoscaling/v1" { to_v1(object) } else { to_v2(object) }
}

/// Validates a version 1 autoscaler by converting it to version 2. Errors in the metadata are left out.
pub(super) fn validate_v1(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let converted = |object: &Value| {
        let mut object = object.clone();
        to_v2(&mut object);
        object
    };

    let mut errors = validate::validate(&named(AUTOSCALERS), "", &converted(new), old.map(converted).as_ref());
    errors.retain(|error| !error.path.starts_with("metadata"));
    errors
}

fn to_v1(object: &mut Value) {
    rules::complete(&named(AUTOSCALERS), object);

    let target = object.items("spec.metrics").iter().find_map(|metric| cpu_utilization(metric, "target"));
    let current = object.items("status.currentMetrics").iter().find_map(|metric| cpu_utilization(metric, "current"));
    object.set(TARGET_CPU, target);
    object.set(CURRENT_CPU, current);

    for field in &ANNOTATED {
        let mut value = take(object, field.path);
        match (field.content, &mut value) {
            (Content::Metrics, Value::Array(metrics)) => {
                // The target for the CPU has its own field in version 1.
                metrics.retain(|metric| cpu_utilization(metric, "target").is_none());
                for metric in metrics {
                    convert_metric(metric, Version::V1);
                }
            }
            (Content::Behavior, behavior) => recase(behavior, str::make_ascii_uppercase),
            _ => {}
        }

        // Drop a stale annotation, even if no new one replaces it.
        take_annotation(object, field.name);
        let is_empty = value.is_null() || value == json!([]);
        if !is_empty {
            object["metadata"]["annotations"][annotation(field.name)] = value.to_string().into();
        }
    }
}

fn to_v2(object: &mut Value) {
    let target = take(object, TARGET_CPU);
    let current = take(object, CURRENT_CPU);

    // As in Kubernetes, an annotation that cannot be read is dropped.
    for field in &ANNOTATED {
        let value = take_annotation(object, field.name).and_then(|text| field.decode(&text));
        object.set(field.path, value);
    }

    if !target.is_null() {
        object.push("spec.metrics", cpu_metric("targetAverageUtilization", &target));
    }
    if !current.is_null() && !object.has("status.currentMetrics") {
        object.push("status.currentMetrics", cpu_metric("currentAverageUtilization", &current));
    }

    object.set("apiVersion", "autoscaling/v2");
    rules::complete(&named(AUTOSCALERS), object);
}

impl Annotated {
    /// Decodes an annotation into the version 2 value. Returns `None` if any part of the annotation is invalid.
    fn decode(&self, text: &Value) -> Option<Value> {
        let parsed: Value = serde_json::from_str(text.as_str()?).ok()?;
        match (self.content, parsed) {
            (Content::Behavior, behavior) => self.decode_message(behavior),
            (_, Value::Array(items)) => items.into_iter().map(|item| self.decode_message(item)).collect(),
            _ => None,
        }
    }

    fn decode_message(&self, mut value: Value) -> Option<Value> {
        match self.content {
            Content::Metrics => convert_metric(&mut value, Version::V2),
            Content::Behavior => recase(&mut value, str::make_ascii_lowercase),
            Content::Conditions => {}
        }

        decode::prune(builtin::schema(&format!("autoscaling/v2.{}", self.message)), &mut value).ok()?;
        Some(value)
    }
}

/// Returns the percentage in the `target` or the `current` part of a metric for the CPU.
fn cpu_utilization(metric: &Value, part: &str) -> Option<i64> {
    if metric.text("resource.name") != "cpu" {
        return None;
    }
    metric["resource"][part]["averageUtilization"].as_i64()
}

/// Builds a version 2 CPU metric. `v1_field` is the name of the percentage field in a version 1 metric.
fn cpu_metric(v1_field: &str, percent: &Value) -> Value {
    let mut metric = json!({"type": "Resource", "resource": {"name": "cpu", v1_field: percent}});
    convert_metric(&mut metric, Version::V2);
    metric
}

/// Converts a metric to the version `to`. Only its source changes: the nested object such as `resource` or `pods`.
fn convert_metric(metric: &mut Value, to: Version) {
    let Some(fields) = metric.as_object_mut() else { return };
    for (kind, source) in fields {
        if source.is_object() {
            *source = converted_source(kind, source, to);
        }
    }
}

fn converted_source(kind: &str, old: &Value, to: Version) -> Value {
    let mut source = json!({});
    source.copy("name", old);
    source.copy("container", old);

    for (v2_path, usual_v1_path) in SOURCE_FIELDS {
        let v1_path = match (kind, usual_v1_path) {
            ("external", "selector") => "metricSelector",
            ("object", "targetAverageValue") if old.has("target.type") || old.has("targetValue") => "averageValue",
            ("object", "currentAverageValue") if old.has("current") || old.has("currentValue") => "averageValue",
            _ => usual_v1_path,
        };
        match to {
            Version::V1 => source.fill(v1_path, old.at(v2_path).clone()),
            Version::V2 => source.fill(v2_path, old.at(v1_path).clone()),
        }
    }

    match to {
        // In version 1, an `object` metric always has `currentValue` or `targetValue`. The conversion back relies on
        // that to tell whether `averageValue` is a current value or a target.
        Version::V1 if kind == "object" => {
            let value_path = if old.has("current") { "currentValue" } else { "targetValue" };
            source.fill(value_path, "0");
        }
        Version::V2 if source.has("target") => set_target_type(&mut source),
        _ => {}
    }
    source
}

/// Sets `target.type`, which does not exist in version 1, according to which target value is present.
fn set_target_type(source: &mut Value) {
    // Drop the placeholder that the conversion to version 1 added.
    if source.text("target.value") == "0" && source.has("target.averageValue") {
        source.set("target.value", Value::Null);
    }

    let target_type = if source.has("target.averageUtilization") {
        "Utilization"
    } else if source.has("target.averageValue") {
        "AverageValue"
    } else {
        "Value"
    };
    source.set("target.type", target_type);
}

/// Changes the case of the first letter of each field name. The `behavior` annotation uses Go's capitalized names.
fn recase(value: &mut Value, change: fn(&mut str)) {
    match value {
        Value::Array(items) => {
            for item in items {
                recase(item, change);
            }
        }
        Value::Object(fields) => {
            for (mut name, mut field) in std::mem::take(fields) {
                if let Some(first_letter) = name.get_mut(..1) {
                    change(first_letter);
                }
                recase(&mut field, change);
                fields.insert(name, field);
            }
        }
        _ => {}
    }
}

fn annotation(name: &str) -> String {
    format!("autoscaling.alpha.kubernetes.io/{name}")
}

/// Removes the value at a path, and returns it.
fn take(object: &mut Value, path: &str) -> Value {
    let value = object.at_mut(path).map(Value::take).unwrap_or_default();
    object.set(path, Value::Null);
    value
}

fn take_annotation(object: &mut Value, name: &str) -> Option<Value> {
    object.at_mut("metadata.annotations")?.as_object_mut()?.remove(&annotation(name))
}
