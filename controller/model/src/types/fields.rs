//! Parses objects, and finds fields that have the wrong type, are unknown, or have no effect here, with path and
//! Kubernetes' message.

use super::inert;
use super::object::{Field, ObjectShape, Plain, Shape};
use crate::identity;
use crate::kv::KeyValue;
use crate::limits::{OBJECT_DEPTH_MAX, READ_BYTES_MAX};
use serde_json::Value;

/// A field without effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IneffectiveField {
    /// Its path, for example `spec.template.spec.containers[0].imagePullPolicy`.
    pub path: String,
    /// Whether Kubernetes does not know it either.
    pub is_unknown: bool,
}

/// The name of [`IneffectiveField`] in version 0.1.0.
#[deprecated(note = "renamed to `IneffectiveField`")]
pub type Stray = IneffectiveField;

/// Parses an object.
///
/// - Errors: invalid JSON; a value of the wrong type, with Go's message and the field's path; too many bytes.
pub fn read<T: Field>(json: &[u8]) -> Result<T, String> {
    if json.len() > READ_BYTES_MAX {
        return Err(format!("the object has {} bytes, and may have {READ_BYTES_MAX} at most", json.len()));
    }
    serde_json::from_slice(json).map_err(|error| {
        // serde's error has a position in the text, but users need the field's name.
        let value: Result<Value, _> = serde_json::from_slice(json);
        match value {
            Ok(value) => wrong_type(&value, T::shape(), "", "", 0, field).unwrap_or_else(|| error.to_string()),
            Err(error) => error.to_string(),
        }
    })
}

/// The uid of an object, even if the rest of it cannot be parsed.
#[doc(hidden)]
pub fn uid_of(item: &KeyValue) -> String {
    let object: Value = serde_json::from_slice(&item.value).unwrap_or_default();
    let stored = object.pointer("/metadata/uid").and_then(Value::as_str).filter(|uid| !uid.is_empty());
    stored.map_or_else(|| identity::assumed(&item.key, item.created), str::to_owned)
}

/// Go's message for the first value of the wrong type. Fields without effect are checked, too: [`read`] stores them as
/// they are, and a later version that supports such a field must be able to parse it.
pub fn type_error<T: Field>(object: &Value) -> Option<String> {
    wrong_type(object, T::shape(), "", "", 0, |object, name| {
        field(object, name).or_else(|| inert::shape_of(object.name, name))
    })
}

/// Finds all fields of an object that have no effect.
pub fn ineffective_fields<T: Field>(object: &Value) -> Vec<IneffectiveField> {
    let mut found = Vec::new();
    collect(object, T::shape(), "", 0, &mut found);
    found
}

/// The name of [`ineffective_fields`] in version 0.1.0.
#[deprecated(note = "renamed to `ineffective_fields`")]
pub fn strays<T: Field>(object: &Value) -> Vec<IneffectiveField> {
    ineffective_fields::<T>(object)
}

/// Returns the shape of a field; `None` if it is not checked.
type FindShape = fn(&ObjectShape, &str) -> Option<Shape>;

/// Go's message for the first value of the wrong type.
fn wrong_type(value: &Value, shape: Shape, of: &str, path: &str, depth: usize, find: FindShape) -> Option<String> {
    if depth > OBJECT_DEPTH_MAX {
        return Some(format!("{path} is more than {OBJECT_DEPTH_MAX} levels deep"));
    }
    let wrong = |expected: &str| {
        let target = if path.is_empty() { "value".to_owned() } else { format!("struct field {of}.{path}") };
        Some(format!("json: cannot unmarshal {} into Go {target} of type {expected}", kind_of(value)))
    };
    if value.is_null() {
        return None;
    }
    match shape {
        Shape::Any => None,
        Shape::Plain(plain) => match fits(value, plain) {
            Fit::Yes => None,
            Fit::Type(expected) => wrong(expected),
            Fit::Content(why) => Some(why),
        },
        Shape::List(item) => match value {
            Value::Array(items) => items.iter().find_map(|value| wrong_type(value, item(), of, path, depth + 1, find)),
            _ => wrong("[]"),
        },
        Shape::Map(item) => match value {
            Value::Object(map) => map.values().find_map(|value| wrong_type(value, item(), of, path, depth + 1, find)),
            _ => wrong("map[string]"),
        },
        Shape::Object(object) => match value {
            Value::Object(map) => map.iter().find_map(|(name, value)| {
                // Go's message has the innermost struct, but the full path.
                wrong_type(value, find(object, name)?, object.name, &join(path, name), depth + 1, find)
            }),
            _ => wrong(&format!("v1.{}", object.name)),
        },
    }
}

