//! The schemas of Kubernetes' built-in types. Each is built on first use from the generated table of protobuf messages.
//!
//! Two keywords are Mechi's own, and are not published: [`GO_TYPE`] and [`GO_ZERO`].

use super::{PRESERVE, Schema};
use crate::json::Json;
use mechi_kubernetes::{Field, Form, Message};
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::{LazyLock, OnceLock};

/// The name of the type in Go.
pub const GO_TYPE: &str = "x-go-type";

/// How Go's encoder treats an empty field. `written` means that a missing field is written as its zero value, and
/// `omitted` means that a zero value is left out. A field without this keyword is written only if it was given.
pub const GO_ZERO: &str = "x-go-zero";

/// The types with a custom JSON encoding, which does not consist of their protobuf fields.
const SCALARS: [&str; 6] = ["Time", "MicroTime", "Quantity", "IntOrString", "FieldsV1", "RawExtension"];

/// A cell for each type's schema, which is filled on first use. Most programs need few of them.
static SCHEMAS: LazyLock<HashMap<&str, OnceLock<Value>>> =
    LazyLock::new(|| Message::names().chain(SCALARS).map(|name| (name, OnceLock::new())).collect());

/// Like [`message()`], for a name that is known to exist.
///
/// # Panics
///
/// Panics if there is no such message.
pub fn schema(name: &str) -> Schema<'static> {
    Schema::new(message(name).expect("the table has the messages of all built-in kinds"))
}

/// The schema of a message, such as `apps/v1.Deployment`.
pub fn message(name: &str) -> Option<&'static Value> {
    Some(SCHEMAS.get(name)?.get_or_init(|| type_schema(name)))
}

fn type_schema(name: &str) -> Value {
    let mut schema = match name {
        "Time" | "MicroTime" => json!({"type": "string", "format": "date-time"}),
        "Quantity" => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
        "IntOrString" => json!({"oneOf": [{"type": "integer"}, {"type": "string"}], "format": "int-or-string"}),
        "FieldsV1" | "RawExtension" => json!({"type": "object", PRESERVE: true}),
        _ => message_schema(Message::named(name).expect("the other names are those of messages")),
    };
    schema.set(GO_TYPE, name.rsplit('.').next());
    schema
}

fn message_schema(message: Message) -> Value {
    let mut schema = json!({"type": "object", "properties": {}});
    if message.is_atomic() {
        schema.set("x-kubernetes-map-type", "atomic");
    }
    if message.has_kind() {
        schema["properties"] = json!({"apiVersion": {"type": "string"}, "kind": {"type": "string"}});
    }
    add_fields(message, &mut schema);
    schema
}

fn add_fields(message: Message, schema: &mut Value) {
    for field in message.fields() {
        // A field without a name is an embedded struct of Go, whose fields JSON shows inline.
        if field.name.is_empty()
            && let Some(embedded) = Message::named(field.kind)
        {
            add_fields(embedded, schema);
            continue;
        }

        schema["properties"][field.name] = field_schema(&field);
        if field.attribute("required").is_some() {
            schema.push("required", field.name);
        }
    }
}

fn field_schema(field: &Field) -> Value {
    let element = element_schema(field);
    let go_zero = match field.form {
        Form::Optional => None,
        Form::List | Form::Map => Some("omitted"),
        // Go never omits a struct.
        Form::UnlessZero if element.has("$ref") => Some("written"),
        Form::UnlessZero => Some("omitted"),
        Form::Always => Some("written"),
    };
    let mut schema = match field.form {
        Form::List => json!({"type": "array", "items": element}),
        Form::Map => json!({"type": "object", "additionalProperties": element}),
        Form::Optional | Form::UnlessZero | Form::Always => element,
    };

    schema.set(GO_ZERO, go_zero);
    for name in ["list-type", "map-type", "patch-strategy", "patch-merge-key"] {
        schema.set(&format!("x-kubernetes-{name}"), field.attribute(name));
    }
    schema.set("x-kubernetes-list-map-keys", list_attribute(field, "list-map-keys"));
    schema.set("default", field.attribute("default").and_then(|text| serde_json::from_str::<Value>(text).ok()));
    schema
}

/// The schema of a field's value, or of each value if the field is a list or a map.
fn element_schema(field: &Field) -> Value {
    let mut schema = match field.kind {
        "string" => json!({"type": "string"}),
        "bytes" => json!({"type": "string", "format": "byte"}),
        "bool" => json!({"type": "boolean"}),
        "double" => json!({"type": "number", "format": "double"}),
        "int32" | "int64" => json!({"type": "integer", "format": field.kind}),
        "ExtraValue" => json!({"type": "array", "items": {"type": "string"}}),
        name if SCHEMAS.contains_key(name) => json!({"$ref": name}),
        _ => json!({PRESERVE: true}),
    };
    schema.set("enum", list_attribute(field, "enum"));
    schema
}

fn list_attribute(field: &Field, name: &str) -> Option<Vec<&'static str>> {
    Some(field.attribute(name)?.split(',').collect())
}
