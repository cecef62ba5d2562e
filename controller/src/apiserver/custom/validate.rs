//! Validates a custom resource against its schema, with Kubernetes' messages.

use super::rules;
use crate::json::{Json, shown};
use crate::limits::FIELD_ERRORS_MAX;
use crate::objects::FieldError;
use crate::objects::schema::{Schema, join, type_of};
use crate::types::time::Time;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, Ipv6Addr};

/// Validates an object: first against the schema, and if that holds, against its rules.
pub(crate) fn validate(schema: Schema<'_>, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let (mut errors, mut has_rules) = (Vec::new(), false);
    walk(schema, object, old, "", &mut |node| {
        has_rules |= node.schema.get(rules::KEYWORD).is_array();
        // A value that an update leaves as it is stays valid under a stricter schema.
        if node.old != Some(node.value) && errors.len() < FIELD_ERRORS_MAX {
            check(node, &mut errors);
        }
    });
    let stops_rules = |error: &FieldError| !matches!(error.reason(), "FieldValueInvalid" | "FieldValueDuplicate");
    if has_rules && errors.iter().any(stops_rules) {
        let detail = "some validation rules were not checked because the object was invalid; correct the existing \
                      errors to complete validation";
        errors.push(FieldError::invalid("<nil>", "null", detail));
    } else if has_rules {
        walk(schema, object, old, "", &mut |node| rules::check(node, &mut errors));
    }
    errors
}

/// A value within an object.
pub(super) struct Node<'a> {
    pub(super) schema: Schema<'a>,
    pub(super) value: &'a Value,
    /// The same value before an update, if it can be told which one that is.
    pub(super) old: Option<&'a Value>,
    pub(super) path: &'a str,
}

/// Visits each value that the schema describes, outer ones first.
fn walk(schema: Schema<'_>, value: &Value, old: Option<&Value>, path: &str, visit: &mut dyn FnMut(&Node<'_>)) {
    if value.is_null() && schema.get("nullable") == true {
        return;
    }
    visit(&Node { schema, value, old, path });
    for (name, value) in value.entries("") {
        let field = schema.get("properties").get(name).unwrap_or_else(|| schema.get("additionalProperties"));
        if field.is_object() {
            walk(Schema::new(field), value, old.and_then(|old| old.get(name)), &join(path, name), visit);
        }
    }
    let (old_items, is_unchanged) = (old.map_or(&[][..], |old| old.items("")), old == Some(value));
    let old_items: HashMap<_, _> = old_items.iter().filter_map(|item| Some((schema.identity(item)?, item))).collect();
    for (n, item) in value.items("").iter().enumerate() {
        let same = || schema.identity(item).and_then(|identity| old_items.get(&identity).copied());
        walk(schema.item(), item, is_unchanged.then_some(item).or_else(same), &format!("{path}[{n}]"), visit);
    }
}

/// Checks one value, without the values in it.
fn check(node: &Node<'_>, errors: &mut Vec<FieldError>) {
    let &Node { schema, value, path, .. } = node;
    let is_int_or_string = schema.get("x-kubernetes-int-or-string") == true;
    let (expected, found) = (if is_int_or_string { "integer,string" } else { schema.text("type") }, type_of(value));
    if !expected.is_empty() && !expected.contains(found) && (expected, found) != ("number", "integer") {
        let message = format!("Invalid value: {found:?}: {path} in body must be of type {expected}: {found:?}");
        return errors.push(FieldError::other(path, "FieldValueTypeInvalid", message));
    }
    if let Some(known) = schema.get("enum").as_array().filter(|known| !known.contains(value)) {
        let known: Vec<String> = known.iter().map(shown).collect();
        errors.push(FieldError::unsupported(path, &shown(value), &known.iter().map(|at| &**at).collect::<Vec<_>>()));
    }
    let mut broken = alternatives(node);
    match value {
        Value::Number(number) => broken.extend(number_bounds(schema, number.as_f64().unwrap_or_default())),
        Value::String(text) => {
            broken.extend(text_form(schema, text));
            let length = text.chars().count();
            broken.extend(below(schema, "minLength", length).map(|min| format!("should be at least {min} chars long")));
            errors.extend(above(schema, "maxLength", length).map(|max| FieldError::too_long(path, max)));
        }
        Value::Array(items) => {
            broken
                .extend(below(schema, "minItems", items.len()).map(|min| format!("should have at least {min} items")));
            errors.extend(above(schema, "maxItems", items.len()).map(|max| too_many(path, items.len(), max)));
            let mut seen = HashSet::new();
            for (n, identity) in items.iter().filter_map(|item| schema.identity(item)).enumerate() {
                if let Some(identity) = seen.replace(identity) {
                    let message = format!("Duplicate value: {identity}");
                    errors.push(FieldError::other(format!("{path}[{n}]"), "FieldValueDuplicate", message));
                }
            }
        }
        Value::Object(fields) => {
            let too_few = below(schema, "minProperties", fields.len());
            broken.extend(too_few.map(|min| format!("should have at least {min} properties")));
            errors.extend(above(schema, "maxProperties", fields.len()).map(|max| too_many(path, fields.len(), max)));
            let missing = schema.get("required").texts("").into_iter().filter(|name| !fields.contains_key(*name));
            errors.extend(missing.map(|name| FieldError::required(join(path, name), "")));
        }
        Value::Null | Value::Bool(_) => {}
    }
    errors.extend(broken.iter().map(|rule| FieldError::invalid(path, value, &format!("{path} in body {rule}"))));
}

