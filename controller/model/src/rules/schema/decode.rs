//! What Kubernetes' decoder and encoder do to an object.
//!
//! kube-apiserver reads a built-in object into Go structs, and writes it from them. Clients depend on the effects of
//! that round trip, so we imitate it in two passes. [`prune`] is the decoder: it refuses wrong types and drops unknown
//! fields. [`complete`] is the encoder: it sets the defaults, writes some empty fields and omits others.

use super::builtin::{self, GO_TYPE, GO_ZERO};
use super::{PRESERVE, Path, Schema};
use crate::json::shown;
use crate::limits::FIELD_ERRORS_MAX;
use crate::types::quantity::Quantity;
use crate::types::time::Time;
use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value, json};

/// Go ignores the unused bits before the padding.
const GO_BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Removes unknown fields and nulls. Returns the paths of up to [`FIELD_ERRORS_MAX`] unknown fields.
///
/// In a list or a map of a built-in type, a null becomes the zero value instead. YAML reads `KEY:` as such a null.
///
/// # Errors
///
/// Fails if a field of a built-in type has the wrong type. The message never has a Secret's data.
pub fn prune(schema: Schema<'_>, object: &mut Value) -> Result<Vec<String>, String> {
    let mut unknown = Vec::new();
    prune_value(schema, object, &Path::Root(""), "", &mut unknown)?;
    Ok(unknown)
}

/// Prunes a custom resource by the schema of one CRD version. `apiVersion`, `kind` and `metadata` are kept even if the
/// schema does not declare them.
pub fn prune_custom(schema: Schema<'_>, object: &mut Value) -> Result<(), String> {
    let Some(fields) = object.as_object_mut() else { return Ok(()) };
    let set_aside = ["apiVersion", "kind", "metadata"].map(|name| fields.remove_entry(name));

    let pruned = prune(schema, object);
    for (name, value) in set_aside.into_iter().flatten() {
        object[name] = value;
    }
    pruned.map(drop)
}

/// Prunes one value. `outer_struct` names the innermost Go struct that contains the value. It is empty for fields that
/// a CRD defines.
fn prune_value(
    schema: Schema<'_>,
    value: &mut Value,
    path: &Path<'_>,
    outer_struct: &str,
    unknown: &mut Vec<String>,
) -> Result<(), String> {
    let go_struct = match schema.text(GO_TYPE) {
        "" => outer_struct,
        own_type => own_type,
    };

    // Kubernetes does not decode the fields that a CRD defines into Go types. Validation checks their types later.
    if !go_struct.is_empty() {
        check_type(schema, value, path, outer_struct)?;
        canonicalize(schema, value, path)?;
    }

    match value {
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                if item.is_null() && !go_struct.is_empty() {
                    *item = zero(schema.item());
                }
                prune_value(schema.item(), item, &Path::Item(path, index), go_struct, unknown)?;
            }
        }
        Value::Object(fields) => prune_fields(schema, fields, path, go_struct, unknown)?,
        _ => {}
    }
    Ok(())
}

/// Prunes the fields of an object, or the entries of a map.
fn prune_fields(
    schema: Schema<'_>,
    fields: &mut Map<String, Value>,
    path: &Path<'_>,
    go_struct: &str,
    unknown: &mut Vec<String>,
) -> Result<(), String> {
    let is_go_map = !go_struct.is_empty() && schema.get("additionalProperties").is_object();
    for (name, mut value) in std::mem::take(fields) {
        let Some(field) = field_schema(schema, &name, &value) else {
            if unknown.len() < FIELD_ERRORS_MAX {
                unknown.push(path.join(&name));
            }
            continue;
        };

        if value.is_null() && is_go_map {
            value = zero(field);
        }
        if !value.is_null() {
            prune_value(field, &mut value, &Path::Field(path, &name), go_struct, unknown)?;
            fields.insert(name, value);
        } else if keeps_null(schema, field, go_struct) {
            fields.insert(name, value);
        }
    }
    Ok(())
}

/// The schema of a field with this value; `None` if the field is unknown.
fn field_schema<'a>(parent: Schema<'a>, name: &str, value: &Value) -> Option<Schema<'a>> {
    // In a CRD's schema, these keywords may hold a nested schema, but also a list or a boolean. The generated table
    // therefore gives them no type, and we decide by the value.
    let may_hold_schema = matches!(name, "items" | "additionalProperties") && parent.text(GO_TYPE) == "JSONSchemaProps";
    if may_hold_schema && value.is_object() {
        return Some(builtin::schema("apiextensions.k8s.io/v1.JSONSchemaProps"));
    }
    parent.field(name)
}

