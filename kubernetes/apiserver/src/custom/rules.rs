//! Validates and evaluates the two uses of CEL: a schema's `x-kubernetes-validations` rules, and a webhook's
//! `matchConditions`.

use super::budget::Budget;
use super::cel::{self, Program, Type, Value as Cel};
use super::validate::{Node, quoted};
use crate::limits::{CONDITIONS_COST_MAX, OBJECT_COST_MAX, QUOTED_BYTES_MAX, RULE_COST_MAX, RULE_ESTIMATE_MAX};
use mechi_model::json::Json;
use mechi_model::limits::FIELD_ERRORS_MAX;
use mechi_model::rules::FieldError;
use mechi_model::rules::schema::{Path, Schema, cut, size};
use serde_json::Value;
use std::collections::HashSet;
use std::ops::ControlFlow;

/// The keyword of a schema's rules.
pub(super) const KEYWORD: &str = "x-kubernetes-validations";

/// The advice in errors about rules that are too expensive.
pub(super) const ADVICE: &str = "try simplifying the rule, or adding maxItems, maxProperties, and maxLength where \
                                 arrays, maps, and strings are declared";

const REASONS: [&str; 4] = ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Whether all `matchConditions` of a webhook hold. If any condition is false, errors in the others are ignored.
pub(crate) fn conditions_hold(conditions: &[Value], variables: &[(&str, &Value)]) -> Result<bool, String> {
    if conditions.is_empty() {
        return Ok(true);
    }

    // Converting the variables needs no budget, because the size of the request already bounds that work.
    let mut unbounded = Budget::new(u64::MAX);
    let mut converted = Vec::new();
    for &(name, json) in variables {
        converted.push((name, Cel::of(Schema::any(), json, &mut unbounded)?));
    }

    Budget::run(CONDITIONS_COST_MAX, |budget| {
        let mut first_error = None;
        for condition in conditions {
            match evaluate_condition(condition, &converted, budget) {
                Ok(false) => return Ok(false),
                _ if budget.is_spent() => return Err(format!("its conditions cost more than {CONDITIONS_COST_MAX}")),
                Err(why) if first_error.is_none() => {
                    first_error = Some(format!("condition {}: {why}", condition["name"]));
                }
                _ => {}
            }
        }
        first_error.map_or(Ok(true), Err)
    })
}

fn evaluate_condition(condition: &Value, variables: &[(&str, Cel)], budget: &mut Budget) -> Result<bool, String> {
    let program = cel::compile(condition.text("expression"), budget)?;
    match evaluate_bool(&program, variables, budget) {
        Evaluated::Bool(holds) => Ok(holds),
        Evaluated::Failed(why) => Err(why),
        Evaluated::TooExpensive => Err(too_expensive()),
    }
}

/// Checks the syntax of the `matchConditions` that a write adds to a configuration of webhooks.
pub(crate) fn validate_conditions(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let stored: HashSet<&Value> = old.items("webhooks").iter().flat_map(|hook| hook.items("matchConditions")).collect();
    errors.extend(Budget::run(OBJECT_COST_MAX, |budget| compile_conditions(new, &stored, budget)));
}

/// Compiles the conditions that are not stored already, and returns their errors.
fn compile_conditions(configuration: &Value, stored: &HashSet<&Value>, budget: &mut Budget) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (hook_index, hook) in configuration.items("webhooks").iter().enumerate() {
        for (index, condition) in hook.items("matchConditions").iter().enumerate() {
            let text = condition.text("expression");
            if text.is_empty() || stored.contains(condition) || errors.len() == FIELD_ERRORS_MAX {
                continue;
            }

            if let Err(why) = cel::compile(text, budget) {
                let path = format!("webhooks[{hook_index}].matchConditions[{index}].expression");
                errors.push(FieldError::invalid(path, quoted(&condition["expression"]), &compilation_failed(&why)));
            }
        }
    }
    errors
}

fn compilation_failed(why: &str) -> String {
    format!("compilation failed: {}", cut(why, QUOTED_BYTES_MAX))
}

/// The result of an expression that should be true or false.
enum Evaluated {
    Bool(bool),
    Failed(String),
    TooExpensive,
}

