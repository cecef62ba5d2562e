//! Evaluates an expression, and pays for each step before it is taken.
//!
//! In CEL an error need not end the evaluation: `false && error` and `error && false` are both false. So `&&`, `||`,
//! `all` and `exists` continue after an error, and return it only if no other operand decides the result. An expression
//! cannot use this to outrun its budget: once the budget is spent, every later payment fails too.

use super::field_names::field_key;
use super::syntax::{Element, Entry, Expression, Loop, LoopKind, Program};
use super::value::{Key, Value};
use super::{Result, functions, types};
use crate::custom::budget::Budget;
use std::collections::BTreeMap;

/// The costs of making a list and of making a map, as in Kubernetes.
pub(super) const LIST_COST: u64 = 10;
pub(super) const MAP_COST: u64 = 30;

/// Evaluates an expression with these variables.
pub(crate) fn evaluate(program: &Program, variables: &[(&str, Value)], budget: &mut Budget) -> Result<Value> {
    Evaluation { variables: variables.to_vec(), budget }.value(&program.root)
}

struct Evaluation<'a> {
    /// The variables in scope, innermost last. A later variable shadows an earlier one with the same name.
    variables: Vec<(&'a str, Value)>,
    budget: &'a mut Budget,
}

/// An item of a loop's range, or the result of the loop's body for that item, together with the item's key.
struct Keyed {
    /// The item's index in a list, or its key in a map. It is null in an optional value.
    key: Value,
    value: Value,
}

impl<'a> Evaluation<'a> {
    /// Evaluates any expression. This function is recursive, so it only dispatches, to keep its stack frame small.
    fn value(&mut self, expression: &'a Expression) -> Result<Value> {
        match expression {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::Variable(name) => self.variable(name),
            Expression::Field { operand, name } => self.field(operand, name),
            Expression::Has { operand, name } => self.has_field(operand, name),
            Expression::List(items) => self.list(items),
            Expression::Map(entries) => self.map(entries),
            Expression::Call { name, arguments } => self.call(name, arguments),
            Expression::Loop(comprehension) => self.run_loop(comprehension),
        }
    }

    fn condition(&mut self, expression: &'a Expression) -> Result<bool> {
        match self.value(expression)? {
            Value::Bool(holds) => Ok(holds),
            other => Err(format!("no such overload: a condition has the type {}", other.type_name())),
        }
    }

    /// Resolves an identifier: as a variable if one is in scope, and otherwise as a type name such as `int`.
    fn variable(&mut self, name: &str) -> Result<Value> {
        self.budget.spend_bytes(name.len() / 4 + self.variables.len())?;

        if let Some((_, value)) = self.variables.iter().rfind(|(known, _)| *known == name) {
            return Ok(value.clone());
        }
        types::type_name(name).map(Value::Type).ok_or_else(|| format!("undeclared reference to '{name}'"))
    }

    fn field(&mut self, operand: &'a Expression, name: &str) -> Result<Value> {
        let object = self.value(operand)?;
        let key = self.key_of_field(name)?;
        functions::index(&object, &key)
    }

    fn has_field(&mut self, operand: &'a Expression, name: &str) -> Result<Value> {
        let object = self.value(operand)?;
        let key = self.key_of_field(name)?;
        Ok(Value::Bool(functions::look_up(&object, &key)?.is_some()))
    }

    /// Returns the key of a field, and pays for looking it up.
    fn key_of_field(&mut self, name: &str) -> Result<Value> {
        self.budget.spend_bytes(name.len() / 4)?;
        Ok(Value::from(field_key(name)))
    }

    /// Evaluates an item of a list or a value of a map; `None` if it is optional and absent.
    fn element(&mut self, element: &'a Element) -> Result<Option<Value>> {
        match self.value(&element.expression)? {
            Value::Optional(value) if element.is_optional => Ok(Option::clone(&value)),
            value => Ok(Some(value)),
        }
    }

    fn list(&mut self, items: &'a [Element]) -> Result<Value> {
        self.budget.spend(LIST_COST + items.len() as u64 / 4)?;

        let mut values = Vec::new();
        for item in items {
            if let Some(value) = self.element(item)? {
                values.push(value);
            }
        }
        Value::list(values)
    }

