//! Parses objects, and finds the fields that have the wrong type, are unknown, or have no effect here.
//!
//! serde reports errors by their position in the text, and does not check the undeclared fields that a struct keeps in
//! its `extra` map. This module therefore walks the JSON along the struct's [`Shape`], a description of its field
//! types, and reports errors as Kubernetes does. An *inert* field is one that Kubernetes knows but our structs ignore.

use super::inert;
use super::object::{Field, ObjectShape, Plain, Shape};
use super::quantity::Quantity;
use super::time::Time;
use crate::identity;
use crate::json::shown;
use crate::kv::KeyValue;
use crate::limits::{OBJECT_DEPTH_MAX, READ_BYTES_MAX};
use serde_json::{Value, json};

/// A field that our structs do not declare, and so store without interpreting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IneffectiveField {
    /// Its path, for example `spec.template.spec.containers[0].imagePullPolicy`.
    pub path: String,
    /// Whether the field is unknown to Kubernetes, too, as a typo would be.
    pub is_unknown: bool,
}

/// Parses an object.
///
/// # Errors
///
/// Fails if the input is too large, is invalid JSON, or contains a value of the wrong type. A type error is reported
/// with Go's message, which includes the field's path.
pub fn read<T: Field>(json: &[u8]) -> Result<T, String> {
    if json.len() > READ_BYTES_MAX {
        return Err(format!("the object has {} bytes, and may have {READ_BYTES_MAX} at most", json.len()));
    }
    let serde_error = match serde_json::from_slice(json) {
        Ok(object) => return Ok(object),
        Err(error) => error,
    };

    // Find the field that serde rejected. serde only checks the fields that the struct declares, so skip all others.
    let mut value: Value = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    if let Some(go_error) = TypeCheck::root(struct_field).first_error(&value, T::shape()) {
        return Err(go_error);
    }

    // Go reads a null in a list or a map as the zero value, and serde refuses it.
    if !replace_null_items(&mut value, T::shape()) {
        return Err(serde_error.to_string());
    }
    serde_json::from_value(value).map_err(|error| error.to_string())
}

/// Replaces each null in a struct's lists and maps by the zero value. Returns whether there was one.
fn replace_null_items(value: &mut Value, shape: Shape) -> bool {
    let mut has_replaced = false;
    let mut visit_item = |item: &mut Value, item_shape: Shape| {
        if item.is_null() {
            *item = zero(item_shape);
            has_replaced |= !item.is_null();
        }
        has_replaced |= replace_null_items(item, item_shape);
    };

    match (shape, value) {
        (Shape::List(item_shape), Value::Array(items)) => {
            for item in items {
                visit_item(item, item_shape());
            }
        }
        (Shape::Map(item_shape), Value::Object(entries)) => {
            for item in entries.values_mut() {
                visit_item(item, item_shape());
            }
        }
        (Shape::Object(object), Value::Object(fields)) => {
            for (name, field) in fields {
                if let Some(field_shape) = struct_field(object, name) {
                    has_replaced |= replace_null_items(field, field_shape);
                }
            }
        }
        _ => {}
    }
    has_replaced
}

/// Go's zero value of a type, as JSON.
fn zero(shape: Shape) -> Value {
    match shape {
        Shape::Plain(Plain::Text) => json!(""),
        Shape::Plain(Plain::Bool) => json!(false),
        Shape::Plain(Plain::Int32 | Plain::Int64 | Plain::IntOrPercent) => json!(0),
        Shape::Plain(Plain::Quantity) => json!("0"),
        Shape::Plain(Plain::Time) | Shape::Any => Value::Null,
        Shape::List(_) => json!([]),
        Shape::Map(_) | Shape::Object(_) => json!({}),
    }
}

/// The uid of an object, even if the rest of it cannot be parsed.
#[doc(hidden)]
pub fn uid_of(item: &KeyValue) -> String {
    let object: Value = serde_json::from_slice(&item.value).unwrap_or_default();
    match object["metadata"]["uid"].as_str() {
        None | Some("") => identity::assumed(&item.key, item.created),
        Some(uid) => uid.to_owned(),
    }
}

/// Go's message for the first value of the wrong type. Fields without effect are checked, too: [`read`] stores them as
/// they are, and a later version that supports such a field must be able to parse it.
pub fn type_error<T: Field>(object: &Value) -> Option<String> {
    TypeCheck::root(struct_or_inert_field).first_error(object, T::shape())
}

/// Finds all fields of an object that have no effect.
pub fn ineffective_fields<T: Field>(object: &Value) -> Vec<IneffectiveField> {
    let mut found = Vec::new();
    collect_ineffective(object, T::shape(), "", 0, &mut found);
    found
}

/// Returns the shape of an object's field; `None` if the field is not checked.
type FindShape = fn(&ObjectShape, &str) -> Option<Shape>;

fn struct_field(object: &ObjectShape, name: &str) -> Option<Shape> {
    object.fields.iter().find(|(field, _)| *field == name).map(|(_, shape)| shape())
}

fn struct_or_inert_field(object: &ObjectShape, name: &str) -> Option<Shape> {
    struct_field(object, name).or_else(|| inert::shape_of(object.name, name))
}

/// The state of a recursive search for a value of the wrong type.
#[derive(Clone, Copy)]
struct TypeCheck<'a> {
    find_shape: FindShape,
    /// Go's message names the innermost struct, and then the path from the root without list indexes and map keys.
    struct_name: &'a str,
    path: &'a str,
    depth: usize,
}

