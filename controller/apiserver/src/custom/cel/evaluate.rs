//! Evaluates an expression, and pays for each step before it is taken.

use super::syntax::{Expression, Loop, LoopKind, Program};
use super::value::{Key, Value, field_key};
use super::{Result, functions, types};
use crate::custom::budget::Budget;
use std::collections::BTreeMap;

/// The cost of making a list, and a map, as in Kubernetes.
pub(super) const LIST_COST: u64 = 10;
pub(super) const MAP_COST: u64 = 30;

/// Evaluates an expression with these variables.
pub(crate) fn evaluate(program: &Program, variables: &[(&str, Value)], budget: &mut Budget) -> Result<Value> {
    Evaluation { variables: variables.to_vec(), budget }.value(&program.root)
}

struct Evaluation<'a> {
    /// Inner ones last.
    variables: Vec<(&'a str, Value)>,
    budget: &'a mut Budget,
}

impl<'a> Evaluation<'a> {
    /// Only dispatches, since its frame is on the stack once for each level of the expression.
    fn value(&mut self, expression: &'a Expression) -> Result<Value> {
        match expression {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::Variable(name) => self.variable(name),
            Expression::Field(of, name) => self.field(of, name, false),
            Expression::Has(of, name) => self.field(of, name, true),
            Expression::List(items) => self.list(items),
            Expression::Map(entries) => self.map(entries),
            Expression::Call(name, arguments) => self.call(name, arguments),
            Expression::Loop(each) => self.fold(each),
        }
    }

    fn truth(&mut self, expression: &'a Expression) -> Result<bool> {
        match self.value(expression)? {
            Value::Bool(truth) => Ok(truth),
            other => Err(format!("no such overload: a condition has the type {}", other.type_name())),
        }
    }

    fn variable(&mut self, name: &str) -> Result<Value> {
        self.budget.spend_bytes(name.len() / 4 + self.variables.len())?;
        let found = self.variables.iter().rev().find(|(known, _)| *known == name).map(|(_, value)| value.clone());
        found.or_else(|| types::name(name).map(Value::Type)).ok_or_else(|| format!("undeclared reference to '{name}'"))
    }

    fn field(&mut self, of: &'a Expression, name: &str, only_tests: bool) -> Result<Value> {
        let (of, key) = (self.value(of)?, Value::from(field_key(name)));
        self.budget.spend_bytes(name.len() / 4)?;
        match only_tests {
            true => functions::look_up(&of, &key).map(|found| Value::Bool(found.is_some())),
            false => functions::index(&of, &key),
        }
    }

    /// The value of an item or an entry; `None` if it is optional and absent.
    fn part(&mut self, expression: &'a Expression, is_optional: bool) -> Result<Option<Value>> {
        Ok(match self.value(expression)? {
            Value::Optional(value) if is_optional => Option::clone(&value),
            value => Some(value),
        })
    }

    fn list(&mut self, items: &'a [(Expression, bool)]) -> Result<Value> {
        self.budget.spend(LIST_COST + items.len() as u64 / 4)?;
        let mut values = Vec::new();
        for (item, is_optional) in items {
            values.extend(self.part(item, *is_optional)?);
        }
        Value::list(values)
    }

    fn map(&mut self, entries: &'a [(Expression, Expression, bool)]) -> Result<Value> {
        self.budget.spend(MAP_COST)?;
        let mut values = BTreeMap::new();
        for (key, value, is_optional) in entries {
            if let (key, Some(value)) = (self.value(key)?, self.part(value, *is_optional)?) {
                self.budget.spend_bytes(key.weight())?;
                values.insert(key.key()?, value);
            }
        }
        Value::map(values)
    }

    fn call(&mut self, name: &str, arguments: &'a [Expression]) -> Result<Value> {
        match (name, arguments) {
            ("_&&_" | "_||_", [left, right]) => self.either(left, right, name == "_||_").map(Value::Bool),
            ("_?_:_", [condition, then, otherwise]) => {
                self.budget.spend(1)?;
                let chosen = if self.truth(condition)? { then } else { otherwise };
                self.value(chosen)
            }
            (".or" | ".orValue", [optional, otherwise]) => self.or(optional, otherwise, name == ".orValue"),
            _ => {
                let mut values = Vec::with_capacity(arguments.len());
                for argument in arguments {
                    values.push(self.value(argument)?);
                }
                functions::call(name, &values, self.budget)
            }
        }
    }

    /// The side that is `decisive` decides, even if the other is an error.
    fn either(&mut self, left: &'a Expression, right: &'a Expression, decisive: bool) -> Result<bool> {
        self.budget.spend(1)?;
        let left = self.truth(left);
        if left == Ok(decisive) {
            return left;
        }
        let right = self.truth(right);
        if right == Ok(decisive) { right } else { left.and(right) }
    }