enum Fit {
    Yes,
    /// It is not of this type.
    Type(&'static str),
    /// The type is right, but the value is invalid.
    Content(String),
}

fn fits(value: &Value, plain: Plain) -> Fit {
    let whole = |bits: i64| value.as_i64().is_some_and(|number| (-bits - 1..=bits).contains(&number));
    let is_ok = match plain {
        Plain::Text => value.is_string(),
        Plain::Bool => value.is_boolean(),
        Plain::Int32 => whole(i32::MAX.into()),
        Plain::Int64 => whole(i64::MAX),
        Plain::IntOrPercent => value.is_string() || whole(i32::MAX.into()),
        Plain::Quantity | Plain::Time => {
            let text = value.as_str().map(str::to_owned).or_else(|| value.is_number().then(|| value.to_string()));
            let Some(text) = text else {
                return Fit::Type(if plain == Plain::Time { "v1.Time" } else { "resource.Quantity" });
            };
            let why = if plain == Plain::Time {
                text.parse::<super::time::Time>().err().map(|error| error.to_string())
            } else {
                text.parse::<super::quantity::Quantity>().err().map(|error| error.to_string())
            };
            return why.map_or(Fit::Yes, Fit::Content);
        }
    };
    let expected = match plain {
        Plain::Text => "string",
        Plain::Bool => "bool",
        Plain::Int32 => "int32",
        Plain::Int64 => "int64",
        Plain::IntOrPercent | Plain::Quantity | Plain::Time => "intstr.IntOrString",
    };
    if is_ok { Fit::Yes } else { Fit::Type(expected) }
}

fn kind_of(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        // Go's message includes the number.
        Value::Number(number) => format!("number {number}"),
        Value::String(_) => "string".to_owned(),
        Value::Array(_) => "array".to_owned(),
        Value::Object(_) => "object".to_owned(),
    }
}

fn collect(value: &Value, shape: Shape, path: &str, depth: usize, found: &mut Vec<IneffectiveField>) {
    if depth > OBJECT_DEPTH_MAX {
        return;
    }
    match (shape, value) {
        (Shape::List(item), Value::Array(items)) => {
            for (n, value) in items.iter().enumerate() {
                collect(value, item(), &format!("{path}[{n}]"), depth + 1, found);
            }
        }
        (Shape::Map(item), Value::Object(map)) => {
            for (name, value) in map {
                collect(value, item(), &join(path, name), depth + 1, found);
            }
        }
        (Shape::Object(object), Value::Object(map)) => {
            for (name, value) in map {
                let path = join(path, name);
                match field(object, name) {
                    Some(shape) => collect(value, shape, &path, depth + 1, found),
                    None => {
                        let is_unknown = !object.inert.contains(&name.as_str());
                        found.push(IneffectiveField { path: path.clone(), is_unknown });
                        // Within a field without effect, only unknown fields are reported.
                        if let Some(shape) = inert::shape_of(object.name, name) {
                            collect(value, shape, &path, depth + 1, found);
                        }
                    }
                }
            }
        }
        _ => {}
    }
}

fn field(object: &ObjectShape, name: &str) -> Option<Shape> {
    object.fields.iter().find(|(field, _)| *field == name).map(|(_, shape)| shape())
}

fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

#[cfg(test)]
mod tests {
    use super::super::pod::Pod;
    use super::super::workload::Deployment;
    use super::*;
    use serde_json::json;

