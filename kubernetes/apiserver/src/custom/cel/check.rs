//! Type-checks an expression against a schema, and estimates its cost for the largest value that the schema allows.
//!
//! If a type cannot be inferred, any type is allowed; if a size cannot be inferred, it is taken as zero. So the check
//! may accept a rule that Kubernetes refuses, but never the reverse. A rule whose cost was underestimated is stopped
//! when its evaluation runs out of budget.
//!
//! Two costs appear here. The *estimate* is what an evaluation could cost. The *budget* pays for the check itself.

use super::Result;
use super::evaluate::{LIST_COST, MAP_COST};
use super::signatures::{self, Signature};
use super::syntax::{Element, Entry, Expression, Loop, LoopKind, Program};
use super::types::{self, Type};
use super::value::Value;
use crate::custom::budget::Budget;
use crate::custom::pattern;

/// Returns the type of an expression and its estimated cost. `schema_bytes` is the size of the variables' schema.
pub(crate) fn check<'a>(
    program: &'a Program,
    variables: &[(&'a str, Type<'a>)],
    schema_bytes: usize,
    budget: &'a mut Budget,
) -> Result<(Type<'a>, u64)> {
    let step_cost = 1 + schema_bytes as u64 / 2_000;
    let mut checker = Checker { variables: variables.to_vec(), estimate: 0, step_cost, budget };

    let result_type = checker.type_of(&program.root)?;
    Ok((result_type, checker.estimate))
}

struct Checker<'a> {
    /// The variables in scope, innermost last. A later variable shadows an earlier one with the same name.
    variables: Vec<(&'a str, Type<'a>)>,
    /// The estimated cost of what was checked so far.
    estimate: u64,
    /// The cost of one step of the check. It grows with the schema, since a step may read all of it.
    step_cost: u64,
    budget: &'a mut Budget,
}

impl<'a> Checker<'a> {
    fn add_estimate(&mut self, cost: u64) {
        self.estimate = self.estimate.saturating_add(cost);
    }

    /// Checks any expression. This function is recursive, so it only dispatches, to keep its stack frame small.
    fn type_of(&mut self, expression: &'a Expression) -> Result<Type<'a>> {
        self.budget.spend(self.step_cost)?;
        match expression {
            Expression::Literal(value) => Ok(literal_type(value)),
            Expression::Variable(name) => self.variable(name),
            Expression::Field { operand, name } => self.field(operand, name),
            Expression::Has { operand, name } => self.has_field(operand, name),
            Expression::List(items) => self.list(items),
            Expression::Map(entries) => self.map(entries),
            Expression::Call { name, arguments } => self.call(name, arguments),
            Expression::Loop(comprehension) => self.check_loop(comprehension),
        }
    }

    fn variable(&mut self, name: &str) -> Result<Type<'a>> {
        self.add_estimate(1);

        if let Some((_, variable_type)) = self.variables.iter().rfind(|(known, _)| *known == name) {
            return Ok(variable_type.clone());
        }
        types::type_name(name).map(|_| Type::named("type")).ok_or_else(|| undeclared(name))
    }

