//! Validates a custom resource against its schema, with Kubernetes' messages.

use super::budget::Budget;
use super::{formats, pattern, rules};
use crate::limits::{OBJECT_COST_MAX, QUOTED_BYTES_MAX};
use mechi_model::json::{Json, shown};
use mechi_model::limits::FIELD_ERRORS_MAX;
use mechi_model::objects::FieldError;
use mechi_model::objects::schema::{Path, Schema, cut, size, type_of};
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

/// What checking one value against one schema costs, without what depends on their sizes.
const VALUE_COST: u64 = 10;

/// Validates an object: first against the schema, and if that holds, against its rules.
pub(crate) fn validate(schema: Schema<'_>, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let root = Node { schema, value: object, old, path: &Path::Root("") };
    let (mut errors, has_rules) = Budget::run(OBJECT_COST_MAX, |budget| against_schema(&root, budget));
    let stops_rules = |error: &FieldError| !matches!(error.reason(), "FieldValueInvalid" | "FieldValueDuplicate");
    if has_rules && errors.iter().any(stops_rules) {
        let detail = "some validation rules were not checked because the object was invalid; correct the existing \
                      errors to complete validation";
        errors.push(FieldError::invalid("<nil>", "null", detail));
    } else if has_rules {
        errors.extend(Budget::run(OBJECT_COST_MAX, |budget| against_rules(&root, budget)));
    }
    errors
}

/// Returns the errors, and whether a value has rules.
pub(super) fn against_schema(root: &Node<'_>, budget: &mut Budget) -> (Vec<FieldError>, bool) {
    let (mut errors, mut has_rules) = (Vec::new(), false);
    let _ = walk(root, &mut |node| {
        has_rules |= node.schema.get(rules::KEYWORD).is_array();
        // A value that an update leaves as it is stays valid under a stricter schema.
        if node.old != Some(node.value)
            && let Err(why) = check(node, &mut errors, budget)
        {
            let spent = format!("checking the object against its schema costs more than {OBJECT_COST_MAX}");
            errors.push(FieldError::forbidden(node.shown_path(), if budget.is_spent() { &spent } else { &why }));
        }
        goes_on(&errors, budget)
    });
    (errors, has_rules)
}

pub(super) fn against_rules(root: &Node<'_>, budget: &mut Budget) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let _ = walk(root, &mut |node| {
        rules::check(node, &mut errors, budget)?;
        goes_on(&errors, budget)
    });
    errors
}

fn goes_on(errors: &[FieldError], budget: &Budget) -> ControlFlow<()> {
    if errors.len() >= FIELD_ERRORS_MAX || budget.is_spent() {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}

/// A value within an object.
pub(super) struct Node<'a> {
    pub(super) schema: Schema<'a>,
    pub(super) value: &'a Value,
    /// The same value before an update, if it can be told which one that is.
    pub(super) old: Option<&'a Value>,
    pub(super) path: &'a Path<'a>,
}

impl Node<'_> {
    pub(super) fn shown_path(&self) -> String {
        Some(self.path.to_string()).filter(|path| !path.is_empty()).unwrap_or_else(|| "<nil>".to_owned())
    }
}

/// A value as JSON, for a message.
pub(super) fn quoted(value: &Value) -> String {
    cut(&value.to_string(), QUOTED_BYTES_MAX).into_owned()
}

/// Visits each value that the schema describes, outer ones first.
fn walk(node: &Node<'_>, visit: &mut dyn FnMut(&Node<'_>) -> ControlFlow<()>) -> ControlFlow<()> {
    let &Node { schema, value, old, path } = node;
    if value.is_null() && schema.get("nullable") == true {
        return ControlFlow::Continue(());
    }
    visit(node)?;
    for (name, value) in value.as_object().into_iter().flatten() {
        let field = schema.get("properties").get(name).unwrap_or_else(|| schema.get("additionalProperties"));
        if field.is_object() {
            let (old, path) = (old.and_then(|old| old.get(name)), &Path::Field(path, name));
            walk(&Node { schema: Schema::new(field), value, old, path }, visit)?;
        }
    }
    let Some(items) = value.as_array().filter(|_| schema.get("items").is_object()) else {
        return ControlFlow::Continue(());
    };
    let (old_items, is_unchanged) = (old.map_or(&[][..], |old| old.items("")), old == Some(value));
    let old_items: HashMap<_, _> = old_items.iter().filter_map(|item| Some((schema.identity(item)?, item))).collect();
    for (n, value) in items.iter().enumerate() {
        let same = || schema.identity(value).and_then(|identity| old_items.get(&identity).copied());
        let old = is_unchanged.then_some(value).or_else(|| old.and_then(|_| same()));
        walk(&Node { schema: schema.item(), value, old, path: &Path::Item(path, n) }, visit)?;
    }
    ControlFlow::Continue(())
}

