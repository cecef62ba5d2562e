//! Checks the names and types of an expression against a schema, and estimates its cost on the largest value.
//!
//! Where it cannot tell a type it allows any, and where it cannot tell a size it assumes none. So it refuses less than
//! Kubernetes does, and never more; the budget of an evaluation stops the rest.

use super::Result;
use super::evaluate::{LIST_COST, MAP_COST};
use super::syntax::{Expression, Loop, LoopKind, Program};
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
    let mut checker = Checker { variables: variables.to_vec(), cost: 0, step_cost, budget };
    Ok((checker.type_of(&program.root)?, checker.cost))
}

struct Checker<'a> {
    /// Inner ones last.
    variables: Vec<(&'a str, Type<'a>)>,
    /// The estimate so far.
    cost: u64,
    /// What this check pays for one step, in which it may read the whole schema.
    step_cost: u64,
    budget: &'a mut Budget,
}

impl<'a> Checker<'a> {
    fn add(&mut self, cost: u64) {
        self.cost = self.cost.saturating_add(cost);
    }

    /// Only dispatches, since its frame is on the stack once for each level of the expression.
    fn type_of(&mut self, expression: &'a Expression) -> Result<Type<'a>> {
        self.budget.spend(self.step_cost)?;
        match expression {
            Expression::Literal(value) => Ok(literal(value)),
            Expression::Variable(name) => self.variable(name),
            Expression::Field(of, name) => self.type_of(of).and_then(|of| self.field(&of, name, 1)),
            Expression::Has(of, name) => {
                self.type_of(of).and_then(|of| self.field(&of, name, 0)).map(|_| Type::named("bool"))
            }
            Expression::List(items) => self.list(items),
            Expression::Map(entries) => self.map(entries),
            Expression::Call(name, arguments) => self.call(name, arguments),
            Expression::Loop(each) => self.fold(each),
        }
    }

    fn variable(&mut self, name: &str) -> Result<Type<'a>> {
        self.add(1);
        let found = self.variables.iter().rev().find(|(known, _)| *known == name).map(|(_, found)| found.clone());
        found.or_else(|| types::name(name).map(|_| Type::named("type"))).ok_or_else(|| undeclared(name))
    }

