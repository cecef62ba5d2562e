//! Implements operators, the functions on lists, maps and optional values, and the potentially expensive string
//! functions.
//!
//! [`call`] tries several groups of functions in turn. A group returns `None` if none of its functions matches the name
//! and the arguments. Calls that no group handles are passed to the crate `cel`.

use super::field_names::field_key;
use super::value::Identity;
use super::value::Value::{self, Bool, Int, List, Map, Optional};
use super::{Result, kubernetes, library};
use crate::custom::budget::Budget;
use crate::custom::pattern;
use mechi_model::rules::schema::cut;
use std::cmp::Ordering;
use std::collections::HashMap;

/// An error message quotes at most this many bytes of a missing key.
const QUOTED_KEY_BYTES_MAX: usize = 253;

/// Calls a function or an operator.
pub(super) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Value> {
    budget.spend(arguments.len() as u64 / 4)?;

    // Equality and the cheap functions may read only part of their arguments, so they compute their own cost.
    if let ("_==_" | "_!=_", [left, right]) = (name, arguments) {
        let is_equal = left.equals(right, budget)?;
        return Ok(Bool(if name == "_==_" { is_equal } else { !is_equal }));
    }
    if let Some(result) = call_cheap(name, arguments, budget)? {
        budget.spend(1)?;
        return Ok(result);
    }

    // Every other function reads all its strings and list items at least once, so charge for that up front.
    budget.spend_bytes(arguments.iter().map(bytes_to_read).fold(0, usize::saturating_add))?;
    for group in [call_on_strings, call_on_lists, kubernetes::call] {
        if let Some(result) = group(name, arguments, budget)? {
            return Ok(result);
        }
    }

    prepay_library(name, arguments, budget)?;
    library::call(name, arguments, budget)
}

/// Returns the number of bytes to charge for reading an argument once. An item of a list counts as ten bytes, whatever
/// it holds.
fn bytes_to_read(argument: &Value) -> usize {
    match argument {
        List(items, _) => 10 * items.len(),
        other => other.weight(),
    }
}

/// Pays in advance for the `cel` crate's string functions whose cost can far exceed the size of their arguments.
fn prepay_library(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<()> {
    let [Value::String(text), Value::String(part), rest @ ..] = arguments else { return Ok(()) };
    let occurrences = || text.matches(&**part).count();

    match (name, rest) {
        (".replace", [Value::String(new), ..]) => budget.spend_bytes(occurrences().saturating_mul(new.len())),
        (".split", _) => budget.spend(occurrences() as u64),
        (".indexOf" | ".lastIndexOf", _) => budget.spend_bytes(text.len() * (part.len() / 10)),
        _ => Ok(()),
    }
}

/// Calls a function that may read only part of its arguments, and charges only for the part that it reads.
fn call_cheap(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    let result = match (name, arguments) {
        ("_<_" | "_<=_" | "_>_" | "_>=_", [left, right]) => {
            budget.spend(left.weight().min(right.weight()) as u64 / 10)?;
            let Some(order) = left.compare(right) else { return Ok(None) };
            Bool(comparison_holds(name, order))
        }
        ("!_", [Bool(holds)]) => Bool(!holds),
        ("_+_", [Int(left), Int(right)]) => Int(left.checked_add(*right).ok_or("integer overflow")?),
        ("_-_", [Int(left), Int(right)]) => Int(left.checked_sub(*right).ok_or("integer overflow")?),

        ("@in", [item, List(items, _)]) => Bool(position(items.iter(), item, budget)?.is_some()),
        ("@in", [key, container @ Map(_)]) | ("_[_]" | "_[?_]" | "_?._", [container, key]) => {
            budget.spend(key.weight() as u64 / 40)?;
            access(name, container, key)?
        }
        (".first", [List(items, _)]) => Value::optional(items.first().cloned())?,
        (".last", [List(items, _)]) => Value::optional(items.last().cloned())?,

        ("size" | ".size", [List(items, _)]) => Int(items.len() as i64),
        ("size" | ".size", [Map(entries)]) => Int(entries.len() as i64),
        ("size" | ".size", [Value::String(text)]) => {
            budget.spend(text.len() as u64 / 100)?;
            Int(text.chars().count() as i64)
        }
        (".startsWith" | ".endsWith", [Value::String(text), Value::String(part)]) => {
            budget.spend(part.len() as u64 / 10)?;
            Bool(if name == ".startsWith" { text.starts_with(&**part) } else { text.ends_with(&**part) })
        }

        ("dyn", [value]) => value.clone(),
        ("type", [value]) => Value::Type(value.type_name()),

        ("optional.none", []) => Value::optional(None)?,
        ("optional.ofNonZeroValue", [value]) if is_zero(value) => Value::optional(None)?,
        ("optional.of" | "optional.ofNonZeroValue", [value]) => Value::optional(Some(value.clone()))?,
        (".hasValue", [Optional(value)]) => Bool(value.is_some()),
        (".value", [Optional(value)]) => Option::clone(value).ok_or("optional.none() dereference")?,

        _ => return Ok(None),
    };
    Ok(Some(result))
}

/// Whether a comparison operator is true, given how its left operand compares to its right operand.
fn comparison_holds(operator: &str, order: Ordering) -> bool {
    match order {
        Ordering::Less => matches!(operator, "_<_" | "_<=_"),
        Ordering::Equal => matches!(operator, "_<=_" | "_>=_"),
        Ordering::Greater => matches!(operator, "_>_" | "_>=_"),
    }
}

/// Whether a value is the zero value of its type.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null | Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Bytes(bytes) => bytes.is_empty(),
        List(items, _) => items.is_empty(),
        Map(entries) => entries.is_empty(),
        Value::Duration(duration) => duration.is_zero(),
        other => other.compare(&Int(0)) == Some(Ordering::Equal),
    }
}