fn below(schema: Schema<'_>, keyword: &str, count: usize) -> Option<usize> {
    schema.get(keyword).as_u64().map(|min| min as usize).filter(|min| count < *min)
}

fn above(schema: Schema<'_>, keyword: &str, count: usize) -> Option<usize> {
    schema.get(keyword).as_u64().map(|max| max as usize).filter(|max| count > *max)
}

fn too_many(path: &str, count: usize, max: usize) -> FieldError {
    let noun = if max == 1 { "item" } else { "items" };
    FieldError::other(path, "FieldValueTooMany", format!("Too many: {count}: must have at most {max} {noun}"))
}

fn number_bounds(schema: Schema<'_>, number: f64) -> Vec<String> {
    let mut broken = Vec::new();
    for (keyword, exclusive, side, sign) in
        [("minimum", "exclusiveMinimum", "greater", 1.0), ("maximum", "exclusiveMaximum", "less", -1.0)]
    {
        let Some(bound) = schema.get(keyword).as_f64() else { continue };
        match schema.get(exclusive) == true {
            true if number * sign <= bound * sign => broken.push(format!("should be {side} than {bound}")),
            false if number * sign < bound * sign => broken.push(format!("should be {side} than or equal to {bound}")),
            _ => {}
        }
    }
    let is_missed = |step: &f64| ((number / step).round() * step - number).abs() > 1e-9 * step;
    let step = schema.get("multipleOf").as_f64().filter(is_missed);
    broken.extend(step.map(|step| format!("should be a multiple of {step}")));
    broken
}

fn text_form(schema: Schema<'_>, text: &str) -> Option<String> {
    let (pattern, format) = (schema.text("pattern"), schema.text("format"));
    let matches = |pattern| rules::pattern(pattern).is_ok_and(|pattern| pattern.is_match(text));
    if !pattern.is_empty() && !matches(pattern) {
        return Some(format!("should match '{pattern}'"));
    }
    let fits = match format {
        "date-time" => text.parse::<Time>().is_ok(),
        "date" => format!("{text}T00:00:00Z").parse::<Time>().is_ok(),
        "byte" => BASE64_STANDARD.decode(text).is_ok(),
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "uuid" => matches("^[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}$"),
        _ => true,
    };
    (!fits).then(|| format!("must be of type {format}: {text:?}"))
}

/// Checks `allOf`, `anyOf`, `oneOf` and `not`.
fn alternatives(node: &Node<'_>) -> Vec<String> {
    let holds = |schema: &&Value| validate(Schema::new(schema), node.value, None).is_empty();
    let mut broken = Vec::new();
    for (keyword, rule) in
        [("allOf", "all the schemas"), ("anyOf", "at least one schema"), ("oneOf", "one and only one schema")]
    {
        let Some(schemas) = node.schema.get(keyword).as_array() else { continue };
        let count = schemas.iter().filter(holds).count();
        if count == 0 || keyword == "allOf" && count < schemas.len() || keyword == "oneOf" && count > 1 {
            broken.push(format!("must validate {rule} ({keyword})"));
        }
    }
    let not = Some(node.schema.get("not")).filter(|not| not.is_object()).filter(holds);
    broken.extend(not.map(|_| "must not validate the schema (not)".to_owned()));
    broken
}
