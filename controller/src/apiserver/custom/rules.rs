//! Evaluates CEL: the rules of custom resources, and the conditions of webhooks. Also compiles patterns.

use super::validate::Node;
use crate::apiserver::limits::{COMPILED_CACHED_MAX, RULE_BYTES_MAX};
use crate::json::Json;
use crate::limits::FIELD_ERRORS_MAX;
use crate::objects::FieldError;
use crate::objects::schema::Schema;
use cel::objects::OptionalValue;
use cel::{Context, Env, Program, Value as Cel};
use regex::Regex;
use serde_json::Value;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex};

/// The keyword of a schema's rules.
pub(crate) const KEYWORD: &str = "x-kubernetes-validations";

/// Words of CEL that a rule writes as `__word__` to name a field.
const RESERVED: &str = "true false null in as break const continue else for function if import let loop package \
                        namespace return var void while";

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut environment = Env::stdlib();
    for extension in [cel::extensions::strings, cel::extensions::lists] {
        extension(&mut environment).expect("the extensions declare different functions");
    }
    Arc::new(environment)
});

type Compiled<T> = LazyLock<Mutex<HashMap<String, Arc<T>>>>;

fn cached<T>(all: &Compiled<T>, text: &str, compile: impl Fn() -> Result<T, String>) -> Result<Arc<T>, String> {
    let lock = || all.lock().expect("no thread panics while it has the lock");
    if let Some(found) = lock().get(text) {
        return Ok(found.clone());
    }
    let (compiled, mut all) = (Arc::new(compile()?), lock());
    if all.len() >= COMPILED_CACHED_MAX {
        all.clear();
    }
    all.insert(text.to_owned(), compiled.clone());
    Ok(compiled)
}

/// Compiles a regular expression.
pub(crate) fn pattern(text: &str) -> Result<Arc<Regex>, String> {
    static PATTERNS: Compiled<Regex> = LazyLock::new(Mutex::default);
    cached(&PATTERNS, text, || Regex::new(text).map_err(|error| error.to_string()))
}

/// Parses an expression. Types and the names of functions are checked only when it is evaluated.
pub(crate) fn program(text: &str) -> Result<Arc<Program>, String> {
    static PROGRAMS: Compiled<Program> = LazyLock::new(Mutex::default);
    if text.len() > RULE_BYTES_MAX {
        return Err(format!("the expression has {} bytes, and may have {RULE_BYTES_MAX} at most", text.len()));
    }
    cached(&PROGRAMS, text, || ENVIRONMENT.compile(text).map_err(|errors| errors.to_string()))
}

fn evaluate(text: &str, variables: &[(&str, Cel)]) -> Result<Cel, String> {
    let mut context = Context::with_env(ENVIRONMENT.clone());
    let is_ip = |text: Arc<String>| text.parse::<IpAddr>().is_ok();
    context.add_function("isIP", is_ip).map_err(|error| error.to_string())?;
    variables.iter().for_each(|(name, value)| context.add_variable_from_value(*name, value.clone()));
    program(text)?.execute(&context).map_err(|error| error.to_string())
}

/// Evaluates a condition over values without a schema.
pub(crate) fn holds(text: &str, variables: &[(&str, &Value)]) -> Result<bool, String> {
    let variables: Vec<_> = variables.iter().map(|(name, value)| (*name, convert(Schema::any(), value))).collect();
    Ok(evaluate(text, &variables)? == Cel::Bool(true))
}

/// Checks the rules of one value.
pub(super) fn check(node: &Node<'_>, errors: &mut Vec<FieldError>) {
    let rules = node.schema.get(KEYWORD).items("");
    if rules.is_empty() || errors.len() >= FIELD_ERRORS_MAX {
        return;
    }
    let (new, old) = (convert(node.schema, node.value), node.old.map(|old| convert(node.schema, old)));
    for rule in rules {
        let text = rule.text("rule");
        let is_transition = program(text).is_ok_and(|program| program.references().has_variable("oldSelf"));
        let old = match old.clone() {
            old if rule.is("optionalOldSelf") => {
                Cel::Opaque(Arc::new(old.map_or_else(OptionalValue::none, OptionalValue::of)))
            }
            None if is_transition => continue,
            Some(_) if !is_transition && node.old == Some(node.value) => continue,
            old => old.unwrap_or(Cel::Null),
        };
        let variables = [("self", new.clone()), ("oldSelf", old)];
        let message = match evaluate(text, &variables) {
            Ok(Cel::Bool(true)) => continue,
            Err(why) => format!("{why} evaluating rule: {text}"),
            Ok(_) => match rule["messageExpression"].as_str().map(|message| evaluate(message, &variables)) {
                Some(Ok(Cel::String(message))) => message.to_string(),
                _ => rule["message"].as_str().map_or_else(|| format!("failed rule: {text}"), str::to_owned),
            },
        };
        errors.push(error(node, rule, &message));
    }
}

fn error(node: &Node<'_>, rule: &Value, message: &str) -> FieldError {
    let path = format!("{}{}", node.path, rule.text("fieldPath"));
    let path = Some(path.trim_start_matches('.')).filter(|path| !path.is_empty()).unwrap_or("<nil>");
    match rule.text("reason") {
        "FieldValueRequired" => FieldError::required(path, message),
        "FieldValueForbidden" => FieldError::forbidden(path, message),
        _ if node.value.is_object() || node.value.is_array() => {
            FieldError::other(path, "FieldValueInvalid", format!("Invalid value: {message}"))
        }
        _ => FieldError::invalid(path, node.value, message),
    }
}

/// Gives a value the type that its schema has in CEL.
fn convert(schema: Schema<'_>, value: &Value) -> Cel {
    match value {
        Value::Null => Cel::Null,
        Value::Bool(value) => Cel::Bool(*value),
        Value::Number(number) => match number.as_i64().filter(|_| schema.text("type") != "number") {
            Some(whole) => Cel::Int(whole),
            None => Cel::Float(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => {
            let text = Cel::from(text.as_str());
            let conversion = match schema.text("format") {
                "date-time" => "timestamp(text)",
                "duration" => "duration(text)",
                _ => return text,
            };
            evaluate(conversion, &[("text", text.clone())]).unwrap_or(text)
        }
        Value::Array(items) => items.iter().map(|item| convert(schema.item(), item)).collect::<Vec<_>>().into(),
        Value::Object(fields) => {
            let is_property = |name: &str| schema.get("properties").get(name).is_some();
            let entry = |(name, value): (&String, &Value)| {
                (
                    if is_property(name) { escaped(name) } else { name.clone() },
                    convert(schema.field_or_any(name), value),
                )
            };
            let mut map: HashMap<String, Cel> = fields.iter().map(entry).collect();
            // Rules may also write this word as it is.
            map.extend(map.get("__namespace__").cloned().map(|value| ("namespace".to_owned(), value)));
            map.into()
        }
    }
}

/// The name by which a rule refers to a field.
fn escaped(name: &str) -> String {
    if RESERVED.split(' ').any(|word| word == name) {
        return format!("__{name}__");
    }
    name.replace("__", "__underscores__").replace('.', "__dot__").replace('-', "__dash__").replace('/', "__slash__")
}