/// Evaluates `key in container`, `container[key]`, `container.?key` or `container[?key]`.
fn access(operator: &str, container: &Value, key: &Value) -> Result<Value> {
    match (operator, key) {
        ("@in", _) => Ok(Bool(look_up(container, key)?.is_some())),
        ("_[_]", _) => index(container, key),
        ("_?._", Value::String(name)) => Value::optional(look_up(container, &field_key(name).into())?),
        _ => Value::optional(look_up(container, key)?),
    }
}

/// Returns an item of a list or a value of a map. The container may be within an optional value.
pub(super) fn look_up(container: &Value, key: &Value) -> Result<Option<Value>> {
    match (container, key) {
        (Map(entries), key) => Ok(entries.get(&key.key()?).cloned()),
        (List(items, _), Int(index)) => Ok(item_at(items, *index)),
        (List(items, _), Value::Uint(index)) => Ok(item_at(items, *index)),
        (Optional(inner), key) => match Option::as_ref(inner) {
            Some(container) => look_up(container, key),
            None => Ok(None),
        },
        (Value::Null, _) => Ok(None),
        _ => Err(format!("no such overload: a value of the type {} has no {}", container.type_name(), shown_key(key))),
    }
}

fn item_at(items: &[Value], index: impl TryInto<usize>) -> Option<Value> {
    let index: usize = index.try_into().ok()?;
    items.get(index).cloned()
}

/// Like [`look_up`], but a missing key is an error. Within an optional value, the result is optional instead.
pub(super) fn index(container: &Value, key: &Value) -> Result<Value> {
    let found = look_up(container, key)?;
    match container {
        Optional(_) => Value::optional(found),
        List(..) => found.ok_or_else(|| format!("index out of bounds: {}", shown_key(key))),
        _ => found.ok_or_else(|| format!("no such key: {}", shown_key(key))),
    }
}

fn shown_key(key: &Value) -> String {
    match key {
        Value::String(text) => cut(text, QUOTED_KEY_BYTES_MAX).into_owned(),
        Int(number) => number.to_string(),
        other => other.type_name().to_owned(),
    }
}