/// Whether a field with the value null survives pruning.
fn keeps_null(parent: Schema<'_>, field: Schema<'_>, go_struct: &str) -> bool {
    let is_raw_json = field.is_any() || (!go_struct.is_empty() && field.get(PRESERVE) == true);
    // In a map whose values have a default, the null stays until `complete` replaces it.
    let awaits_default = !parent.get("additionalProperties")["default"].is_null();
    is_raw_json || awaits_default || field.get("nullable") == true
}

/// Checks a value's type as Go does, and fails with Go's message.
fn check_type(schema: Schema<'_>, value: &Value, path: &Path<'_>, outer_struct: &str) -> Result<(), String> {
    let is_int32 = value.as_i64().is_some_and(|number| i32::try_from(number).is_ok());
    let (has_type, expected) = match (schema.text(GO_TYPE), schema.text("type"), schema.text("format")) {
        ("Quantity", _, _) => (value.is_string() || value.is_number(), "resource.Quantity".to_owned()),
        ("IntOrString", _, _) => (value.is_string() || is_int32, "int32".to_owned()),
        (_, _, "byte") if value.is_string() => return Ok(()),
        (_, "string", _) => (value.is_string(), "string".to_owned()),
        (_, "boolean", _) => (value.is_boolean(), "bool".to_owned()),
        (_, "integer", "int32") => (is_int32, "int32".to_owned()),
        (_, "integer", format) => (value.is_i64(), format.to_owned()),
        (_, "number", _) => (value.is_number(), "float64".to_owned()),
        (_, "array", _) => (value.is_array(), "[]".to_owned()),
        ("", "object", _) => (value.is_object(), "map[string]".to_owned()),
        (go_type, "object", _) => (value.is_object(), format!("v1.{go_type}")),
        _ => return Ok(()),
    };
    if has_type {
        return Ok(());
    }

    let found = match value {
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        other => super::type_of(other),
    };
    let target = match outer_struct {
        "" => "value".to_owned(),
        name => format!("struct field {name}.{path}"),
    };
    Err(format!("json: cannot unmarshal {found} into Go {target} of type {expected}"))
}

/// Rewrites a quantity, a time or bytes as Go writes them. The value has passed [`check_type`].
fn canonicalize(schema: Schema<'_>, value: &mut Value, path: &Path<'_>) -> Result<(), String> {
    let canonical = match (schema.text(GO_TYPE), schema.text("format")) {
        ("Quantity", _) => shown(value).trim().parse::<Quantity>().map_err(|error| error.to_string())?.canonical(),
        ("Time", _) => parse_time(&shown(value))?.to_string(),
        ("MicroTime", _) => {
            let text = shown(value);
            let time = parse_time(&text)?;
            if fraction_of(&text).len() != 6 {
                return Err(format!("parsing time {text:?} as \"2006-01-02T15:04:05.000000Z07:00\": cannot parse it"));
            }
            micro_time(time, &text)
        }
        (_, "byte") if value.is_string() => {
            let bytes = decode_base64(&shown(value)).map_err(|_| format!("illegal base64 data in {path}"))?;
            BASE64_STANDARD.encode(bytes)
        }
        _ => return Ok(()),
    };
    *value = canonical.into();
    Ok(())
}

/// Decodes base64 as Go does, which skips line breaks.
pub fn decode_base64(text: &str) -> Result<Vec<u8>, base64::DecodeError> {
    GO_BASE64.decode(text.replace(['\r', '\n'], ""))
}

fn parse_time(text: &str) -> Result<Time, String> {
    text.parse::<Time>().map_err(|error| error.to_string())
}

/// The digits of a timestamp's fractional seconds.
fn fraction_of(time: &str) -> &str {
    time.split_once('.').and_then(|(_, rest)| rest.split(['Z', '+', '-']).next()).unwrap_or_default()
}

/// Formats `time` with the fractional seconds from `text`, padded or cut to the six digits that Go clients require.
fn micro_time(time: Time, text: &str) -> String {
    time.to_string().replace('Z', &format!(".{:0<6.6}Z", fraction_of(text)))
}

/// Sets the schema's defaults, writes the fields that Go always writes, and removes the empty ones that it omits.
pub fn complete(schema: Schema<'_>, value: &mut Value) {
    match value {
        Value::Array(items) => complete_items(schema.item(), items),
        Value::Object(fields) => complete_fields(schema, fields),
        _ => {}
    }
}

fn complete_items(item_schema: Schema<'_>, items: &mut [Value]) {
    for item in items {
        if item.is_null()
            && let Some(default) = default_of_null(item_schema)
        {
            *item = default.clone();
        }
        complete(item_schema, item);
    }
}

