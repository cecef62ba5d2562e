//! Parses an expression into a tree of bounded depth, in which every macro is one kind of loop.
//!
//! The crate `cel` parses the text, and its tree is then *lowered* to an [`Expression`]. The crate expands the standard
//! macros, such as `all` and `map`, into folds, and leaves the others as calls. Lowering turns both into a [`Loop`].
//!
//! Invariant: no expression is nested more than [`RULE_DEPTH_MAX`] levels deep, so functions may recurse over it.

use super::value::Value;
use super::{Result, library, signatures, types};
use crate::custom::budget::{Budget, Cache, cached};
use crate::limits::{RULE_BYTES_MAX, RULE_DEPTH_MAX};
use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, ListExpr, LiteralValue, MapExpr, SelectExpr,
};
use cel::parser::PrattParser;
use std::sync::{Arc, LazyLock, Mutex};

/// A parsed expression.
pub(crate) struct Program {
    pub(super) root: Expression,
    /// Whether this is a transition rule, that is, whether it reads `oldSelf`.
    pub(crate) is_transition: bool,
}

pub(super) enum Expression {
    Literal(Value),
    Variable(String),
    /// `operand.name`
    Field {
        operand: Box<Expression>,
        name: String,
    },
    /// `has(operand.name)`
    Has {
        operand: Box<Expression>,
        name: String,
    },
    List(Vec<Element>),
    Map(Vec<Entry>),
    /// A function or an operator. The name of a method begins with a dot, and its target is the first argument.
    Call {
        name: String,
        arguments: Vec<Expression>,
    },
    Loop(Box<Loop>),
}

/// An item of a list, or a value of a map.
pub(super) struct Element {
    pub(super) expression: Expression,
    /// Whether it is marked with `?`. It then yields an optional value, and is left out if that is absent.
    pub(super) is_optional: bool,
}

pub(super) struct Entry {
    pub(super) key: Expression,
    pub(super) value: Element,
}

/// A macro, which evaluates its body for each item of its range.
pub(super) struct Loop {
    pub(super) kind: LoopKind,
    pub(super) range: Expression,
    /// The loop variables. A single variable is bound to a list's item or a map's key. With two variables, the first is
    /// bound to the index or key, and the second to the value.
    pub(super) variables: Vec<String>,
    /// If present, the body is evaluated only for the items that satisfy this condition.
    pub(super) filter: Option<Expression>,
    pub(super) body: Expression,
}

/// How a loop combines the results of its body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LoopKind {
    All,
    Exists,
    ExistsOne,
    /// Collects the results in a list: `map`, `filter` and `transformList`.
    List,
    /// Maps each key of the range to its result: `transformMap`.
    Map,
    /// Merges the results, each of which is a map: `transformMapEntry`.
    MapEntries,
    /// Sorts the range's items by their results.
    SortBy,
    OptionalMap,
    OptionalFlatMap,
}

impl LoopKind {
    /// Whether the body is a condition.
    pub(super) fn has_boolean_body(self) -> bool {
        matches!(self, Self::All | Self::Exists | Self::ExistsOne)
    }

    /// Whether the range is an optional value, and not a list or a map.
    pub(super) fn has_optional_range(self) -> bool {
        matches!(self, Self::OptionalMap | Self::OptionalFlatMap)
    }

    /// Recognizes, by its method name, a macro that the parser has not expanded.
    fn from_method(name: &str) -> Option<Self> {
        match name {
            "all" => Some(Self::All),
            "exists" => Some(Self::Exists),
            "existsOne" | "exists_one" => Some(Self::ExistsOne),
            "transformList" => Some(Self::List),
            "transformMap" => Some(Self::Map),
            "transformMapEntry" => Some(Self::MapEntries),
            "sortBy" => Some(Self::SortBy),
            "optMap" => Some(Self::OptionalMap),
            "optFlatMap" => Some(Self::OptionalFlatMap),
            _ => None,
        }
    }
}

