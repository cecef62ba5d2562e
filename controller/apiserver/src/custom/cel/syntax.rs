//! Parses an expression into a tree of bounded depth, in which every macro is one kind of loop.

use super::value::Value;
use super::{Result, library, types};
use crate::custom::budget::{Budget, Cache, cached};
use crate::limits::{RULE_BYTES_MAX, RULE_DEPTH_MAX};
use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, LiteralValue};
use cel::parser::PrattParser;
use std::sync::{Arc, LazyLock, Mutex};

/// A parsed expression.
pub(crate) struct Program {
    pub(super) root: Expression,
    /// Whether it reads `oldSelf`.
    pub(crate) is_transition: bool,
}

pub(super) enum Expression {
    Literal(Value),
    Variable(String),
    Field(Box<Expression>, String),
    Has(Box<Expression>, String),
    /// Items, each with whether it is optional.
    List(Vec<(Expression, bool)>),
    Map(Vec<(Expression, Expression, bool)>),
    /// A function or an operator. The name of a method begins with a dot, and its target is the first argument.
    Call(String, Vec<Expression>),
    Loop(Box<Loop>),
}

pub(super) struct Loop {
    pub(super) kind: LoopKind,
    pub(super) range: Expression,
    /// An item or a key; or an index or a key, and its value.
    pub(super) variables: Vec<String>,
    pub(super) filter: Option<Expression>,
    pub(super) body: Expression,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LoopKind {
    All,
    Exists,
    ExistsOne,
    List,
    Map,
    MapEntries,
    SortBy,
    OptionalMap,
    OptionalFlatMap,
}

/// The macros that the parser leaves as calls, with the number of their variables and whether they may have a filter.
const MACROS: [(&str, LoopKind, usize, bool); 10] = [
    ("all", LoopKind::All, 2, false),
    ("exists", LoopKind::Exists, 2, false),
    ("existsOne", LoopKind::ExistsOne, 2, false),
    ("exists_one", LoopKind::ExistsOne, 2, false),
    ("transformList", LoopKind::List, 2, true),
    ("transformMap", LoopKind::Map, 2, true),
    ("transformMapEntry", LoopKind::MapEntries, 2, true),
    ("sortBy", LoopKind::SortBy, 1, false),
    ("optMap", LoopKind::OptionalMap, 1, false),
    ("optFlatMap", LoopKind::OptionalFlatMap, 1, false),
];

/// Parses an expression.
pub(crate) fn compile(text: &str, budget: &mut Budget) -> Result<Arc<Program>> {
    static PROGRAMS: Cache<Program> = LazyLock::new(Mutex::default);
    if text.len() > RULE_BYTES_MAX {
        return Err(format!("the expression has {} bytes, and may have {RULE_BYTES_MAX} at most", text.len()));
    }
    budget.spend(1 + text.len() as u64 / 100)?;
    // At each call, the parser copies what stands before it.
    let cost = || 100 + (text.len() * (16 + text.matches('(').count()) / 16) as u64;
    if !budget.expressions.contains(text) {
        budget.spend(cost())?;
        budget.expressions.insert(text.to_owned());
    }
    cached(&PROGRAMS, text, || (parse(text).map(Arc::new), cost())).0
}

fn parse(text: &str) -> Result<Program> {
    let parser = PrattParser::new().enable_optional_syntax(true).max_recursion_depth(RULE_DEPTH_MAX as u16);
    let parsed = parser.error_reporting_limit(1).parse(text).map_err(|errors| errors.to_string())?;
    Ok(Program { root: lower(&parsed, 0)?, is_transition: parsed.references().has_variable("oldSelf") })
}

fn lower(parsed: &IdedExpr, depth: usize) -> Result<Expression> {
    if depth > RULE_DEPTH_MAX {
        return Err(format!("expression recursion limit exceeded: {RULE_DEPTH_MAX}"));
    }
    let inner = |parsed: &IdedExpr| lower(parsed, depth + 1);
    Ok(match &parsed.expr {
        Expr::Literal(literal) => Expression::Literal(library::literal(literal)?),
        Expr::Ident(name) => Expression::Variable(name.trim_start_matches('.').to_owned()),
        Expr::Select(select) => match (inner(&select.operand)?, select.field.clone()) {
            (Expression::Variable(prefix), name) if types::is_qualifier(&format!("{prefix}.{name}")) => {
                Expression::Variable(format!("{prefix}.{name}"))
            }
            (of, name) if select.test => Expression::Has(Box::new(of), name),
            (of, name) => Expression::Field(Box::new(of), name),
        },
        Expr::List(list) => {
            let item = |(n, item)| Ok((inner(item)?, list.optional_indices.contains(&n)));
            Expression::List(list.elements.iter().enumerate().map(item).collect::<Result<_>>()?)
        }
        Expr::Map(map) => {
            let entries = map.entries.iter().map(|entry| match &entry.expr {
                EntryExpr::MapEntry(entry) => Ok((inner(&entry.key)?, inner(&entry.value)?, entry.optional)),
                EntryExpr::StructField(_) => Err("a map has no fields".to_owned()),
            });
            Expression::Map(entries.collect::<Result<_>>()?)
        }
        Expr::Call(call) => lower_call(call, &inner)?,
        Expr::Comprehension(expanded) => {
            let (kind, filter, body) = unexpanded(expanded).ok_or("an unknown macro")?;
            let (range, variables) = (inner(&expanded.iter_range)?, vec![expanded.iter_var.clone()]);
            let (filter, body) = (filter.map(inner).transpose()?, inner(body)?);
            Expression::Loop(Box::new(Loop { kind, range, variables, filter, body }))
        }
        Expr::Struct(object) => return Err(format!("undeclared reference to '{}'", object.type_name)),
        Expr::Unspecified => return Err("an incomplete expression".to_owned()),
    })
}

fn lower_call(call: &CallExpr, inner: &dyn Fn(&IdedExpr) -> Result<Expression>) -> Result<Expression> {
    let (name, mut arguments) = (&call.func_name, call.args.iter().map(inner).collect::<Result<Vec<_>>>()?);
    let Some(target) = call.target.as_deref().map(inner).transpose()? else {
        return Ok(Expression::Call(name.trim_start_matches('.').to_owned(), arguments));
    };
    if let Expression::Variable(prefix) = &target
        && types::is_function(&format!("{prefix}.{name}"))
    {
        return Ok(Expression::Call(format!("{prefix}.{name}"), arguments));
    }
    let Some(&(_, kind, count, may_filter)) = MACROS.iter().find(|(known, ..)| known == name) else {
        arguments.insert(0, target);
        return Ok(Expression::Call(format!(".{name}"), arguments));
    };
    let malformed = || format!("{name} needs the names of its variables, and then an expression");
    let body = arguments.pop().ok_or_else(malformed)?;
    let filter = if may_filter && arguments.len() > count { arguments.pop() } else { None };
    let variable = |argument| if let Expression::Variable(name) = argument { Some(name) } else { None };
    let variables: Option<Vec<String>> = arguments.into_iter().map(variable).collect();
    let variables = variables.filter(|variables| variables.len() == count).ok_or_else(malformed)?;
    Ok(Expression::Loop(Box::new(Loop { kind, range: target, variables, filter, body })))
}

/// The macro, its filter and its body, from the fold into which the parser has expanded them.
fn unexpanded(fold: &ComprehensionExpr) -> Option<(LoopKind, Option<&IdedExpr>, &IdedExpr)> {
    fn call(parsed: &IdedExpr) -> Option<(&str, &[IdedExpr])> {
        if let Expr::Call(call) = &parsed.expr { Some((&call.func_name, &call.args)) } else { None }
    }
    fn appended(step: &IdedExpr) -> Option<&IdedExpr> {
        if let Expr::List(list) = &call(step)?.1.get(1)?.expr { list.elements.first() } else { None }
    }
    let is_count = matches!(fold.accu_init.expr, Expr::Literal(LiteralValue::Int(_)));
    Some(match call(&fold.loop_step)? {
        ("_&&_", [_, body]) => (LoopKind::All, None, body),
        ("_||_", [_, body]) => (LoopKind::Exists, None, body),
        ("_?_:_", [body, ..]) if is_count => (LoopKind::ExistsOne, None, body),
        ("_?_:_", [filter, step, _]) => (LoopKind::List, Some(filter), appended(step)?),
        _ => (LoopKind::List, None, appended(&fold.loop_step)?),
    })
}