fn complete_fields(schema: Schema<'_>, fields: &mut Map<String, Value>) {
    add_unset_fields(schema, fields);

    for (name, value) in fields.iter_mut() {
        if value.is_null()
            && let Some(default) = default_of_null(schema.field_or_any(name))
        {
            *value = default.clone();
        }
        // Check the name first, to avoid a schema lookup for most fields.
        if name.ends_with("Time") && schema.field_or_any(name).text(GO_TYPE) == "MicroTime" {
            repair_micro_time(value);
        }
    }

    fields.retain(|name, value| {
        let is_omitted = is_zero(value) && schema.field_or_any(name).text(GO_ZERO) == "omitted";
        !is_omitted
    });

    for (name, value) in fields {
        // Skip `fieldsV1` in `managedFields`, which is large and has no defaults.
        if (value.is_object() || value.is_array()) && name != "fieldsV1" {
            complete(schema.field_or_any(name), value);
        }
    }
}

/// Gives each unset field its default, or its zero value if Go always writes it.
fn add_unset_fields(schema: Schema<'_>, fields: &mut Map<String, Value>) {
    for (name, field) in schema.properties() {
        let default = field.get("default");
        if default.is_none() && field[GO_ZERO] != "written" {
            continue;
        }

        // For an `omitempty` field, Go cannot distinguish a zero value from a missing one.
        let is_unset = fields.get(name).is_none_or(|value| is_zero(value) && field[GO_ZERO] == "omitted");
        if is_unset {
            fields.insert(name.clone(), default.cloned().unwrap_or_else(|| zero(Schema::new(field))));
        }
    }
}

/// Normalizes a `MicroTime` to six fractional digits. Version 0.2.0 stored any number of digits.
fn repair_micro_time(value: &mut Value) {
    if let Some(text) = value.as_str()
        && let Ok(time) = text.parse()
    {
        *value = micro_time(time, text).into();
    }
}

/// The default that replaces a null among the items of a list or the values of a map.
pub(super) fn default_of_null(item: Schema<'_>) -> Option<&Value> {
    let default = item.get("default");
    if default.is_null() || item.get("nullable") == true { None } else { Some(default) }
}

/// Whether Go's `omitempty` omits a value.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// The zero value of a schema's Go type, as JSON.
pub(super) fn zero(schema: Schema<'_>) -> Value {
    match (schema.text(GO_TYPE), schema.text("type")) {
        ("Time" | "MicroTime" | "RawExtension", _) => Value::Null,
        ("Quantity", _) => "0".into(),
        ("IntOrString", _) | (_, "integer" | "number") => 0.into(),
        (_, "string") => "".into(),
        (_, "boolean") => false.into(),
        (_, "object") => json!({}),
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pruned(message: &str, mut object: Value) -> Value {
        assert_eq!(prune(builtin::schema(message), &mut object), Ok(Vec::new()));
        object
    }

    /// The expected objects are those that kube-apiserver 1.34 stores.
    #[test]
    fn a_null_in_a_list_or_a_map_becomes_the_zero_value_and_a_null_field_is_dropped() {
        let config_map = |empty: Value| {
            let metadata = json!({"labels": {"a": empty}});
            json!({"metadata": metadata, "data": {"b": empty}, "binaryData": {"c": empty}})
        };
        assert_eq!(pruned("v1.ConfigMap", config_map(Value::Null)), config_map(json!("")));
        assert_eq!(pruned("v1.ConfigMap", json!({"data": null, "immutable": null})), json!({}));

        let given = json!({
            "containers": [{"args": ["a", null], "resources": {"limits": {"cpu": null}}}],
            "imagePullSecrets": [null],
            "securityContext": {"supplementalGroups": [null, 3]},
        });
        let expected = json!({
            "containers": [{"args": ["a", ""], "resources": {"limits": {"cpu": "0"}}}],
            "imagePullSecrets": [{}],
            "securityContext": {"supplementalGroups": [0, 3]},
        });
        assert_eq!(pruned("v1.PodSpec", given), expected);
    }

    #[test]
    fn a_custom_resource_gets_zero_values_only_in_its_metadata() {
        let schema = json!({
            "x-kubernetes-embedded-resource": true,
            "properties": {
                "map": {"type": "object", "additionalProperties": {"type": "string"}},
                "list": {"type": "array", "items": {"type": "string"}},
            },
        });
        let mut object = json!({"metadata": {"labels": {"a": null}}, "map": {"b": null}, "list": [null]});
        assert_eq!(prune(Schema::new(&schema), &mut object), Ok(Vec::new()));
        assert_eq!(object, json!({"metadata": {"labels": {"a": ""}}, "map": {}, "list": [null]}));
    }

    #[test]
    fn raw_json_in_a_built_in_type_keeps_its_nulls() {
        let schema = json!({"enum": ["a", null], "default": {"b": null, "c": [null]}});
        assert_eq!(pruned("apiextensions.k8s.io/v1.JSONSchemaProps", schema.clone()), schema);
    }
}