    fn or(&mut self, optional: &'a Expression, otherwise: &'a Expression, unwraps: bool) -> Result<Value> {
        self.budget.spend(1)?;
        let optional = self.value(optional)?;
        let Value::Optional(inner) = &optional else { return Err("no such overload: or needs an optional".to_owned()) };
        match Option::clone(inner) {
            Some(value) => Ok(if unwraps { value } else { optional }),
            None => self.value(otherwise),
        }
    }

    fn fold(&mut self, each: &'a Loop) -> Result<Value> {
        self.budget.spend(1)?;
        let range = self.value(&each.range)?;
        let decisive = match each.kind {
            LoopKind::All => Some(false),
            LoopKind::Exists => Some(true),
            _ => None,
        };
        let (mut results, mut error) = (Vec::new(), None);
        for (key, item) in steps(each.kind, &range)? {
            self.budget.spend(1)?;
            let (outer, is_key) = (self.variables.len(), each.variables.len() == 2 || matches!(range, Value::Map(_)));
            let values = [key.clone(), item].into_iter().skip(usize::from(!is_key));
            self.variables.extend(each.variables.iter().map(String::as_str).zip(values));
            let result = self.step(each);
            self.variables.truncate(outer);
            match (result, decisive) {
                (Ok(Some(Value::Bool(truth))), Some(decisive)) if truth == decisive => return Ok(Value::Bool(truth)),
                (result, Some(_)) => error = error.or(result.err()),
                (result, None) => results.extend(result?.map(|value| (key, value))),
            }
        }
        error.map_or_else(|| finish(each.kind, &range, results, self.budget), Err)
    }

    /// The value of a loop's body; `None` if the filter skips it.
    fn step(&mut self, each: &'a Loop) -> Result<Option<Value>> {
        if let Some(filter) = &each.filter
            && !self.truth(filter)?
        {
            return Ok(None);
        }
        match each.kind {
            LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => self.truth(&each.body).map(Value::Bool).map(Some),
            _ => self.value(&each.body).map(Some),
        }
    }
}

/// The indexes or keys of a loop's range, with their values.
fn steps<'a>(kind: LoopKind, range: &'a Value) -> Result<Box<dyn Iterator<Item = (Value, Value)> + 'a>> {
    Ok(match (range, matches!(kind, LoopKind::OptionalMap | LoopKind::OptionalFlatMap)) {
        (Value::List(items, _), false) => Box::new((0..).map(Value::Int).zip(items.iter().cloned())),
        (Value::Map(entries), false) => Box::new(entries.iter().map(|(key, value)| (key.into(), value.clone()))),
        (Value::Optional(value), true) => Box::new(value.iter().map(|value| (Value::Null, value.clone()))),
        _ => return Err(format!("no such overload: a loop over a value of the type {}", range.type_name())),
    })
}

/// The value of a loop that no step has decided, from the index or key and the result of each step.
fn finish(kind: LoopKind, range: &Value, mut results: Vec<(Value, Value)>, budget: &mut Budget) -> Result<Value> {
    match kind {
        LoopKind::All | LoopKind::Exists => Ok(Value::Bool(kind == LoopKind::All)),
        LoopKind::ExistsOne => {
            Ok(Value::Bool(results.iter().filter(|(_, value)| matches!(value, Value::Bool(true))).count() == 1))
        }
        LoopKind::List => Value::list(results.into_iter().map(|(_, value)| value).collect()),
        LoopKind::Map | LoopKind::MapEntries => {
            let mut entries = BTreeMap::new();
            let mut insert = |key: Key, value| {
                budget.spend_bytes(Value::from(&key).weight())?;
                entries.insert(key, value).map_or(Ok(()), |_| Err("insert failed: key already exists".to_owned()))
            };
            for (key, value) in results {
                match value {
                    value if kind == LoopKind::Map => insert(key.key()?, value)?,
                    Value::Map(its) => its.iter().try_for_each(|(key, value)| insert(key.clone(), value.clone()))?,
                    _ => return Err("no such overload: transformMapEntry needs a map".to_owned()),
                }
            }
            Value::map(entries)
        }
        LoopKind::SortBy => {
            functions::sort(&mut results, |(_, key)| key, budget)?;
            Value::list(results.iter().map(|(index, _)| functions::index(range, index)).collect::<Result<_>>()?)
        }
        LoopKind::OptionalMap => Value::optional(results.pop().map(|(_, value)| value)),
        LoopKind::OptionalFlatMap => results.pop().map_or_else(|| Value::optional(None), |(_, value)| Ok(value)),
    }
}
