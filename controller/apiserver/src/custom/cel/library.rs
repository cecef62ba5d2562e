//! Calls the crate `cel` for arithmetic, conversions, times and the plain functions of strings.

use super::value::{Key, Value};
use super::{Result, types};
use crate::custom::budget::Budget;
use cel::common::ast::{CallExpr, Expr, IdedExpr, LiteralValue};
use cel::objects::{Key as CelKey, Map};
use cel::{Context, Env, ExecutionError, Value as Cel};
use mechi_model::objects::schema::cut;
use std::sync::{Arc, LazyLock};

/// What a call costs beyond reading its arguments.
const CALL_COST: u64 = 3;

/// Bytes of an error's message, which may quote an argument.
const MESSAGE_BYTES: usize = 200;

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut environment = Env::stdlib();
    cel::extensions::strings(&mut environment).expect("the extension declares new functions");
    Arc::new(environment)
});

pub(super) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Value> {
    budget.spend(CALL_COST)?;
    let no_overload = || {
        let types: Vec<&str> = arguments.iter().map(Value::type_name).collect();
        format!("no such overload: {}({})", name.trim_start_matches('.'), types.join(", "))
    };
    if !types::is_function(name) {
        return Err(format!("undeclared reference to '{}'", name.trim_start_matches('.')));
    }
    let (mut context, mut variables) = (Context::with_env(ENVIRONMENT.clone()), Vec::new());
    for (argument, variable) in arguments.iter().zip(["a", "b", "c", "d", "e"]) {
        context.add_variable_from_value(variable, to_library(argument, budget)?);
        variables.push(IdedExpr { id: 0, expr: Expr::Ident(variable.to_owned()) });
    }
    let target = (name.starts_with('.') && !variables.is_empty()).then(|| Box::new(variables.remove(0)));
    let call = CallExpr { func_name: name.trim_start_matches('.').to_owned(), target, args: variables };
    let result = context.resolve(&IdedExpr { id: 0, expr: Expr::Call(call) }).map_err(|error| match error {
        ExecutionError::DivisionByZero(_) => "division by zero".to_owned(),
        ExecutionError::RemainderByZero(_) => "modulus by zero".to_owned(),
        ExecutionError::Overflow(..) => "integer overflow".to_owned(),
        ExecutionError::FunctionError { function, message } => format!("{function}: {}", cut(&message, MESSAGE_BYTES)),
        _ => no_overload(),
    });
    let result = from_library(&result?)?;
    budget.spend(result.weight() as u64 / 10).map(|()| result)
}

pub(super) fn literal(literal: &LiteralValue) -> Result<Value> {
    from_library(&Cel::try_from(literal.to_val().as_ref()).map_err(|error| error.to_string())?)
}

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
        // The library copies each part, and may print it.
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