impl TypeCheck<'_> {
    fn root(find_shape: FindShape) -> Self {
        Self { find_shape, struct_name: "", path: "", depth: 0 }
    }

    /// Go's message for the first value of the wrong type, in this value or within it.
    fn first_error(self, value: &Value, shape: Shape) -> Option<String> {
        if self.depth > OBJECT_DEPTH_MAX {
            return Some(format!("{} is more than {OBJECT_DEPTH_MAX} levels deep", self.path));
        }

        let inner = Self { depth: self.depth + 1, ..self };
        match (shape, value) {
            (_, Value::Null) | (Shape::Any, _) => None,
            (Shape::Plain(plain), _) => self.plain_error(value, plain),

            (Shape::List(item_shape), Value::Array(items)) => {
                items.iter().find_map(|item| inner.first_error(item, item_shape()))
            }
            (Shape::Map(item_shape), Value::Object(entries)) => {
                entries.values().find_map(|item| inner.first_error(item, item_shape()))
            }
            (Shape::Object(object), Value::Object(fields)) => fields.iter().find_map(|(name, field)| {
                let field_shape = (self.find_shape)(object, name)?;
                let path = join(self.path, name);
                TypeCheck { struct_name: object.name, path: &path, ..inner }.first_error(field, field_shape)
            }),

            (Shape::List(_), _) => Some(self.mismatch(value, "[]")),
            (Shape::Map(_), _) => Some(self.mismatch(value, "map[string]")),
            (Shape::Object(object), _) => Some(self.mismatch(value, &format!("v1.{}", object.name))),
        }
    }

    fn plain_error(self, value: &Value, plain: Plain) -> Option<String> {
        let is_int32 = value.as_i64().is_some_and(|number| i32::try_from(number).is_ok());
        let is_string_or_number = value.is_string() || value.is_number();
        let (has_type, go_type) = match plain {
            Plain::Text => (value.is_string(), "string"),
            Plain::Bool => (value.is_boolean(), "bool"),
            Plain::Int32 => (is_int32, "int32"),
            Plain::Int64 => (value.is_i64(), "int64"),
            Plain::IntOrPercent => (value.is_string() || is_int32, "intstr.IntOrString"),
            Plain::Quantity => (is_string_or_number, "resource.Quantity"),
            Plain::Time => (is_string_or_number, "v1.Time"),
        };
        if !has_type {
            return Some(self.mismatch(value, go_type));
        }

        match plain {
            Plain::Quantity => shown(value).parse::<Quantity>().err().map(|error| error.to_string()),
            Plain::Time => shown(value).parse::<Time>().err().map(|error| error.to_string()),
            _ => None,
        }
    }

    /// Go's message for a value that is not of this type.
    fn mismatch(self, value: &Value, go_type: &str) -> String {
        let found = match value {
            Value::Null => "null".to_owned(),
            Value::Bool(_) => "bool".to_owned(),
            Value::Number(number) => format!("number {number}"),
            Value::String(_) => "string".to_owned(),
            Value::Array(_) => "array".to_owned(),
            Value::Object(_) => "object".to_owned(),
        };
        let target = match self.path {
            "" => "value".to_owned(),
            path => format!("struct field {}.{path}", self.struct_name),
        };
        format!("json: cannot unmarshal {found} into Go {target} of type {go_type}")
    }
}

/// Adds the fields without effect within a value to `found`.
fn collect_ineffective(value: &Value, shape: Shape, path: &str, depth: usize, found: &mut Vec<IneffectiveField>) {
    if depth > OBJECT_DEPTH_MAX {
        return;
    }

    match (shape, value) {
        (Shape::List(item_shape), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                collect_ineffective(item, item_shape(), &format!("{path}[{index}]"), depth + 1, found);
            }
        }
        (Shape::Map(item_shape), Value::Object(entries)) => {
            for (key, item) in entries {
                collect_ineffective(item, item_shape(), &join(path, key), depth + 1, found);
            }
        }
        (Shape::Object(object), Value::Object(fields)) => {
            for (name, field) in fields {
                let path = join(path, name);
                if struct_field(object, name).is_none() {
                    let is_unknown = !object.inert.contains(&name.as_str());
                    found.push(IneffectiveField { path: path.clone(), is_unknown });
                }
                // Also descend into inert fields. Their shapes declare every field that Kubernetes knows, so anything
                // that we find inside them is an unknown field.
                if let Some(field_shape) = struct_or_inert_field(object, name) {
                    collect_ineffective(field, field_shape, &path, depth + 1, found);
                }
            }
        }
        _ => {}
    }
}

fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

#[cfg(test)]
mod tests {
    use super::super::pod::Pod;
    use super::super::workload::Deployment;
    use super::*;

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
    fn a_null_in_a_list_or_a_map_is_read_as_the_zero_value() {
        let pod = |empty: Value, zero: Value| {
            let container = json!({"args": [empty], "resources": {"limits": {"cpu": zero}}});
            json!({"metadata": {"labels": {"tier": empty}}, "spec": {"containers": [container]}})
        };
        let read: Pod = read(pod(Value::Null, Value::Null).to_string().as_bytes()).expect("a pod");
        assert_eq!(json!(read), pod(json!(""), json!("0")));
    }

    #[test]
    fn an_object_that_is_too_large_is_refused() {
        let big = format!("{{\"metadata\": {{\"name\": \"{}\"}}}}", "a".repeat(READ_BYTES_MAX));
        assert!(read::<Pod>(big.as_bytes()).expect_err("too large").contains("1572864 at most"));
    }
}