/// Parses an expression, or takes it from the process's cache.
///
/// A budget is charged once for each distinct text, even on a cache hit, so the cache cannot affect whether a check
/// stays within its budget.
pub(crate) fn compile(text: &str, budget: &mut Budget) -> Result<Arc<Program>> {
    static PROGRAMS: Cache<Program> = LazyLock::new(Mutex::default);

    if text.len() > RULE_BYTES_MAX {
        return Err(format!("the expression has {} bytes, and may have {RULE_BYTES_MAX} at most", text.len()));
    }

    budget.spend(1 + text.len() as u64 / 100)?;
    if !budget.expressions.contains(text) {
        budget.spend(parse_cost(text))?;
        budget.expressions.insert(text.to_owned());
    }

    let (program, _cost) = cached(&PROGRAMS, text, || (parse(text).map(Arc::new), parse_cost(text)));
    program
}

/// Returns the cost of parsing. It grows with the number of calls, because the parser copies the preceding expression
/// at each call.
fn parse_cost(text: &str) -> u64 {
    let call_count = text.matches('(').count();
    100 + (text.len() * (16 + call_count) / 16) as u64
}

fn parse(text: &str) -> Result<Program> {
    let parser = PrattParser::new().enable_optional_syntax(true).max_recursion_depth(RULE_DEPTH_MAX as u16);
    let parsed = parser.error_reporting_limit(1).parse(text).map_err(|errors| errors.to_string())?;

    Ok(Program { root: lower(&parsed, 0)?, is_transition: parsed.references().has_variable("oldSelf") })
}

/// Lowers a node of the crate's tree that has `depth` nodes above it.
fn lower(parsed: &IdedExpr, depth: usize) -> Result<Expression> {
    if depth > RULE_DEPTH_MAX {
        return Err(format!("expression recursion limit exceeded: {RULE_DEPTH_MAX}"));
    }

    let child_depth = depth + 1;
    match &parsed.expr {
        Expr::Literal(literal) => library::literal(literal).map(Expression::Literal),
        Expr::Ident(name) => Ok(Expression::Variable(name.trim_start_matches('.').to_owned())),
        Expr::Select(select) => lower_select(select, child_depth),
        Expr::List(list) => lower_list(list, child_depth),
        Expr::Map(map) => lower_map(map, child_depth),
        Expr::Call(call) => lower_call(call, child_depth),
        Expr::Comprehension(fold) => lower_fold(fold, child_depth),
        Expr::Struct(object) => Err(format!("undeclared reference to '{}'", object.type_name)),
        Expr::Unspecified => Err("an incomplete expression".to_owned()),
    }
}

fn lower_select(select: &SelectExpr, depth: usize) -> Result<Expression> {
    let operand = lower(&select.operand, depth)?;
    let name = select.field.clone();

    // The parser reads the name of a type such as `net.IP` as a field of a variable.
    if let Expression::Variable(prefix) = &operand {
        let qualified = format!("{prefix}.{name}");
        if types::is_qualifier(&qualified) {
            return Ok(Expression::Variable(qualified));
        }
    }

    let operand = Box::new(operand);
    Ok(if select.test { Expression::Has { operand, name } } else { Expression::Field { operand, name } })
}

fn lower_list(list: &ListExpr, depth: usize) -> Result<Expression> {
    let mut items = Vec::new();
    for (index, item) in list.elements.iter().enumerate() {
        items.push(Element { expression: lower(item, depth)?, is_optional: list.optional_indices.contains(&index) });
    }
    Ok(Expression::List(items))
}

fn lower_map(map: &MapExpr, depth: usize) -> Result<Expression> {
    let mut entries = Vec::new();
    for entry in &map.entries {
        let EntryExpr::MapEntry(entry) = &entry.expr else { return Err("a map has no fields".to_owned()) };

        let key = lower(&entry.key, depth)?;
        let value = Element { expression: lower(&entry.value, depth)?, is_optional: entry.optional };
        entries.push(Entry { key, value });
    }
    Ok(Expression::Map(entries))
}

