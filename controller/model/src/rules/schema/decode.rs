//! What Kubernetes' decoder and encoder do to an object: wrong types are refused, unknown fields are dropped, defaults
//! are set, and Go writes some empty fields and omits others.

use super::builtin::{self, GO_TYPE, GO_ZERO};
use super::{PRESERVE, Path, Schema};
use crate::json::shown;
use crate::limits::FIELD_ERRORS_MAX;
use crate::types::quantity::Quantity;
use crate::types::time::Time;
use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

/// Go ignores the unused bits before the padding.
const GO_BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Removes unknown fields and nulls, and returns the paths of the first unknown ones.
///
/// - Errors: a field of a built-in type has the wrong type. The message never has a Secret's data.
pub fn prune(schema: Schema<'_>, object: &mut Value) -> Result<Vec<String>, String> {
    let mut unknown = Vec::new();
    prune_at(schema, object, &Path::Root(""), "", &mut unknown)?;
    Ok(unknown)
}

/// Prunes a custom resource by the schema of one of its versions, which need not declare its kind and metadata.
pub fn prune_custom(schema: Schema<'_>, object: &mut Value) -> Result<(), String> {
    let Some(fields) = object.as_object_mut() else { return Ok(()) };
    let kept = ["apiVersion", "kind", "metadata"].map(|name| fields.remove_entry(name));
    let pruned = prune(schema, object);
    kept.into_iter().flatten().for_each(|(name, value)| object[name] = value);
    pruned.map(drop)
}

/// `within` is the innermost Go struct. Outside of any, the types are a matter of validation.
fn prune_at(
    schema: Schema<'_>,
    value: &mut Value,
    path: &Path<'_>,
    within: &str,
    unknown: &mut Vec<String>,
) -> Result<(), String> {
    let go_type = schema.text(GO_TYPE);
    if !within.is_empty() || !go_type.is_empty() {
        check_type(schema, value, path, within)?;
    }
    let within = if go_type.is_empty() { within } else { go_type };
    match value {
        Value::Array(items) => {
            for (n, item) in items.iter_mut().enumerate() {
                prune_at(schema.item(), item, &Path::Item(path, n), within, unknown)?;
            }
        }
        Value::Object(fields) => {
            for (name, mut value) in std::mem::take(fields) {
                let Some(mut field) = schema.field(&name) else {
                    if unknown.len() < FIELD_ERRORS_MAX {
                        unknown.push(path.join(&name));
                    }
                    continue;
                };
                // The table has no type for these two, since each may also be something other than a schema.
                if go_type == "JSONSchemaProps"
                    && matches!(&*name, "items" | "additionalProperties")
                    && value.is_object()
                {
                    field = builtin::schema("apiextensions.k8s.io/v1.JSONSchemaProps");
                }
                if !value.is_null() {
                    prune_at(field, &mut value, &Path::Field(path, &name), within, unknown)?;
                } else if !keeps_null(schema, field, within) {
                    continue;
                }
                fields.insert(name, value);
            }
        }
        _ => {}
    }
    Ok(())
}

/// In a map whose values have a default, a null stays until that replaces it.
fn keeps_null(parent: Schema<'_>, field: Schema<'_>, within: &str) -> bool {
    let is_raw = field.is_any() || !within.is_empty() && field.get(PRESERVE) == true;
    is_raw || field.get("nullable") == true || !parent.get("additionalProperties")["default"].is_null()
}

/// The default that replaces a null among the items of a list or the values of a map.
pub(super) fn default_of_null(item: Schema<'_>) -> Option<&Value> {
    Some(item.get("default")).filter(|default| !default.is_null() && item.get("nullable") != true)
}