    fn map(&mut self, entries: &'a [Entry]) -> Result<Value> {
        self.budget.spend(MAP_COST)?;

        let mut values = BTreeMap::new();
        for entry in entries {
            let key = self.value(&entry.key)?;
            if let Some(value) = self.element(&entry.value)? {
                self.budget.spend_bytes(key.weight())?;
                values.insert(key.key()?, value);
            }
        }
        Value::map(values)
    }

    /// Evaluates a call. A few operators and methods evaluate only the arguments that they need.
    fn call(&mut self, name: &str, arguments: &'a [Expression]) -> Result<Value> {
        match (name, arguments) {
            ("_&&_" | "_||_", [left, right]) => {
                let decisive = name == "_||_";
                self.logical(left, right, decisive).map(Value::Bool)
            }
            ("_?_:_", [condition, then, otherwise]) => {
                self.budget.spend(1)?;
                let chosen = if self.condition(condition)? { then } else { otherwise };
                self.value(chosen)
            }
            (".or" | ".orValue", [optional, otherwise]) => self.optional_or(name, optional, otherwise),
            _ => {
                let mut values = Vec::with_capacity(arguments.len());
                for argument in arguments {
                    values.push(self.value(argument)?);
                }
                functions::call(name, &values, self.budget)
            }
        }
    }

    /// Evaluates `&&` or `||`. `decisive` is the operand value that decides the result even if the other operand fails:
    /// false for `&&`, and true for `||`.
    fn logical(&mut self, left: &'a Expression, right: &'a Expression, decisive: bool) -> Result<bool> {
        self.budget.spend(1)?;

        let left = self.condition(left);
        if left == Ok(decisive) {
            return left;
        }

        let right = self.condition(right);
        if right == Ok(decisive) { right } else { left.and(right) }
    }

    /// Evaluates `.or`, which returns a present optional as it is, or `.orValue`, which returns the value within.
    fn optional_or(&mut self, name: &str, optional: &'a Expression, otherwise: &'a Expression) -> Result<Value> {
        self.budget.spend(1)?;

        let optional = self.value(optional)?;
        let Value::Optional(inner) = &optional else { return Err("no such overload: or needs an optional".to_owned()) };
        match Option::clone(inner) {
            Some(value) if name == ".orValue" => Ok(value),
            Some(_) => Ok(optional),
            None => self.value(otherwise),
        }
    }

    fn run_loop(&mut self, comprehension: &'a Loop) -> Result<Value> {
        self.budget.spend(1)?;
        let range = self.value(&comprehension.range)?;

        if matches!(comprehension.kind, LoopKind::All | LoopKind::Exists) {
            return self.quantify(comprehension, &range).map(Value::Bool);
        }

        let mut results = Vec::new();
        for item in items(comprehension.kind, &range)? {
            self.budget.spend(1)?;
            let key = item.key.clone();
            if let Some(value) = self.step(comprehension, &range, item)? {
                results.push(Keyed { key, value });
            }
        }
        combine(comprehension.kind, &range, results, self.budget)
    }

    /// Evaluates `all` or `exists`. The first error is the result only if no item decides it.
    fn quantify(&mut self, comprehension: &'a Loop, range: &Value) -> Result<bool> {
        let decisive = comprehension.kind == LoopKind::Exists;

        let mut first_error = None;
        for item in items(comprehension.kind, range)? {
            self.budget.spend(1)?;
            match self.step(comprehension, range, item) {
                Ok(Some(Value::Bool(holds))) if holds == decisive => return Ok(decisive),
                Err(error) if first_error.is_none() => first_error = Some(error),
                _ => {}
            }
        }

        match first_error {
            Some(error) => Err(error),
            None => Ok(!decisive),
        }
    }

