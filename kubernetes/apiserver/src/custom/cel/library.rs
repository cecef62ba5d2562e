//! Calls the crate `cel` for arithmetic, conversions, times and the plain functions of strings.
//!
//! The crate's interpreter cannot be interrupted when the budget runs out. So we never give it a whole expression, only
//! a single call whose arguments are already evaluated.

use super::value::{Key, Value};
use super::{Result, signatures};
use crate::custom::budget::Budget;
use cel::common::ast::{CallExpr, Expr, IdedExpr, LiteralValue};
use cel::objects::{Key as CelKey, Map};
use cel::{Context, Env, ExecutionError, Value as Cel};
use mechi_model::rules::schema::cut;
use std::sync::{Arc, LazyLock};

/// What a call costs beyond reading its arguments.
const CALL_COST: u64 = 3;

/// An error message may quote a large argument, so it is truncated to this many bytes.
const MESSAGE_BYTES: usize = 200;

/// The names of the variables through which we pass a call's arguments to the crate.
const ARGUMENT_NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut environment = Env::stdlib();
    cel::extensions::strings(&mut environment).expect("the extension declares new functions");
    Arc::new(environment)
});

/// Calls a function of the crate, and pays for the call and for its result.
pub(super) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Value> {
    budget.spend(CALL_COST)?;
    let bare_name = name.trim_start_matches('.');
    if !signatures::is_function(name) {
        return Err(format!("undeclared reference to '{bare_name}'"));
    }

    let mut context = Context::with_env(ENVIRONMENT.clone());
    let mut variables = Vec::new();
    for (argument, variable) in arguments.iter().zip(ARGUMENT_NAMES) {
        context.add_variable_from_value(variable, to_library(argument, budget)?);
        variables.push(IdedExpr { id: 0, expr: Expr::Ident(variable.to_owned()) });
    }

    let has_target = name.starts_with('.') && !variables.is_empty();
    let target = if has_target { Some(Box::new(variables.remove(0))) } else { None };
    let call = CallExpr { func_name: bare_name.to_owned(), target, args: variables };
    let resolved = context.resolve(&IdedExpr { id: 0, expr: Expr::Call(call) });

    let result = from_library(&resolved.map_err(|error| error_message(error, bare_name, arguments))?)?;
    budget.spend(result.weight() as u64 / 10)?;
    Ok(result)
}

fn error_message(error: ExecutionError, name: &str, arguments: &[Value]) -> String {
    match error {
        ExecutionError::DivisionByZero(_) => "division by zero".to_owned(),
        ExecutionError::RemainderByZero(_) => "modulus by zero".to_owned(),
        ExecutionError::Overflow(..) => "integer overflow".to_owned(),
        ExecutionError::FunctionError { function, message } => format!("{function}: {}", cut(&message, MESSAGE_BYTES)),
        _ => {
            let types: Vec<&str> = arguments.iter().map(Value::type_name).collect();
            format!("no such overload: {name}({})", types.join(", "))
        }
    }
}

/// Converts a literal of the crate's parser.
pub(super) fn literal(literal: &LiteralValue) -> Result<Value> {
    let value = Cel::try_from(literal.to_val().as_ref()).map_err(|error| error.to_string())?;
    from_library(&value)
}

/// Converts an argument to the crate's value type. A container is charged its full weight (roughly its size as JSON),
/// because the crate copies every element, and may also format it.
fn to_library(value: &Value, budget: &mut Budget) -> Result<Cel> {
    Ok(match value {
        Value::Null => Cel::Null,
        Value::Bool(value) => Cel::Bool(*value),
        Value::Int(value) => Cel::Int(*value),
        Value::Uint(value) => Cel::UInt(*value),
        Value::Double(value) => Cel::Float(*value),
        Value::String(text) => (&**text).into(),
        Value::Type(name) => (*name).into(),
        Value::Bytes(bytes) => Cel::Bytes(Arc::new(bytes.to_vec())),
        Value::Duration(duration) => Cel::Duration(*duration),
        Value::Timestamp(time) => Cel::Timestamp(*time),
        Value::List(items, _) => {
            budget.spend(value.weight() as u64)?;
            Cel::List(Arc::new(items.iter().map(|item| to_library(item, budget)).collect::<Result<_>>()?))
        }
        Value::Map(entries) => {
            budget.spend(value.weight() as u64)?;
            let entries = entries.iter().map(|(key, value)| Ok((library_key(key), to_library(value, budget)?)));
            Cel::Map(Map { map: Arc::new(entries.collect::<Result<_>>()?) })
        }
        Value::Optional(_) | Value::Extension(_) => return Err(format!("no such overload for {}", value.type_name())),
    })
}

fn library_key(key: &Key) -> CelKey {
    match key {
        Key::Bool(value) => (*value).into(),
        Key::Int(value) => (*value).into(),
        Key::Uint(value) => (*value).into(),
        Key::String(text) => (&**text).into(),
    }
}

fn from_library(value: &Cel) -> Result<Value> {
    Ok(match value {
        Cel::Null => Value::Null,
        Cel::Bool(value) => Value::Bool(*value),
        Cel::Int(value) => Value::Int(*value),
        Cel::UInt(value) => Value::Uint(*value),
        Cel::Float(value) => Value::Double(*value),
        Cel::String(text) => text.as_str().into(),
        Cel::Bytes(bytes) => Value::Bytes(bytes.as_slice().into()),
        Cel::Duration(duration) => Value::Duration(*duration),
        Cel::Timestamp(time) => Value::Timestamp(*time),
        Cel::List(items) => Value::list(items.iter().map(from_library).collect::<Result<_>>()?)?,
        other => return Err(format!("an unexpected result of the type {}", other.type_of())),
    })
}