    fn field(&mut self, of: &Type<'a>, name: &str, cost: u64) -> Result<Type<'a>> {
        let found = match of.name {
            "dyn" => return Ok(Type::named("dyn")),
            "optional" => return Ok(Type::around("optional", self.field(&of.inner(), name, 0)?)),
            "map" => of.inner(),
            "object" => of.field(name).ok_or_else(|| format!("undefined field '{name}'"))?,
            other => return Err(format!("type '{other}' does not support field selection")),
        };
        self.add(cost);
        Ok(found)
    }

    fn list(&mut self, items: &'a [(Expression, bool)]) -> Result<Type<'a>> {
        self.add(LIST_COST);
        let mut found = Vec::new();
        for (item, is_optional) in items {
            found.push(self.type_of(item).map(|item| if *is_optional { "dyn" } else { item.name })?);
        }
        let common = found.first().filter(|first| found.iter().all(|name| name == *first) && **first != "object");
        let mut list = Type::around("list", Type::named(common.unwrap_or(&"dyn")));
        list.size = items.len() as u64;
        Ok(list)
    }

    fn map(&mut self, entries: &'a [(Expression, Expression, bool)]) -> Result<Type<'a>> {
        self.add(MAP_COST);
        for (key, value, _) in entries {
            self.type_of(key).and_then(|_| self.type_of(value))?;
        }
        Ok(Type::named("map"))
    }

    fn call(&mut self, name: &str, arguments: &'a [Expression]) -> Result<Type<'a>> {
        let (mut found, mut costs) = (Vec::new(), Vec::new());
        for argument in arguments {
            let before = std::mem::take(&mut self.cost);
            found.push(self.type_of(argument)?);
            costs.push(std::mem::replace(&mut self.cost, before));
        }
        self.apply(name, arguments, &found, &costs)
    }

    /// The result of a call whose arguments have these types and costs.
    fn apply(&mut self, name: &str, arguments: &[Expression], found: &[Type<'a>], costs: &[u64]) -> Result<Type<'a>> {
        match (name, costs) {
            ("_?_:_", &[condition, then, otherwise]) => self.add(condition.saturating_add(then.max(otherwise))),
            _ => self.add(costs.iter().copied().fold(call_cost(name, found), u64::saturating_add)),
        }
        let literal = match arguments.get(1) {
            Some(Expression::Literal(Value::String(text))) => Some(&**text),
            _ => None,
        };
        if let ("matches" | ".matches" | ".find" | ".findAll", Some(text)) = (name, literal) {
            pattern::check(text, self.budget)?;
        }
        let result = match (name, found) {
            ("_==_" | "_!=_", [one, other]) => one.may_be(other).then(|| Type::named("bool")),
            ("@in", [item, list]) if list.name == "list" && !item.may_be(&list.inner()) => None,
            ("_?_:_", [condition, then, otherwise]) => {
                let name = if then.name == otherwise.name && then.name != "object" { then.name } else { "dyn" };
                (condition.may_be(&Type::named("bool")) && then.may_be(otherwise)).then(|| Type::named(name))
            }
            ("_?._", [of, _]) => {
                let of = if of.name == "optional" { of.inner() } else { of.clone() };
                Some(Type::around("optional", self.field(&of, literal.unwrap_or_default(), 0)?))
            }
            ("_[_]" | "_[?_]", [of, key]) => match (of.name, name) {
                ("list" | "map", _) if !key.may_be(&of.key()) => None,
                ("optional", _) | ("list" | "map" | "dyn", "_[?_]") => Some(Type::named("optional")),
                ("list" | "map" | "dyn", _) => return Ok(of.inner()),
                _ => None,
            },
            _ if !types::is_function(name) => return Err(undeclared(name.trim_start_matches('.'))),
            _ => by_signature(name, found),
        };
        result.map(Type::computed).ok_or_else(|| {
            let names: Vec<&str> = found.iter().map(|found| found.name).collect();
            let (name, names) = match name.strip_prefix('.').zip(names.split_first()) {
                Some((name, (target, rest))) => (name, format!("{target}.({})", rest.join(", "))),
                None => (name, format!("({})", names.join(", "))),
            };
            format!("found no matching overload for '{name}' applied to '{names}'")
        })
    }

    fn fold(&mut self, each: &'a Loop) -> Result<Type<'a>> {
        let range = self.type_of(&each.range)?;
        let (outer, before) = (self.variables.len(), std::mem::take(&mut self.cost));
        self.bind(each, &range)?;
        let filter = each.filter.as_ref().map(|filter| self.type_of(filter)).transpose()?;
        let body = self.type_of(&each.body)?;
        self.variables.truncate(outer);
        // What the fold into which Kubernetes expands the macro adds to each step.
        self.add(match each.kind {
            LoopKind::All => 3,
            LoopKind::Exists => 4,
            LoopKind::List => 2 + LIST_COST,
            _ => 2,
        });
        self.cost = self.cost.saturating_mul(range.size).saturating_add(before);
        result_of_loop(each.kind, range, filter, body)
    }

    fn bind(&mut self, each: &'a Loop, range: &Type<'a>) -> Result<()> {
        let is_optional = matches!(each.kind, LoopKind::OptionalMap | LoopKind::OptionalFlatMap);
        if !matches!((range.name, is_optional), ("dyn", _) | ("list" | "map", false) | ("optional", true)) {
            return Err(format!("expression of type '{}' cannot be range of a comprehension", range.name));
        }
        let is_key = each.variables.len() == 2 || range.name == "map";
        let found = [range.key(), range.inner()].into_iter().skip(usize::from(!is_key));
        self.variables.extend(each.variables.iter().map(String::as_str).zip(found));
        Ok(())
    }
}

fn result_of_loop<'a>(kind: LoopKind, range: Type<'a>, filter: Option<Type<'a>>, body: Type<'a>) -> Result<Type<'a>> {
    let is_test = matches!(kind, LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne);
    let mut conditions = filter.iter().chain(Some(&body).filter(|_| is_test));
    if let Some(other) = conditions.find(|condition| !condition.may_be(&Type::named("bool"))) {
        return Err(format!("expected type 'bool' but found '{}'", other.name));
    }
    Ok(match kind {
        LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => Type::named("bool"),
        LoopKind::List => Type::around("list", body).computed(),
        LoopKind::Map | LoopKind::MapEntries => Type::named("map"),
        LoopKind::SortBy => range.computed(),
        LoopKind::OptionalMap | LoopKind::OptionalFlatMap => Type::named("optional"),
    })
}

fn undeclared(name: &str) -> String {
    format!("undeclared reference to '{name}' (in container '')")
}

fn literal<'a>(value: &Value) -> Type<'a> {
    let mut found = Type::named(value.type_name());
    if let Value::String(text) = value {
        found.size = text.chars().count() as u64;
    }
    found
}

fn by_signature<'a>(name: &str, found: &[Type<'a>]) -> Option<Type<'a>> {
    let fits =
        |(allowed, found): (&&'static str, &Type<'a>)| allowed.split(',').any(|it| found.may_be(&Type::named(it)));
    let mut signatures = types::signatures(name).iter();
    let mut next =
        || signatures.find(|(allowed, _)| allowed.len() == found.len() && allowed.iter().zip(found).all(fits));
    Some(match (next()?.1, next()) {
        (result, Some((_, other))) if result != *other || result == "first" => Type::named("dyn"),
        ("first", _) => found[0].clone(),
        ("item", _) => found[0].inner(),
        ("strings", _) => Type::around("list", Type::named("string")),
        (result, _) => Type::named(result),
    })
}

/// The least that Kubernetes estimates for a call, without its arguments.
fn call_cost(name: &str, arguments: &[Type<'_>]) -> u64 {
    let read = |of: &Type<'_>| of.size.div_ceil(10);
    match (name, arguments) {
        ("_&&_" | "_||_" | ".or" | ".orValue" | "_?._" | "_[?_]", _) => 0,
        ("_==_" | "_!=_", [one, other]) => read(one).min(read(other)),
        ("_<_" | "_<=_" | "_>_" | "_>=_", [one, other]) if one.name == "string" => read(one).min(read(other)),
        ("_+_", [one, other]) if one.name == "string" => one.size.saturating_add(other.size).div_ceil(10),
        ("@in", [_, list]) | (".isSorted" | ".sum" | ".min" | ".max" | ".indexOf" | ".lastIndexOf", [list, ..])
            if list.name == "list" =>
        {
            list.size
        }
        ("sets.contains" | "sets.intersects" | "sets.equivalent", [one, other]) => one.size.saturating_mul(other.size),
        (".contains", [text, part]) => read(text).saturating_mul(read(part)),
        (".matches" | ".find" | ".findAll", [text, pattern, ..]) => read(text).saturating_mul(pattern.size.div_ceil(4)),
        (".startsWith" | ".endsWith", [_, text]) => read(text),
        (".split" | ".replace", [text, ..]) => text.size / 5,
        (
            ".lowerAscii" | ".upperAscii" | ".substring" | ".trim" | ".indexOf" | ".lastIndexOf" | "url" | "ip"
            | "isIP" | "cidr" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver",
            [text, ..],
        ) => read(text),
        (
            ".join" | ".format" | "strings.quote" | "bytes" | "string" | ".validate" | ".containsIP" | ".containsCIDR",
            _,
        ) => 0,
        _ => 1,
    }
}