/// Calls a function whose first two arguments are strings.
fn call_on_strings(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    let [Value::String(text), Value::String(other), rest @ ..] = arguments else { return Ok(None) };

    let result = match (name, rest) {
        ("_+_", []) => format!("{text}{other}").into(),
        (".contains", []) => Bool(text.contains(&**other)),
        ("matches" | ".matches", []) => Bool(pattern::is_match(other, text, budget)?),
        (".find", []) => pattern::find(other, text, 1, budget)?.pop().unwrap_or_default().into(),
        (".findAll", [] | [Int(_)]) => {
            // A negative limit means unlimited.
            let limit = if let [Int(limit @ 0..)] = rest { *limit as usize } else { usize::MAX };
            let found = pattern::find(other, text, limit, budget)?;
            Value::list(found.into_iter().map(Value::from).collect())?
        }
        _ => return Ok(None),
    };
    Ok(Some(result))
}

/// Calls `lists.range`, or a function whose first argument is a list.
fn call_on_lists(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    if let ("lists.range", [Int(count)]) = (name, arguments) {
        budget.spend(u64::try_from(*count).unwrap_or_default())?;
        return Value::list((0..*count).map(Int).collect()).map(Some);
    }
    let [list @ List(items, identity), rest @ ..] = arguments else { return Ok(None) };

    let result = match (name, rest) {
        ("_+_", [List(more, _)]) => Value::list_with(identity.clone(), merge(items, more, identity, budget)?)?,
        ("sets.contains", [List(other, _)]) => Bool(contains_all(items, other, budget)?),
        ("sets.intersects", [List(other, _)]) => Bool(count_contained(items, other, budget)? > 0),
        ("sets.equivalent", [List(other, _)]) => {
            Bool(contains_all(items, other, budget)? && contains_all(other, items, budget)?)
        }

        (".indexOf", [item]) => Int(position(items.iter(), item, budget)?.map_or(-1, |index| index as i64)),
        (".lastIndexOf", [item]) => match position(items.iter().rev(), item, budget)? {
            Some(from_end) => Int((items.len() - 1 - from_end) as i64),
            None => Int(-1),
        },

        (".distinct", []) => Value::list(merge(&[], items, &Identity::Itself, budget)?)?,
        (".reverse", []) => Value::list(items.iter().rev().cloned().collect())?,
        (".slice", [Int(start), Int(end)]) => {
            let part = slice(items, *start, *end).ok_or_else(|| format!("cannot slice({start}, {end})"))?;
            Value::list(part.to_vec())?
        }
        (".flatten", [] | [Int(0..)]) => {
            let levels = if let [Int(levels)] = rest { *levels } else { 1 };
            let mut flat = Vec::new();
            flatten(items, levels, &mut flat, budget)?;
            Value::list(flat)?
        }
        ("optional.unwrap" | ".unwrapOpt", []) => Value::list(present_values(items))?,

        (".sort", []) => Value::list(sorted(items, budget)?)?,
        (".min", []) => sorted(items, budget)?.first().cloned().ok_or("min called on empty list")?,
        (".max", []) => sorted(items, budget)?.pop().ok_or("max called on empty list")?,
        (".isSorted", []) => {
            check_sortable(items.iter(), budget)?;
            Bool(items.is_sorted_by(|item, next| item.compare(next) != Some(Ordering::Greater)))
        }

        (".sum", []) => sum(items, budget)?,
        (".join", [] | [Value::String(_)]) => {
            let separator = rest.first().and_then(Value::as_str).unwrap_or_default();
            budget.spend_bytes(list.weight().saturating_add(items.len() * separator.len()))?;

            let texts: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
            texts.ok_or("join needs a list of strings")?.join(separator).into()
        }
        _ => return Ok(None),
    };
    Ok(Some(result))
}