fn evaluate_bool(program: &Program, variables: &[(&str, Cel)], budget: &mut Budget) -> Evaluated {
    match budget.within(RULE_COST_MAX, |budget| cel::evaluate(program, variables, budget)) {
        Some(Ok(Cel::Bool(holds))) => Evaluated::Bool(holds),
        Some(Ok(_)) => Evaluated::Failed("no bool".to_owned()),
        Some(Err(why)) => Evaluated::Failed(why),
        None => Evaluated::TooExpensive,
    }
}

fn too_expensive() -> String {
    format!("call cost exceeds limit of {RULE_COST_MAX}")
}

/// Evaluates the rules of one value. Returns `Break` if a rule does not compile or is too expensive; the caller must
/// then evaluate no further rules.
pub(super) fn check(node: &Node<'_>, errors: &mut Vec<FieldError>, budget: &mut Budget) -> ControlFlow<()> {
    // With an empty path, `items` reads the value itself instead of one of its fields.
    let rules = node.schema.get(KEYWORD).items("");
    if rules.is_empty() {
        return ControlFlow::Continue(());
    }

    let Err(why) = check_all(node, rules, errors, budget) else { return ControlFlow::Continue(()) };
    let why = if budget.is_spent() {
        format!("validation failed due to running out of cost budget of {OBJECT_COST_MAX}")
    } else {
        why
    };

    let detail = format!("{why}, no further validation rules will be run");
    errors.push(FieldError::invalid(node.shown_path(), node.schema.get("type"), &detail));
    ControlFlow::Break(())
}

/// Adds an error for each rule that does not hold. Fails if a rule does not compile, or costs too much.
fn check_all(
    node: &Node<'_>,
    rules: &[Value],
    errors: &mut Vec<FieldError>,
    budget: &mut Budget,
) -> Result<(), String> {
    let is_unchanged = node.old == Some(node.value);
    let new = Cel::of(node.schema, node.value, budget)?;
    let old = match node.old {
        Some(old) if !old.is_null() => Some(Cel::of(node.schema, old, budget)?),
        _ => None,
    };

    for rule in rules {
        let program = cel::compile(rule.text("rule"), budget).map_err(|why| format!("rule compile error: {why}"))?;
        if errors.len() >= FIELD_ERRORS_MAX {
            break;
        }
        // Ratcheting: an unchanged value is accepted even if the rule has become stricter since the value was stored.
        if is_unchanged && !program.is_transition {
            continue;
        }

        let old_self = match old.clone() {
            old if rule.is("optionalOldSelf") => Cel::optional(old)?,
            Some(old) => old,
            None if program.is_transition => continue,
            None => Cel::Null,
        };
        let variables = [("self", new.clone()), ("oldSelf", old_self)];

        match evaluate_bool(&program, &variables, budget) {
            Evaluated::Bool(true) => {}
            Evaluated::Bool(false) => {
                let message = computed_message(rule, &variables, budget).unwrap_or_else(|| fixed_message(rule));
                errors.push(violation(node, rule, &message));
            }
            Evaluated::Failed(why) => {
                let detail = format!("{why} evaluating rule: {}", rule_name(rule));
                errors.push(FieldError::invalid(node.shown_path(), node.schema.get("type"), &detail));
            }
            Evaluated::TooExpensive => return Err(format!("{} for rule: {}", too_expensive(), rule_name(rule))),
        }
    }
    Ok(())
}

/// Names a rule by its message, or else by its expression.
fn rule_name(rule: &Value) -> String {
    let name = match rule.text("message").trim() {
        "" => rule.text("rule").trim(),
        message => message,
    };
    cut(name, QUOTED_BYTES_MAX).into_owned()
}

fn fixed_message(rule: &Value) -> String {
    let name = rule_name(rule);
    if rule.text("message").trim().is_empty() { format!("failed rule: {name}") } else { name }
}

/// Returns the result of a rule's `messageExpression`, if that is one short line.
fn computed_message(rule: &Value, variables: &[(&str, Cel)], budget: &mut Budget) -> Option<String> {
    let program = cel::compile(rule["messageExpression"].as_str()?, budget).ok()?;
    let result = budget.within(RULE_COST_MAX, |budget| cel::evaluate(&program, variables, budget))?;
    let Ok(Cel::String(message)) = result else { return None };

    let message = message.trim();
    let is_short_line = (1..=QUOTED_BYTES_MAX).contains(&message.len()) && !message.contains('\n');
    if is_short_line { Some(message.to_owned()) } else { None }
}