    /// Evaluates a loop's body with its variables bound to one item; `None` if the filter skips the item.
    fn step(&mut self, comprehension: &'a Loop, range: &Value, item: Keyed) -> Result<Option<Value>> {
        let outer_variable_count = self.variables.len();
        match comprehension.variables.as_slice() {
            [key, value] => self.variables.extend([(key.as_str(), item.key), (value.as_str(), item.value)]),
            [key] if matches!(range, Value::Map(_)) => self.variables.push((key.as_str(), item.key)),
            [value] => self.variables.push((value.as_str(), item.value)),
            _ => unreachable!("a loop has one or two variables"),
        }

        let result = self.filtered_body(comprehension);
        self.variables.truncate(outer_variable_count);
        result
    }

    fn filtered_body(&mut self, comprehension: &'a Loop) -> Result<Option<Value>> {
        if let Some(filter) = &comprehension.filter
            && !self.condition(filter)?
        {
            return Ok(None);
        }

        let value = if comprehension.kind.has_boolean_body() {
            Value::Bool(self.condition(&comprehension.body)?)
        } else {
            self.value(&comprehension.body)?
        };
        Ok(Some(value))
    }
}

/// Returns the items of a loop's range.
fn items<'a>(kind: LoopKind, range: &'a Value) -> Result<Box<dyn Iterator<Item = Keyed> + 'a>> {
    match range {
        Value::List(values, _) if !kind.has_optional_range() => {
            let indexed = (0..).zip(values.iter());
            Ok(Box::new(indexed.map(|(index, value)| Keyed { key: Value::Int(index), value: value.clone() })))
        }
        Value::Map(entries) if !kind.has_optional_range() => {
            Ok(Box::new(entries.iter().map(|(key, value)| Keyed { key: key.into(), value: value.clone() })))
        }
        Value::Optional(value) if kind.has_optional_range() => {
            Ok(Box::new(value.iter().map(|value| Keyed { key: Value::Null, value: value.clone() })))
        }
        _ => Err(format!("no such overload: a loop over a value of the type {}", range.type_name())),
    }
}

/// Makes the value of a loop from the results of its body.
fn combine(kind: LoopKind, range: &Value, mut results: Vec<Keyed>, budget: &mut Budget) -> Result<Value> {
    match kind {
        LoopKind::All | LoopKind::Exists => unreachable!("a quantifier collects no results"),
        LoopKind::ExistsOne => {
            let true_count = results.iter().filter(|result| matches!(result.value, Value::Bool(true))).count();
            Ok(Value::Bool(true_count == 1))
        }
        LoopKind::List => Value::list(results.into_iter().map(|result| result.value).collect()),
        LoopKind::Map => {
            let mut entries = BTreeMap::new();
            for result in results {
                insert_new(&mut entries, result.key.key()?, result.value, budget)?;
            }
            Value::map(entries)
        }
        LoopKind::MapEntries => union_of_maps(&results, budget),
        LoopKind::SortBy => {
            functions::sort(&mut results, |result| &result.value, budget)?;
            let sorted = results.iter().map(|result| functions::index(range, &result.key));
            Value::list(sorted.collect::<Result<_>>()?)
        }
        LoopKind::OptionalMap => Value::optional(results.pop().map(|result| result.value)),
        LoopKind::OptionalFlatMap => match results.pop() {
            Some(result) => Ok(result.value),
            None => Value::optional(None),
        },
    }
}

fn union_of_maps(results: &[Keyed], budget: &mut Budget) -> Result<Value> {
    let mut entries = BTreeMap::new();
    for result in results {
        let Value::Map(map) = &result.value else {
            return Err("no such overload: transformMapEntry needs a map".to_owned());
        };
        for (key, value) in map.iter() {
            insert_new(&mut entries, key.clone(), value.clone(), budget)?;
        }
    }
    Value::map(entries)
}

/// Adds an entry to a map, and fails if the map already contains the key.
fn insert_new(entries: &mut BTreeMap<Key, Value>, key: Key, value: Value, budget: &mut Budget) -> Result<()> {
    budget.spend_bytes(Value::from(&key).weight())?;

    match entries.insert(key, value) {
        Some(_) => Err("insert failed: key already exists".to_owned()),
        None => Ok(()),
    }
}