/// Returns the position of the first item that equals `wanted`.
fn position<'a>(items: impl Iterator<Item = &'a Value>, wanted: &Value, budget: &mut Budget) -> Result<Option<usize>> {
    for (index, item) in items.enumerate() {
        if item.equals(wanted, budget)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// Counts the items of `wanted` that occur in `list`.
fn count_contained(list: &[Value], wanted: &[Value], budget: &mut Budget) -> Result<usize> {
    let mut count = 0;
    for item in wanted {
        if position(list.iter(), item, budget)?.is_some() {
            count += 1;
        }
    }
    Ok(count)
}

fn contains_all(list: &[Value], wanted: &[Value], budget: &mut Budget) -> Result<bool> {
    Ok(count_contained(list, wanted, budget)? == wanted.len())
}

fn slice(items: &[Value], start: i64, end: i64) -> Option<&[Value]> {
    let start = usize::try_from(start).ok()?;
    let end = usize::try_from(end).ok()?;
    items.get(start..end)
}

/// Unwraps a list of optional values, skipping the absent ones.
fn present_values(items: &[Value]) -> Vec<Value> {
    let mut values = Vec::new();
    for item in items {
        if let Optional(inner) = item
            && let Some(value) = Option::as_ref(inner)
        {
            values.push(value.clone());
        }
    }
    values
}

fn sum(items: &[Value], budget: &mut Budget) -> Result<Value> {
    let Some((first, rest)) = items.split_first() else { return Ok(Int(0)) };

    let mut total = first.clone();
    for item in rest {
        total = call("_+_", &[total, item.clone()], budget)?;
    }
    Ok(total)
}

/// Concatenates two lists. In a set or a keyed list, an item replaces an earlier one with the same id.
fn merge(items: &[Value], more: &[Value], identity: &Identity, budget: &mut Budget) -> Result<Vec<Value>> {
    /// The id of an earlier item, and that item's position in the result.
    struct Seen {
        id: Value,
        position: usize,
    }

    if matches!(identity, Identity::Position) {
        return Ok([items, more].concat());
    }

    let mut merged = Vec::new();
    let mut seen_by_fingerprint: HashMap<u64, Vec<Seen>> = HashMap::new();
    for item in items.iter().chain(more) {
        let id = item_id(item, identity, budget)?;
        budget.spend_bytes(id.weight())?;

        let candidates = seen_by_fingerprint.entry(id.fingerprint()).or_default();
        match position(candidates.iter().map(|seen| &seen.id), &id, budget)? {
            Some(index) => merged[candidates[index].position] = item.clone(),
            None => {
                candidates.push(Seen { id, position: merged.len() });
                merged.push(item.clone());
            }
        }
    }
    Ok(merged)
}

/// Returns what identifies an item: in a keyed list the values of its key fields, and otherwise the item itself.
fn item_id(item: &Value, identity: &Identity, budget: &mut Budget) -> Result<Value> {
    let (Identity::Keys(keys), Map(fields)) = (identity, item) else { return Ok(item.clone()) };

    budget.spend_bytes(keys.iter().map(|key| Value::from(key).weight()).sum())?;
    Value::list(keys.iter().map(|key| fields.get(key).cloned().unwrap_or(Value::Null)).collect())
}

/// Appends items to `flat`, replacing nested lists by their items up to `levels` levels deep.
fn flatten(items: &[Value], levels: i64, flat: &mut Vec<Value>, budget: &mut Budget) -> Result<()> {
    budget.spend(items.len() as u64)?;

    for item in items {
        match item {
            List(inner, _) if levels > 0 => flatten(inner, levels - 1, flat, budget)?,
            other => flat.push(other.clone()),
        }
    }
    Ok(())
}

fn sorted(items: &[Value], budget: &mut Budget) -> Result<Vec<Value>> {
    let mut sorted = items.to_vec();
    sort(&mut sorted, |item| item, budget)?;
    Ok(sorted)
}

/// Sorts items by their keys, which must all have one ordered type.
pub(super) fn sort<T>(items: &mut [T], key: fn(&T) -> &Value, budget: &mut Budget) -> Result<()> {
    check_sortable(items.iter().map(key), budget)?;

    items.sort_by(|left, right| key(left).compare(key(right)).unwrap_or(Ordering::Equal));
    Ok(())
}

/// Checks that values all have one ordered type, and pays for reading them.
fn check_sortable<'a>(values: impl Iterator<Item = &'a Value>, budget: &mut Budget) -> Result<()> {
    let mut first_type = None;
    for value in values {
        budget.spend_bytes(value.weight())?;

        let has_same_type = value.type_name() == *first_type.get_or_insert(value.type_name());
        // This also refuses NaN, which has no order even with itself.
        let is_ordered = value.compare(value).is_some();
        if !has_same_type || !is_ordered {
            return Err("list elements must be comparable, and have the same type".to_owned());
        }
    }
    Ok(())
}