/// Checks one value, without the values in it.
///
/// - Errors: the budget is spent; the schema's pattern is invalid.
fn check(node: &Node<'_>, errors: &mut Vec<FieldError>, budget: &mut Budget) -> Result<(), String> {
    budget.spend(VALUE_COST)?;
    let (&Node { schema, value, path, .. }, known_errors) = (node, errors.len());
    let is_int_or_string = schema.get("x-kubernetes-int-or-string") == true;
    let (expected, found) = (if is_int_or_string { "integer,string" } else { schema.text("type") }, type_of(value));
    if !expected.is_empty() && !expected.contains(found) && (expected, found) != ("number", "integer") {
        errors.push(wrong_type(path, expected, found));
        return Ok(());
    }
    if let Some(known) = schema.get("enum").as_array() {
        budget.spend((known.len() * (1 + size(value) / 64) / 4) as u64)?;
        // 1 and 1.0 are the same number.
        if !known.iter().any(|known| known == value || known.is_f64() != value.is_f64() && same_number(known, value)) {
            budget.spend_bytes(size(schema.get("enum")) + size(value))?;
            let known: Vec<String> = known.iter().map(shown).collect();
            let known: Vec<&str> = known.iter().map(String::as_str).collect();
            errors.push(FieldError::unsupported(path.to_string(), &cut(&shown(value), QUOTED_BYTES_MAX), &known));
        }
    }
    let mut broken = alternatives(node, budget)?;
    match value {
        Value::Number(number) => broken.extend(number_bounds(schema, number.as_f64().unwrap_or_default())),
        Value::String(text) => broken.extend(check_text(node, text, errors, budget)?),
        Value::Array(items) => broken.extend(check_list(node, items, errors, budget)?),
        Value::Object(_) => broken.extend(check_object(node, errors, budget)?),
        Value::Null | Value::Bool(_) => {}
    }
    for rule in broken {
        budget.spend_bytes(size(value))?;
        errors.push(FieldError::invalid(node.shown_path(), quoted(value), &format!("{path} in body {rule}")));
    }
    budget.spend(errors[known_errors..].iter().map(|error| VALUE_COST + error.path.len() as u64 / 4).sum())
}

fn same_number(one: &Value, other: &Value) -> bool {
    one.is_number() && one.as_f64() == other.as_f64()
}

fn wrong_type(path: &Path<'_>, expected: &str, found: &str) -> FieldError {
    let found = cut(found, QUOTED_BYTES_MAX);
    let message = format!("Invalid value: {found:?}: {path} in body must be of type {expected}: {found:?}");
    FieldError::other(path.to_string(), "FieldValueTypeInvalid", message)
}

/// Like the two below, it returns the rules that are broken, and adds the errors that have another form.
fn check_text(
    &Node { schema, path, .. }: &Node<'_>,
    text: &str,
    errors: &mut Vec<FieldError>,
    budget: &mut Budget,
) -> Result<Vec<String>, String> {
    let (pattern, format, mut broken) = (schema.text("pattern"), schema.text("format"), Vec::new());
    budget.spend_bytes(if format.is_empty() { text.len() } else { 10 * text.len() + format.len() })?;
    let length = text.chars().count();
    broken.extend(below(schema, "minLength", length).map(|min| format!("should be at least {min} chars long")));
    errors.extend(above(schema, "maxLength", length).map(|max| FieldError::too_long(path.to_string(), max)));
    if !pattern.is_empty() && !pattern::is_match(pattern, text, budget)? {
        broken.push(format!("should match '{pattern}'"));
    }
    if !format.is_empty() && !formats::fits(format, text) {
        errors.push(wrong_type(path, format, text));
    }
    Ok(broken)
}