fn lower_call(call: &CallExpr, depth: usize) -> Result<Expression> {
    let name = &call.func_name;
    let mut arguments = call.args.iter().map(|argument| lower(argument, depth)).collect::<Result<Vec<_>>>()?;
    let Some(target) = call.target.as_deref() else {
        return Ok(Expression::Call { name: name.trim_start_matches('.').to_owned(), arguments });
    };
    let target = lower(target, depth)?;

    // The parser reads a function such as `sets.contains` as a method of a variable.
    if let Expression::Variable(prefix) = &target {
        let qualified = format!("{prefix}.{name}");
        if signatures::is_function(&qualified) {
            return Ok(Expression::Call { name: qualified, arguments });
        }
    }

    if let Some(kind) = LoopKind::from_method(name) {
        let lowered = loop_from_call(kind, target, arguments);
        return lowered.ok_or_else(|| format!("{name} needs the names of its variables, and then an expression"));
    }

    arguments.insert(0, target);
    Ok(Expression::Call { name: format!(".{name}"), arguments })
}

/// Builds a loop from a macro's arguments: the variables, an optional filter, and the body.
///
/// Returns `None` if the arguments do not fit. The parser has already expanded the one-variable forms of the standard
/// macros, so an `all` or `exists` that gets here must have two variables.
fn loop_from_call(kind: LoopKind, range: Expression, mut arguments: Vec<Expression>) -> Option<Expression> {
    let variable_count = if kind == LoopKind::SortBy || kind.has_optional_range() { 1 } else { 2 };
    let may_filter = matches!(kind, LoopKind::List | LoopKind::Map | LoopKind::MapEntries);

    let body = arguments.pop()?;
    let filter = if may_filter && arguments.len() > variable_count { arguments.pop() } else { None };
    if arguments.len() != variable_count {
        return None;
    }

    let mut variables = Vec::new();
    for argument in arguments {
        let Expression::Variable(name) = argument else { return None };
        variables.push(name);
    }
    Some(Expression::Loop(Box::new(Loop { kind, range, variables, filter, body })))
}

fn lower_fold(fold: &ComprehensionExpr, depth: usize) -> Result<Expression> {
    let Macro { kind, filter, body } = Macro::recognize(fold).ok_or("an unknown macro")?;

    let range = lower(&fold.iter_range, depth)?;
    let variables = vec![fold.iter_var.clone()];
    let filter = filter.map(|filter| lower(filter, depth)).transpose()?;
    let body = lower(body, depth)?;
    Ok(Expression::Loop(Box::new(Loop { kind, range, variables, filter, body })))
}

/// The parts of a standard macro, within the fold into which the parser has expanded it.
struct Macro<'a> {
    kind: LoopKind,
    filter: Option<&'a IdedExpr>,
    body: &'a IdedExpr,
}

impl<'a> Macro<'a> {
    /// Identifies the macro from the expression that updates the fold's result in each iteration.
    fn recognize(fold: &'a ComprehensionExpr) -> Option<Self> {
        let Expr::Call(step) = &fold.loop_step.expr else { return None };
        let is_counting = matches!(fold.accu_init.expr, Expr::Literal(LiteralValue::Int(_)));

        let (kind, filter, body) = match (step.func_name.as_str(), step.args.as_slice()) {
            // result && body
            ("_&&_", [_, body]) => (LoopKind::All, None, body),
            // result || body
            ("_||_", [_, body]) => (LoopKind::Exists, None, body),
            // body ? result + 1 : result
            ("_?_:_", [body, ..]) if is_counting => (LoopKind::ExistsOne, None, body),
            // filter ? result + [body] : result
            ("_?_:_", [filter, append, _]) => (LoopKind::List, Some(filter), appended_item(append)?),
            // result + [body]
            _ => (LoopKind::List, None, appended_item(&fold.loop_step)?),
        };
        Some(Self { kind, filter, body })
    }
}

/// Returns the `item` of an expression `result + [item]`.
fn appended_item(append: &IdedExpr) -> Option<&IdedExpr> {
    let Expr::Call(call) = &append.expr else { return None };
    let Expr::List(list) = &call.args.get(1)?.expr else { return None };
    list.elements.first()
}