    #[test]
    fn a_wrong_type_is_reported_with_its_path_in_gos_format() {
        let read = |value: Value| read::<Deployment>(value.to_string().as_bytes()).expect_err("it is wrong");
        assert_eq!(
            read(json!({"spec": {"replicas": "three"}})),
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32"
        );
        assert_eq!(
            read(json!({"spec": {"template": {"spec": {"containers": [{"name": 7}]}}}})),
            "json: cannot unmarshal number 7 into Go struct field Container.spec.template.spec.containers.name of type string"
        );
        assert_eq!(
            read(
                json!({"spec": {"template": {"spec": {"containers": [{"resources": {"requests": {"cpu": "lots"}}}]}}}})
            ),
            "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
        );
        assert!(read(json!([1])).starts_with("json: cannot unmarshal array into Go value of type v1.Deployment"));
    }

    #[test]
    fn fields_without_effect_are_reported_and_kept() {
        let pod = json!({
            "metadata": {"name": "a", "colour": "red"},
            "spec": {"containers": [{"name": "c", "imagePullPolicy": "Always", "imgae": "x"}], "dnsPolicy": "Default"},
        });
        let ineffective_fields = ineffective_fields::<Pod>(&pod);
        let found: Vec<(&str, bool)> =
            ineffective_fields.iter().map(|field| (field.path.as_str(), field.is_unknown)).collect();
        assert_eq!(
            found,
            [
                ("metadata.colour", true),
                ("spec.containers[0].imagePullPolicy", false),
                ("spec.containers[0].imgae", true),
                ("spec.dnsPolicy", false),
            ]
        );
        let read: Pod = read(pod.to_string().as_bytes()).expect("a pod");
        assert_eq!(serde_json::to_value(&read).expect("JSON"), pod);
    }

    #[test]
    fn fields_without_effect_are_type_checked_recursively() {
        let found = |spec: Value| type_error::<Pod>(&json!({"spec": spec})).unwrap_or_default();
        for (spec, path) in [
            (json!({"volumes": "not a list"}), "PodSpec.spec.volumes of type []"),
            (json!({"volumes": ["data"]}), "PodSpec.spec.volumes of type v1.Volume"),
            (
                json!({"volumes": [{"name": "v", "hostPath": {"path": 7}}]}),
                "HostPathVolumeSource.spec.volumes.hostPath.path of type string",
            ),
            (json!({"hostNetwork": "yes"}), "PodSpec.spec.hostNetwork of type bool"),
            (json!({"activeDeadlineSeconds": "5"}), "PodSpec.spec.activeDeadlineSeconds of type int64"),
            (
                json!({"containers": [{"env": [{"valueFrom": []}]}]}),
                "EnvVar.spec.containers.env.valueFrom of type v1.EnvVarSource",
            ),
            (json!({"overhead": {"cpu": true}}), "PodSpec.spec.overhead of type resource.Quantity"),
        ] {
            let found = found(spec);
            assert!(found.ends_with(&format!("into Go struct field {path}")), "{found}");
        }
        // The error names the field that makes a stored object unparsable, not one without effect.
        let stored = json!({"spec": {"activeDeadlineSeconds": "5", "containers": [{"name": 7}]}});
        let why = read::<Pod>(stored.to_string().as_bytes()).expect_err("its container has no name");
        assert!(why.contains("Container.spec.containers.name of type string"), "{why}");
        let right =
            json!({"volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Gi"}}], "securityContext": {"runAsUser": 7}});
        assert_eq!(found(right), "");
        // The names of the fields within it are checked as well.
        let ineffective_fields = ineffective_fields::<Pod>(&json!({"spec": {"volumes": [{"nmae": "v"}]}}));
        let found: Vec<(&str, bool)> =
            ineffective_fields.iter().map(|field| (field.path.as_str(), field.is_unknown)).collect();
        assert_eq!(found, [("spec.volumes", false), ("spec.volumes[0].nmae", true)]);
    }

    #[test]
    fn an_object_that_is_too_large_is_refused() {
        let big = format!("{{\"metadata\": {{\"name\": \"{}\"}}}}", "a".repeat(READ_BYTES_MAX));
        assert!(read::<Pod>(big.as_bytes()).expect_err("too large").contains("1572864 at most"));
    }
}