/// Returns the error for a rule that is false, with the rule's `reason` and `fieldPath`.
fn violation(node: &Node<'_>, rule: &Value, message: &str) -> FieldError {
    let path = match field_path(node.schema, rule.text("fieldPath")) {
        Some(path) if !path.is_empty() => format!("{}{path}", node.path).trim_start_matches('.').to_owned(),
        _ => node.shown_path(),
    };
    let scalar = match node.value {
        Value::Object(_) | Value::Array(_) => None,
        scalar => Some(quoted(scalar)),
    };

    match (rule.text("reason"), scalar) {
        ("FieldValueRequired", _) => FieldError::required(path, message),
        ("FieldValueForbidden", _) => FieldError::forbidden(path, message),
        ("FieldValueDuplicate", None) => FieldError::other(path, "FieldValueDuplicate", "Duplicate value".to_owned()),
        ("FieldValueDuplicate", Some(value)) => {
            FieldError::other(path, "FieldValueDuplicate", format!("Duplicate value: {value}"))
        }
        (_, None) => FieldError::other(path, "FieldValueInvalid", format!("Invalid value: {message}")),
        (_, Some(value)) => FieldError::invalid(path, value, message),
    }
}

/// Converts a path such as `.a['b.c']` to the notation of error messages. Returns `None` if the schema lacks the field.
fn field_path(schema: Schema<'_>, path: &str) -> Option<String> {
    field_at(schema, path).map(|(shown, _)| shown)
}

/// Like [`field_path`], with the field's schema.
pub(super) fn field_at<'a>(mut schema: Schema<'a>, mut rest: &str) -> Option<(String, Schema<'a>)> {
    let mut shown = String::new();
    while !rest.is_empty() {
        let (name, after_name) = match rest.strip_prefix('.') {
            Some(after_dot) => after_dot.split_at(after_dot.find(['.', '[']).unwrap_or(after_dot.len())),
            None => rest.strip_prefix("['")?.split_once("']")?,
        };
        let name = name.replace("\\'", "'");
        rest = after_name;

        let map_values = schema.get("additionalProperties");
        let is_map = map_values.is_object();
        shown += &if is_map { format!("[{name}]") } else { format!(".{name}") };
        schema = match schema.get("properties").get(&name) {
            Some(field) => Schema::new(field),
            None if is_map => Schema::new(map_values),
            None => return None,
        };
    }
    Some((shown, schema))
}

/// A schema within a CRD, with the context that is needed to validate its rules.
pub(super) struct Place<'a> {
    pub(super) schema: &'a Value,
    pub(super) path: &'a Path<'a>,
    /// The maximum number of values that one object can have at this path; `None` if an enclosing list or map is
    /// unbounded.
    pub(super) count: Option<u64>,
    /// Whether an update can match a value at this path with its previous value. Every enclosing list must have keys.
    pub(super) is_correlated: bool,
}

/// Validates the rules of a schema in a CRD, and returns their estimated cost.
pub(super) fn validate(place: &Place<'_>, errors: &mut Vec<FieldError>, budget: &mut Budget) -> u64 {
    let rules = place.schema.items(KEYWORD);
    if rules.is_empty() {
        return 0;
    }

    let type_keywords = ["type", "x-kubernetes-int-or-string", "x-kubernetes-embedded-resource"];
    if !type_keywords.iter().any(|keyword| place.schema.has(keyword)) {
        errors.push(FieldError::forbidden(place.path.join(KEYWORD), "rules need a schema with a type"));
    }

    let schema = Schema::new(place.schema);
    let self_type = Type::of(schema);
    let schema_bytes = size(place.schema);
    // Without a bound in the schema, the size of a request bounds the number of values.
    let value_count = place.count.unwrap_or_else(|| cel::BODY_BYTES / (cel::size_min(schema) + 1));

    let rules_path = Path::Field(place.path, KEYWORD);
    let mut total_cost = 0_u64;
    for (index, rule) in rules.iter().enumerate() {
        if errors.len() >= FIELD_ERRORS_MAX || budget.is_spent() {
            break;
        }

        let rule = RuleInCrd { rule, path: &Path::Item(&rules_path, index), is_correlated: place.is_correlated };
        let is_optional = rule.rule.is("optionalOldSelf");
        let old_type = if is_optional { Type::container("optional", self_type.clone()) } else { self_type.clone() };
        let variables = [("self", self_type.clone()), ("oldSelf", old_type)];

        // The rule is charged once per value, and the message expression only once.
        for (field, wanted_type, evaluation_count) in
            [("rule", "bool", value_count), ("messageExpression", "string", 1)]
        {
            let Some(text) = rule.rule[field].as_str() else { continue };

            let analysis = analyze(text, &variables, schema_bytes, evaluation_count, budget);
            match rule.validate_expression(field, wanted_type, analysis) {
                Ok(cost) => total_cost = total_cost.saturating_add(cost),
                Err(error) => errors.push(error),
            }
        }
        rule.validate_reporting(schema, errors);
    }
    total_cost
}