fn check_list(
    &Node { schema, path, .. }: &Node<'_>,
    items: &[Value],
    errors: &mut Vec<FieldError>,
    budget: &mut Budget,
) -> Result<Option<String>, String> {
    budget.spend_bytes(items.len())?;
    errors.extend(above(schema, "maxItems", items.len()).map(|max| too_many(path, items.len(), max)));
    let mut seen = HashSet::new();
    for (n, identity) in items.iter().map_while(|item| schema.identity(item)).enumerate() {
        budget.spend_bytes(size(&identity))?;
        if let Some(identity) = seen.replace(identity).filter(|_| errors.len() < FIELD_ERRORS_MAX) {
            let message = format!("Duplicate value: {}", quoted(&identity));
            errors.push(FieldError::other(Path::Item(path, n).to_string(), "FieldValueDuplicate", message));
        }
    }
    Ok(below(schema, "minItems", items.len()).map(|min| format!("should have at least {min} items")))
}

fn check_object(
    &Node { schema, value, path, .. }: &Node<'_>,
    errors: &mut Vec<FieldError>,
    budget: &mut Budget,
) -> Result<Option<String>, String> {
    let count = value.entries("").count();
    budget.spend(count as u64 + size(schema.get("required")) as u64 / 5)?;
    errors.extend(above(schema, "maxProperties", count).map(|max| too_many(path, count, max)));
    let missing = schema.get("required").texts("").into_iter().filter(|name| value.get(name).is_none());
    errors.extend(missing.take(FIELD_ERRORS_MAX).map(|name| FieldError::required(path.join(name), "")));
    if schema.allows_no_fields() {
        let names = value.entries("").take(FIELD_ERRORS_MAX).map(|(name, _)| path.join(name));
        errors.extend(names.map(|path| FieldError::forbidden(path, "is a forbidden property")));
    }
    if schema.get("x-kubernetes-embedded-resource") == true {
        let missing = ["apiVersion", "kind"].into_iter().filter(|name| value.text(name).is_empty());
        errors.extend(missing.map(|name| FieldError::required(path.join(name), "must not be empty")));
    }
    Ok(below(schema, "minProperties", count).map(|min| format!("should have at least {min} properties")))
}

fn below(schema: Schema<'_>, keyword: &str, count: usize) -> Option<usize> {
    schema.get(keyword).as_u64().map(|min| min as usize).filter(|min| count < *min)
}

fn above(schema: Schema<'_>, keyword: &str, count: usize) -> Option<usize> {
    schema.get(keyword).as_u64().map(|max| max as usize).filter(|max| count > *max)
}

fn too_many(path: &Path<'_>, count: usize, max: usize) -> FieldError {
    let noun = if max == 1 { "item" } else { "items" };
    FieldError::other(
        path.to_string(),
        "FieldValueTooMany",
        format!("Too many: {count}: must have at most {max} {noun}"),
    )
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
    let is_too_large = schema.text("type") == "integer" && number.abs() > i64::MAX as f64;
    broken.extend(is_too_large.then(|| "must be of type integer with at most 64 bits".to_owned()));
    broken
}

/// Checks `allOf`, `anyOf`, `oneOf` and `not`.
fn alternatives(node: &Node<'_>, budget: &mut Budget) -> Result<Vec<String>, String> {
    let mut holds = |schema: &Value| {
        let (errors, _) = against_schema(&Node { schema: Schema::new(schema), old: None, ..*node }, budget);
        budget.spend(1).map(|()| usize::from(errors.is_empty()))
    };
    let mut broken = Vec::new();
    for (keyword, rule) in
        [("allOf", "all the schemas"), ("anyOf", "at least one schema"), ("oneOf", "one and only one schema")]
    {
        let Some(schemas) = node.schema.get(keyword).as_array() else { continue };
        let count: usize = schemas.iter().map(&mut holds).sum::<Result<_, _>>()?;
        if count == 0 || keyword == "allOf" && count < schemas.len() || keyword == "oneOf" && count > 1 {
            broken.push(format!("must validate {rule} ({keyword})"));
        }
    }
    if node.schema.get("not").is_object() && holds(node.schema.get("not"))? == 1 {
        broken.push("must not validate the schema (not)".to_owned());
    }
    Ok(broken)
}