/// Checks a value's type as Go does, and gives times, quantities and bytes their canonical text.
fn check_type(schema: Schema<'_>, value: &mut Value, path: &Path<'_>, within: &str) -> Result<(), String> {
    let is_int32 = value.as_i64().is_some_and(|number| i32::try_from(number).is_ok());
    let (fits, expected) = match (schema.text(GO_TYPE), schema.text("type"), schema.text("format")) {
        ("Quantity", ..) if value.is_string() || value.is_number() => {
            *value = shown(value).trim().parse::<Quantity>().map_err(|error| error.to_string())?.canonical().into();
            return Ok(());
        }
        (name @ ("Time" | "MicroTime"), ..) if value.is_string() => {
            let time = shown(value).parse::<Time>().map_err(|error| error.to_string())?;
            let (text, fraction) = (shown(value), fraction_of(value.as_str().unwrap_or_default()).len());
            if name == "MicroTime" && fraction != 6 {
                return Err(format!("parsing time {text:?} as \"2006-01-02T15:04:05.000000Z07:00\": cannot parse it"));
            }
            *value = if name == "Time" { time.to_string() } else { micro_time(time, &text) }.into();
            return Ok(());
        }
        (_, _, "byte") if value.is_string() => {
            let decoded = GO_BASE64.decode(shown(value).replace(['\r', '\n'], ""));
            *value = BASE64_STANDARD.encode(decoded.map_err(|_| format!("illegal base64 data in {path}"))?).into();
            return Ok(());
        }
        ("Quantity", ..) => (false, "resource.Quantity".to_owned()),
        ("IntOrString", ..) => (value.is_string() || is_int32, "int32".to_owned()),
        (_, "string", _) => (value.is_string(), "string".to_owned()),
        (_, "boolean", _) => (value.is_boolean(), "bool".to_owned()),
        (_, "integer", format) => (if format == "int32" { is_int32 } else { value.is_i64() }, format.to_owned()),
        (_, "number", _) => (value.is_number(), "float64".to_owned()),
        (_, "array", _) => (value.is_array(), "[]".to_owned()),
        ("", "object", _) => (value.is_object(), "map[string]".to_owned()),
        (name, "object", _) => (value.is_object(), format!("v1.{name}")),
        _ => return Ok(()),
    };
    let found = match value {
        _ if fits => return Ok(()),
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        other => super::type_of(other),
    };
    let target = if within.is_empty() { "value".to_owned() } else { format!("struct field {within}.{path}") };
    Err(format!("json: cannot unmarshal {found} into Go {target} of type {expected}"))
}

/// The digits behind the seconds of a time.
fn fraction_of(time: &str) -> &str {
    time.split_once('.').and_then(|(_, rest)| rest.split(['Z', '+', '-']).next()).unwrap_or_default()
}

/// The only form that Go's clients read: with six digits of the fraction in `text`.
fn micro_time(time: Time, text: &str) -> String {
    time.to_string().replace('Z', &format!(".{:0<6.6}Z", fraction_of(text)))
}

/// Sets the schema's defaults, writes the fields that Go always writes, and removes the empty ones that it omits.
pub fn complete(schema: Schema<'_>, value: &mut Value) {
    match value {
        Value::Array(items) => {
            let schema = schema.item();
            for item in items {
                if let Some(default) = item.is_null().then(|| default_of_null(schema)).flatten() {
                    *item = default.clone();
                }
                complete(schema, item);
            }
        }
        Value::Object(fields) => {
            for (name, field) in schema.get("properties").as_object().into_iter().flatten() {
                let default = field.get("default");
                let is_unset = |value: &Value| is_zero(value) && field[GO_ZERO] == "omitted";
                if (default.is_some() || field[GO_ZERO] == "written") && fields.get(name).is_none_or(is_unset) {
                    fields.insert(name.clone(), default.cloned().unwrap_or_else(|| zero(Schema::new(field))));
                }
            }
            for (name, value) in fields.iter_mut().filter(|(_, value)| value.is_null()) {
                *value = default_of_null(schema.field_or_any(name)).cloned().unwrap_or_default();
            }
            // Version 0.2.0 stored any form.
            for (name, value) in fields.iter_mut().filter(|(name, _)| name.ends_with("Time")) {
                let text = value.as_str().filter(|_| schema.field_or_any(name).text(GO_TYPE) == "MicroTime");
                if let Some(fixed) = text.and_then(|text| Some(micro_time(text.parse().ok()?, text))) {
                    *value = fixed.into();
                }
            }
            fields.retain(|name, value| !(is_zero(value) && schema.field_or_any(name).text(GO_ZERO) == "omitted"));
            // The managers' sets of fields are large, and have nothing to complete.
            let has_parts =
                |(name, value): &(&String, &mut Value)| *name != "fieldsV1" && (value.is_object() || value.is_array());
            for (name, value) in fields.iter_mut().filter(has_parts) {
                complete(schema.field_or_any(name), value);
            }
        }
        _ => {}
    }
}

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