/// The result of type-checking an expression.
struct Analysis {
    result_type: &'static str,
    /// The estimated cost of all evaluations of the expression for one object.
    cost: u64,
    /// Whether it reads `oldSelf`.
    is_transition: bool,
}

fn analyze(
    text: &str,
    variables: &[(&str, Type<'_>)],
    schema_bytes: usize,
    evaluation_count: u64,
    budget: &mut Budget,
) -> Result<Analysis, String> {
    let program = cel::compile(text, budget)?;
    let (result_type, cost) =
        cel::check(&program, variables, schema_bytes, budget).map_err(|why| format!("ERROR: <input>: {why}"))?;

    Ok(Analysis {
        result_type: result_type.name,
        cost: cost.saturating_mul(evaluation_count),
        is_transition: program.is_transition,
    })
}

/// One rule of a schema that is being validated.
struct RuleInCrd<'a> {
    rule: &'a Value,
    path: &'a Path<'a>,
    is_correlated: bool,
}

impl RuleInCrd<'_> {
    fn invalid(&self, field: &str, detail: &str) -> FieldError {
        FieldError::invalid(self.path.join(field), quoted(&self.rule[field]), detail)
    }

    /// Judges the expression in `rule` or in `messageExpression`. Returns its cost, or its first error.
    fn validate_expression(
        &self,
        field: &str,
        wanted_type: &str,
        analysis: Result<Analysis, String>,
    ) -> Result<u64, FieldError> {
        if self.rule.text(field).trim().is_empty() {
            return Err(FieldError::required(self.path.join(field), "must be non-empty"));
        }

        let analysis = analysis.map_err(|why| self.invalid(field, &compilation_failed(&why)))?;
        if analysis.result_type != wanted_type && analysis.result_type != "dyn" {
            return Err(self.invalid(field, &format!("cel expression must evaluate to a {wanted_type}")));
        }
        if analysis.cost > RULE_ESTIMATE_MAX {
            let detail = format!("estimated {field} cost exceeds budget of {RULE_ESTIMATE_MAX} ({ADVICE})");
            return Err(FieldError::forbidden(self.path.join(field), &detail));
        }

        if field == "rule" {
            if analysis.is_transition && !self.is_correlated {
                return Err(self.invalid(field, "oldSelf cannot be used on the uncorrelatable portion of the schema"));
            }
            if !analysis.is_transition && self.rule.has("optionalOldSelf") {
                return Err(self.invalid("optionalOldSelf", "may not be set if oldSelf is not used in rule"));
            }
        }
        Ok(analysis.cost)
    }

    /// Validates the fields that shape the error for a false rule: `message`, `reason` and `fieldPath`.
    fn validate_reporting(&self, schema: Schema<'_>, errors: &mut Vec<FieldError>) {
        let rule = self.rule;
        let message = rule.text("message").trim();
        if rule.has("message") && message.is_empty() {
            errors.push(self.invalid("message", "must be non-empty if specified"));
        } else if message.contains(['\n', '\r']) {
            errors.push(self.invalid("message", "must not contain line breaks"));
        } else if message.is_empty() && rule.text("rule").trim().contains('\n') {
            let detail = "message must be specified if rule contains line breaks";
            errors.push(FieldError::required(self.path.join("message"), detail));
        }

        if let Some(reason) = rule["reason"].as_str()
            && !REASONS.contains(&reason)
        {
            errors.push(FieldError::unsupported(self.path.join("reason"), reason, &REASONS));
        }
        if field_path(schema, rule.text("fieldPath")).is_none() {
            errors.push(self.invalid("fieldPath", "must be a valid path"));
        }
    }
}