    fn field(&mut self, operand: &'a Expression, name: &str) -> Result<Type<'a>> {
        let operand_type = self.type_of(operand)?;
        if matches!(operand_type.name, "map" | "object") {
            self.add_estimate(1);
        }
        field_type(&operand_type, name)
    }

    fn has_field(&mut self, operand: &'a Expression, name: &str) -> Result<Type<'a>> {
        let operand_type = self.type_of(operand)?;
        field_type(&operand_type, name)?;
        Ok(Type::named("bool"))
    }

    fn list(&mut self, items: &'a [Element]) -> Result<Type<'a>> {
        self.add_estimate(LIST_COST);

        let mut item_type_names = Vec::new();
        for item in items {
            let item_type = self.type_of(&item.expression)?;
            item_type_names.push(if item.is_optional { "dyn" } else { item_type.name });
        }

        let mut list = Type::container("list", common_type(&item_type_names));
        list.size = items.len() as u64;
        Ok(list)
    }

    fn map(&mut self, entries: &'a [Entry]) -> Result<Type<'a>> {
        self.add_estimate(MAP_COST);

        for entry in entries {
            self.type_of(&entry.key)?;
            self.type_of(&entry.value.expression)?;
        }
        Ok(Type::named("map"))
    }

    fn call(&mut self, name: &str, arguments: &'a [Expression]) -> Result<Type<'a>> {
        // Each argument is estimated separately, because a conditional evaluates only one of its branches.
        let outer_estimate = self.estimate;
        let mut types = Vec::new();
        let mut estimates = Vec::new();
        for argument in arguments {
            self.estimate = 0;
            types.push(self.type_of(argument)?);
            estimates.push(self.estimate);
        }
        self.estimate = outer_estimate.saturating_add(call_estimate(name, &types, &estimates));

        // A second argument that is a literal string can be a pattern, or the name of an optional field.
        let literal = match arguments.get(1) {
            Some(Expression::Literal(value)) => value.as_str(),
            _ => None,
        };
        if let Some(text) = literal
            && matches!(name, "matches" | ".matches" | ".find" | ".findAll")
        {
            pattern::check(text, self.budget)?;
        }

        call_type(name, &types, literal)
    }

    fn check_loop(&mut self, comprehension: &'a Loop) -> Result<Type<'a>> {
        let range = self.type_of(&comprehension.range)?;

        // Estimate one iteration on its own, then multiply by the maximum number of items in the range.
        let outer_estimate = std::mem::take(&mut self.estimate);
        let outer_variable_count = self.variables.len();
        self.bind_variables(comprehension, &range)?;
        let filter = comprehension.filter.as_ref().map(|filter| self.type_of(filter)).transpose()?;
        let body = self.type_of(&comprehension.body)?;
        self.variables.truncate(outer_variable_count);

        self.add_estimate(step_overhead(comprehension.kind));
        self.estimate = self.estimate.saturating_mul(range.size).saturating_add(outer_estimate);

        if let Some(filter) = &filter {
            require_bool(filter)?;
        }
        loop_type(comprehension.kind, range, body)
    }

    /// Checks that a loop can run over its range, and declares its variables.
    fn bind_variables(&mut self, comprehension: &'a Loop, range: &Type<'a>) -> Result<()> {
        let is_valid_range = match range.name {
            "dyn" => true,
            "list" | "map" => !comprehension.kind.has_optional_range(),
            "optional" => comprehension.kind.has_optional_range(),
            _ => false,
        };
        if !is_valid_range {
            return Err(format!("expression of type '{}' cannot be range of a comprehension", range.name));
        }

        match comprehension.variables.as_slice() {
            [key, value] => self.variables.extend([(key.as_str(), range.key()), (value.as_str(), range.inner())]),
            [key] if range.name == "map" => self.variables.push((key.as_str(), range.key())),
            [value] => self.variables.push((value.as_str(), range.inner())),
            _ => unreachable!("a loop has one or two variables"),
        }
        Ok(())
    }
}

fn undeclared(name: &str) -> String {
    format!("undeclared reference to '{name}' (in container '')")
}

fn literal_type<'a>(value: &Value) -> Type<'a> {
    let mut literal = Type::named(value.type_name());
    if let Value::String(text) = value {
        literal.size = text.chars().count() as u64;
    }
    literal
}

fn field_type<'a>(operand: &Type<'a>, name: &str) -> Result<Type<'a>> {
    match operand.name {
        "dyn" => Ok(Type::named("dyn")),
        "optional" => Ok(Type::container("optional", field_type(&operand.inner(), name)?)),
        "map" => Ok(operand.inner()),
        "object" => operand.field(name).ok_or_else(|| format!("undefined field '{name}'")),
        other => Err(format!("type '{other}' does not support field selection")),
    }
}

/// Returns the named type if all names are equal, and otherwise `dyn`. Objects always yield `dyn`, since their fields
/// may differ.
fn common_type<'a>(names: &[&'static str]) -> Type<'a> {
    match *names {
        [first, ..] if first != "object" && names.iter().all(|name| *name == first) => Type::named(first),
        _ => Type::named("dyn"),
    }
}

fn require_bool(condition: &Type<'_>) -> Result<()> {
    if !condition.may_be_bool() {
        return Err(format!("expected type 'bool' but found '{}'", condition.name));
    }
    Ok(())
}

fn loop_type<'a>(kind: LoopKind, range: Type<'a>, body: Type<'a>) -> Result<Type<'a>> {
    match kind {
        LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => {
            require_bool(&body)?;
            Ok(Type::named("bool"))
        }
        LoopKind::List => Ok(Type::container("list", body).computed()),
        LoopKind::Map | LoopKind::MapEntries => Ok(Type::named("map")),
        LoopKind::SortBy => Ok(range.computed()),
        LoopKind::OptionalMap | LoopKind::OptionalFlatMap => Ok(Type::named("optional")),
    }
}

/// Returns the type of a call's result. `literal` is its second argument, if that is a literal string.
fn call_type<'a>(name: &str, arguments: &[Type<'a>], literal: Option<&str>) -> Result<Type<'a>> {
    let result = match (name, arguments) {
        ("_==_" | "_!=_", [left, right]) => left.may_be(right).then(|| Type::named("bool")),
        ("@in", [item, list]) if list.name == "list" && !item.may_be(&list.inner()) => None,
        ("_?_:_", [condition, then, otherwise]) => {
            let is_valid = condition.may_be_bool() && then.may_be(otherwise);
            is_valid.then(|| common_type(&[then.name, otherwise.name]))
        }
        ("_?._", [operand, _]) => {
            let object = if operand.name == "optional" { operand.inner() } else { operand.clone() };
            Some(Type::container("optional", field_type(&object, literal.unwrap_or_default())?))
        }
        ("_[_]" | "_[?_]", [container, key]) => match container.name {
            "list" | "map" if !key.may_be(&container.key()) => None,
            // Return early to skip `Type::computed`, which would discard the item's size from the schema.
            "list" | "map" | "dyn" if name == "_[_]" => return Ok(container.inner()),
            "list" | "map" | "dyn" | "optional" => Some(Type::named("optional")),
            _ => None,
        },
        _ if !signatures::is_function(name) => return Err(undeclared(name.trim_start_matches('.'))),
        _ => type_by_signature(name, arguments),
    };

    result.map(Type::computed).ok_or_else(|| no_overload(name, arguments))
}

