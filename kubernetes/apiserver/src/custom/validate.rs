//! Validates a custom resource against its schema, with Kubernetes' messages.
//!
//! Two passes walk the object: the first checks the schema's keywords, and the second its CEL rules. Each pass has a
//! [`Budget`], because a CRD's author can make either arbitrarily expensive.
//!
//! In an update, the walk pairs each value with its previous value. An unchanged value is accepted even if the schema
//! has become stricter since it was stored, which Kubernetes calls ratcheting.

use super::budget::Budget;
use super::{formats, pattern, rules};
use crate::limits::{OBJECT_COST_MAX, QUOTED_BYTES_MAX};
use mechi_model::json::{Json, shown};
use mechi_model::limits::FIELD_ERRORS_MAX;
use mechi_model::rules::FieldError;
use mechi_model::rules::schema::{Path, Schema, cut, size, type_of};
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

/// The base cost of checking one value against one schema. Costs that depend on size are charged in addition.
const VALUE_COST: u64 = 10;

/// Validates an object against the schema's keywords, and then against its CEL rules. The rules are skipped after
/// errors that could break them, such as a wrong type or a missing field.
pub(crate) fn validate(schema: Schema<'_>, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let root = Node { schema, value: object, old, path: &Path::Root("") };
    let (mut errors, has_rules) = Budget::run(OBJECT_COST_MAX, |budget| against_schema(&root, budget));
    if !has_rules {
        return errors;
    }

    let stops_rules = |error: &FieldError| !matches!(error.reason(), "FieldValueInvalid" | "FieldValueDuplicate");
    if errors.iter().any(stops_rules) {
        let detail = "some validation rules were not checked because the object was invalid; correct the existing \
                      errors to complete validation";
        errors.push(FieldError::invalid("<nil>", "null", detail));
    } else {
        errors.extend(Budget::run(OBJECT_COST_MAX, |budget| against_rules(&root, budget)));
    }
    errors
}

/// Runs the first pass. Returns the errors, and whether any visited value has CEL rules for the second pass.
pub(super) fn against_schema(root: &Node<'_>, budget: &mut Budget) -> (Vec<FieldError>, bool) {
    let mut errors = Vec::new();
    let mut has_rules = false;

    let _ = walk(root, &mut |node| {
        has_rules |= node.schema.get(rules::KEYWORD).is_array();

        let is_changed = node.old != Some(node.value);
        if is_changed && let Err(why) = check(node, &mut errors, budget) {
            let spent = format!("checking the object against its schema costs more than {OBJECT_COST_MAX}");
            errors.push(FieldError::forbidden(node.shown_path(), if budget.is_spent() { &spent } else { &why }));
        }
        continue_within_limits(&errors, budget)
    });
    (errors, has_rules)
}

pub(super) fn against_rules(root: &Node<'_>, budget: &mut Budget) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let _ = walk(root, &mut |node| {
        rules::check(node, &mut errors, budget)?;
        continue_within_limits(&errors, budget)
    });
    errors
}

fn continue_within_limits(errors: &[FieldError], budget: &Budget) -> ControlFlow<()> {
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
    /// The value before the update; `None` if there was none, or if it cannot be identified.
    pub(super) old: Option<&'a Value>,
    pub(super) path: &'a Path<'a>,
}

impl Node<'_> {
    pub(super) fn shown_path(&self) -> String {
        let path = self.path.to_string();
        if path.is_empty() { "<nil>".to_owned() } else { path }
    }
}

/// A value as JSON, for a message.
pub(super) fn quoted(value: &Value) -> String {
    cut(&value.to_string(), QUOTED_BYTES_MAX).into_owned()
}

/// Visits each value that the schema describes, outer ones first.
fn walk(node: &Node<'_>, visit: &mut dyn FnMut(&Node<'_>) -> ControlFlow<()>) -> ControlFlow<()> {
    if node.value.is_null() && node.schema.get("nullable") == true {
        return ControlFlow::Continue(());
    }

    visit(node)?;
    match node.value {
        Value::Object(_) => walk_fields(node, visit),
        Value::Array(items) if node.schema.get("items").is_object() => walk_items(node, items, visit),
        _ => ControlFlow::Continue(()),
    }
}

fn walk_fields(node: &Node<'_>, visit: &mut dyn FnMut(&Node<'_>) -> ControlFlow<()>) -> ControlFlow<()> {
    let schema = node.schema;
    // With an empty path, `entries` reads the value itself instead of one of its fields.
    for (name, value) in node.value.entries("") {
        let field = schema.get("properties").get(name).unwrap_or_else(|| schema.get("additionalProperties"));
        if field.is_object() {
            let old = node.old.and_then(|old| old.get(name));
            walk(&Node { schema: Schema::new(field), value, old, path: &Path::Field(node.path, name) }, visit)?;
        }
    }
    ControlFlow::Continue(())
}

/// Walks the items of a list. If the list has changed, an item can be paired with its previous value only by its key.
fn walk_items(
    node: &Node<'_>,
    items: &[Value],
    visit: &mut dyn FnMut(&Node<'_>) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let schema = node.schema;
    let is_unchanged = node.old == Some(node.value);
    let old_items = node.old.map_or(&[][..], |old| old.items(""));
    let old_by_identity: HashMap<_, _> =
        old_items.iter().filter_map(|item| Some((schema.identity(item)?, item))).collect();

    for (index, value) in items.iter().enumerate() {
        let old = if is_unchanged {
            Some(value)
        } else if old_by_identity.is_empty() {
            None
        } else {
            schema.identity(value).and_then(|identity| old_by_identity.get(&identity).copied())
        };
        walk(&Node { schema: schema.item(), value, old, path: &Path::Item(node.path, index) }, visit)?;
    }
    ControlFlow::Continue(())
}

/// Checks one value, but not the values nested in it.
///
/// Most violations are reported as `<path> in body <text>`. For such violations, helpers like `check_text` return just
/// the `<text>`. They push all other errors to `errors` directly.
///
/// # Errors
///
/// Fails if the budget is spent, or if the schema's pattern is invalid.
fn check(node: &Node<'_>, errors: &mut Vec<FieldError>, budget: &mut Budget) -> Result<(), String> {
    budget.spend(VALUE_COST)?;
    if let Some(error) = type_error(node) {
        errors.push(error);
        return Ok(());
    }

    let earlier_error_count = errors.len();
    check_enum(node, errors, budget)?;

    let mut violations = alternatives(node, budget)?;
    match node.value {
        Value::Number(number) => violations.extend(number_bounds(node.schema, number.as_f64().unwrap_or_default())),
        Value::String(text) => violations.extend(check_text(node, text, errors, budget)?),
        Value::Array(items) => violations.extend(check_list(node, items, errors, budget)?),
        Value::Object(_) => violations.extend(check_object(node, errors, budget)?),
        Value::Null | Value::Bool(_) => {}
    }
    for violation in violations {
        budget.spend_bytes(size(node.value))?;
        let detail = format!("{} in body {violation}", node.path);
        errors.push(FieldError::invalid(node.shown_path(), quoted(node.value), &detail));
    }

    let errors_cost = errors[earlier_error_count..].iter().map(|error| VALUE_COST + error.path.len() as u64 / 4).sum();
    budget.spend(errors_cost)
}

fn type_error(node: &Node<'_>) -> Option<FieldError> {
    let is_int_or_string = node.schema.get("x-kubernetes-int-or-string") == true;
    let expected = if is_int_or_string { "integer,string" } else { node.schema.text("type") };
    let found = type_of(node.value);

    let fits = expected.is_empty() || expected.contains(found) || (expected == "number" && found == "integer");
    if fits { None } else { Some(wrong_type(node.path, expected, found)) }
}

fn check_enum(node: &Node<'_>, errors: &mut Vec<FieldError>, budget: &mut Budget) -> Result<(), String> {
    let &Node { schema, value, path, .. } = node;
    let Some(allowed) = schema.get("enum").as_array() else { return Ok(()) };

    budget.spend((allowed.len() * (1 + size(value) / 64) / 4) as u64)?;
    if allowed.iter().any(|candidate| is_same_value(candidate, value)) {
        return Ok(());
    }

    budget.spend_bytes(size(schema.get("enum")) + size(value))?;
    let allowed: Vec<String> = allowed.iter().map(shown).collect();
    let allowed: Vec<&str> = allowed.iter().map(String::as_str).collect();
    errors.push(FieldError::unsupported(path.to_string(), &cut(&shown(value), QUOTED_BYTES_MAX), &allowed));
    Ok(())
}

/// Compares two values. 1 and 1.0 are the same.
fn is_same_value(first: &Value, second: &Value) -> bool {
    let mixes_float_and_integer = first.is_number() && first.is_f64() != second.is_f64();
    first == second || (mixes_float_and_integer && first.as_f64() == second.as_f64())
}

fn wrong_type(path: &Path<'_>, expected: &str, found: &str) -> FieldError {
    let found = cut(found, QUOTED_BYTES_MAX);
    let message = format!("Invalid value: {found:?}: {path} in body must be of type {expected}: {found:?}");
    FieldError::other(path.to_string(), "FieldValueTypeInvalid", message)
}

fn check_text(
    &Node { schema, path, .. }: &Node<'_>,
    text: &str,
    errors: &mut Vec<FieldError>,
    budget: &mut Budget,
) -> Result<Vec<String>, String> {
    let pattern = schema.text("pattern");
    let format = schema.text("format");
    budget.spend_bytes(if format.is_empty() { text.len() } else { 10 * text.len() + format.len() })?;

    let mut violations = Vec::new();
    let length = text.chars().count();
    if let Some(min) = missed_minimum(schema, "minLength", length) {
        violations.push(format!("should be at least {min} chars long"));
    }
    if let Some(max) = exceeded_maximum(schema, "maxLength", length) {
        errors.push(FieldError::too_long(path.to_string(), max));
    }

    if !pattern.is_empty() && !pattern::is_match(pattern, text, budget)? {
        violations.push(format!("should match '{pattern}'"));
    }
    if !format.is_empty() && !formats::fits(format, text) {
        errors.push(wrong_type(path, format, text));
    }
    Ok(violations)
}

fn check_list(
    &Node { schema, path, .. }: &Node<'_>,
    items: &[Value],
    errors: &mut Vec<FieldError>,
    budget: &mut Budget,
) -> Result<Option<String>, String> {
    budget.spend_bytes(items.len())?;
    if let Some(max) = exceeded_maximum(schema, "maxItems", items.len()) {
        errors.push(too_many(path, items.len(), max));
    }

    let mut seen = HashSet::new();
    for (index, identity) in items.iter().map_while(|item| schema.identity(item)).enumerate() {
        budget.spend_bytes(size(&identity))?;
        if let Some(duplicate) = seen.replace(identity)
            && errors.len() < FIELD_ERRORS_MAX
        {
            let message = format!("Duplicate value: {}", quoted(&duplicate));
            errors.push(FieldError::other(Path::Item(path, index).to_string(), "FieldValueDuplicate", message));
        }
    }

    Ok(missed_minimum(schema, "minItems", items.len()).map(|min| format!("should have at least {min} items")))
}

fn check_object(
    &Node { schema, value, path, .. }: &Node<'_>,
    errors: &mut Vec<FieldError>,
    budget: &mut Budget,
) -> Result<Option<String>, String> {
    let count = value.entries("").count();
    budget.spend(count as u64 + size(schema.get("required")) as u64 / 5)?;
    if let Some(max) = exceeded_maximum(schema, "maxProperties", count) {
        errors.push(too_many(path, count, max));
    }

    let missing = schema.get("required").texts("").into_iter().filter(|name| value.get(name).is_none());
    for name in missing.take(FIELD_ERRORS_MAX) {
        errors.push(FieldError::required(path.join(name), ""));
    }

    if schema.allows_no_fields() {
        for (name, _) in value.entries("").take(FIELD_ERRORS_MAX) {
            errors.push(FieldError::forbidden(path.join(name), "is a forbidden property"));
        }
    }

    if schema.get("x-kubernetes-embedded-resource") == true {
        for name in ["apiVersion", "kind"] {
            if value.text(name).is_empty() {
                errors.push(FieldError::required(path.join(name), "must not be empty"));
            }
        }
    }

    Ok(missed_minimum(schema, "minProperties", count).map(|min| format!("should have at least {min} properties")))
}

/// Returns the minimum that `keyword` sets, if `count` is below it.
fn missed_minimum(schema: Schema<'_>, keyword: &str, count: usize) -> Option<usize> {
    schema.get(keyword).as_u64().map(|min| min as usize).filter(|min| count < *min)
}

/// Returns the maximum that `keyword` sets, if `count` is above it.
fn exceeded_maximum(schema: Schema<'_>, keyword: &str, count: usize) -> Option<usize> {
    schema.get(keyword).as_u64().map(|max| max as usize).filter(|max| count > *max)
}

fn too_many(path: &Path<'_>, count: usize, max: usize) -> FieldError {
    let noun = if max == 1 { "item" } else { "items" };
    let message = format!("Too many: {count}: must have at most {max} {noun}");
    FieldError::other(path.to_string(), "FieldValueTooMany", message)
}

fn number_bounds(schema: Schema<'_>, number: f64) -> Vec<String> {
    let mut violations = Vec::new();

    if let Some(minimum) = schema.get("minimum").as_f64() {
        let is_exclusive = schema.get("exclusiveMinimum") == true;
        if is_exclusive && number <= minimum {
            violations.push(format!("should be greater than {minimum}"));
        } else if number < minimum {
            violations.push(format!("should be greater than or equal to {minimum}"));
        }
    }
    if let Some(maximum) = schema.get("maximum").as_f64() {
        let is_exclusive = schema.get("exclusiveMaximum") == true;
        if is_exclusive && number >= maximum {
            violations.push(format!("should be less than {maximum}"));
        } else if number > maximum {
            violations.push(format!("should be less than or equal to {maximum}"));
        }
    }

    if let Some(step) = schema.get("multipleOf").as_f64() {
        let nearest_multiple = (number / step).round() * step;
        if (nearest_multiple - number).abs() > 1e-9 * step {
            violations.push(format!("should be a multiple of {step}"));
        }
    }
    if schema.text("type") == "integer" && number.abs() > i64::MAX as f64 {
        violations.push("must be of type integer with at most 64 bits".to_owned());
    }
    violations
}

/// Checks `allOf`, `anyOf`, `oneOf` and `not`.
fn alternatives(node: &Node<'_>, budget: &mut Budget) -> Result<Vec<String>, String> {
    let mut violations = Vec::new();
    for keyword in ["allOf", "anyOf", "oneOf"] {
        let Some(schemas) = node.schema.get(keyword).as_array() else { continue };

        let mut satisfied = 0;
        for schema in schemas {
            if satisfies(node, schema, budget)? {
                satisfied += 1;
            }
        }

        let (holds, wanted) = match keyword {
            "allOf" => (satisfied > 0 && satisfied == schemas.len(), "all the schemas"),
            "anyOf" => (satisfied > 0, "at least one schema"),
            _ => (satisfied == 1, "one and only one schema"),
        };
        if !holds {
            violations.push(format!("must validate {wanted} ({keyword})"));
        }
    }

    let negated = node.schema.get("not");
    if negated.is_object() && satisfies(node, negated, budget)? {
        violations.push("must not validate the schema (not)".to_owned());
    }
    Ok(violations)
}

/// Whether a node's value is valid under another schema.
fn satisfies(node: &Node<'_>, schema: &Value, budget: &mut Budget) -> Result<bool, String> {
    let alternative = Node { schema: Schema::new(schema), value: node.value, old: None, path: node.path };
    let (errors, _) = against_schema(&alternative, budget);

    // If the budget ran out during the check, `errors` is unreliable. This payment then fails.
    budget.spend(1)?;
    Ok(errors.is_empty())
}