/// Looks up a call's result type in the table of signatures. Returns `None` if no overload fits.
///
/// The table has three special result types: `first` is the type of the first argument, `item` is the type of that
/// argument's items, and `strings` is a list of strings.
fn type_by_signature<'a>(name: &str, arguments: &[Type<'a>]) -> Option<Type<'a>> {
    let mut fitting = signatures::overloads(name).iter().filter(|signature| fits(signature, arguments));
    let result = fitting.next()?.result;

    // An argument of the type `dyn` can fit several overloads.
    let is_ambiguous = fitting.next().is_some_and(|second| second.result != result || result == "first");
    if is_ambiguous {
        return Some(Type::named("dyn"));
    }

    match result {
        "first" => Some(arguments[0].clone()),
        "item" => Some(arguments[0].inner()),
        "strings" => Some(Type::container("list", Type::named("string"))),
        plain => Some(Type::named(plain)),
    }
}

fn fits(signature: &Signature, arguments: &[Type<'_>]) -> bool {
    if signature.parameters.len() != arguments.len() {
        return false;
    }

    let mut pairs = signature.parameters.iter().copied().zip(arguments);
    pairs.all(|(allowed, argument)| allowed.split(',').any(|name| argument.may_be(&Type::named(name))))
}

fn no_overload(name: &str, arguments: &[Type<'_>]) -> String {
    let type_names: Vec<&str> = arguments.iter().map(|argument| argument.name).collect();

    if let Some(method) = name.strip_prefix('.')
        && let Some((target, rest)) = type_names.split_first()
    {
        return format!("found no matching overload for '{method}' applied to '{target}.({})'", rest.join(", "));
    }
    format!("found no matching overload for '{name}' applied to '({})'", type_names.join(", "))
}

/// Returns the cost that Kubernetes charges for each iteration of a loop, in addition to the cost of the body.
fn step_overhead(kind: LoopKind) -> u64 {
    match kind {
        LoopKind::All => 3,
        LoopKind::Exists => 4,
        LoopKind::List => 2 + LIST_COST,
        _ => 2,
    }
}

/// Estimates a call together with its arguments, which have these types and estimates.
fn call_estimate(name: &str, types: &[Type<'_>], estimates: &[u64]) -> u64 {
    match (name, estimates) {
        ("_?_:_", &[condition, then, otherwise]) => condition.saturating_add(then.max(otherwise)),
        _ => estimates.iter().copied().fold(function_estimate(name, types), u64::saturating_add),
    }
}

/// Returns a lower bound on Kubernetes' cost estimate for a function, excluding the evaluation of its arguments.
fn function_estimate(name: &str, arguments: &[Type<'_>]) -> u64 {
    let read_cost = |text: &Type<'_>| text.size.div_ceil(10);

    match (name, arguments) {
        // Operators
        ("_&&_" | "_||_" | ".or" | ".orValue" | "_?._" | "_[?_]", _) => 0,
        ("_==_" | "_!=_", [left, right]) => read_cost(left).min(read_cost(right)),
        ("_<_" | "_<=_" | "_>_" | "_>=_", [left, right]) if left.name == "string" => {
            read_cost(left).min(read_cost(right))
        }
        ("_+_", [left, right]) if left.name == "string" => left.size.saturating_add(right.size).div_ceil(10),

        // Lists
        ("@in", [_, list]) | (".isSorted" | ".sum" | ".min" | ".max" | ".indexOf" | ".lastIndexOf", [list, ..])
            if list.name == "list" =>
        {
            list.size
        }
        ("sets.contains" | "sets.intersects" | "sets.equivalent", [left, right]) => {
            left.size.saturating_mul(right.size)
        }

        // Strings
        (".contains", [text, part]) => read_cost(text).saturating_mul(read_cost(part)),
        (".matches" | ".find" | ".findAll", [text, pattern, ..]) => {
            read_cost(text).saturating_mul(pattern.size.div_ceil(4))
        }
        (".startsWith" | ".endsWith", [_, part]) => read_cost(part),
        (".split" | ".replace", [text, ..]) => text.size / 5,
        (
            ".lowerAscii" | ".upperAscii" | ".substring" | ".trim" | ".indexOf" | ".lastIndexOf" | "url" | "ip"
            | "isIP" | "cidr" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver",
            [text, ..],
        ) => read_cost(text),
        (
            ".join" | ".format" | "strings.quote" | "bytes" | "string" | ".validate" | ".containsIP" | ".containsCIDR",
            _,
        ) => 0,

        _ => 1,
    }
}
