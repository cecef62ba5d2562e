//! Operators and functions on lists, maps and optional values, and those on strings whose cost needs care.

use super::value::Value::{self, Bool, Int, List, Map, Optional};
use super::value::{Identity, field_key};
use super::{Result, kubernetes, library};
use crate::custom::budget::Budget;
use crate::custom::pattern;
use mechi_model::objects::schema::cut;
use std::cmp::Ordering;
use std::collections::HashMap;

/// Bytes of a missing key that an error repeats.
const KEY_BYTES: usize = 253;

/// Calls a function or an operator.
pub(super) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Value> {
    budget.spend(arguments.len() as u64 / 4)?;
    if let Some(result) = operator(name, arguments, budget)? {
        return Ok(result);
    }
    // The others read their strings, and the items of their lists, at least once.
    let read = |value: &Value| if let List(items, _) = value { 10 * items.len() } else { value.weight() };
    budget.spend_bytes(arguments.iter().map(read).fold(0, usize::saturating_add))?;
    for group in [of_strings, of_lists, kubernetes::call] {
        if let Some(result) = group(name, arguments, budget)? {
            return Ok(result);
        }
    }
    library::call(name, arguments, budget)
}

/// The functions that need not read their arguments in full; `None` for others.
fn operator(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    let result = match (name, arguments) {
        ("_==_" | "_!=_", [one, other]) => return Ok(Some(Bool(one.equals(other, budget)? == (name == "_==_")))),
        ("_<_" | "_<=_" | "_>_" | "_>=_", [one, other]) => {
            budget.spend(one.weight().min(other.weight()) as u64 / 10)?;
            let Some(order) = one.compare(other) else { return Ok(None) };
            Bool(name.contains(if order.is_eq() {
                '='
            } else if order.is_lt() {
                '<'
            } else {
                '>'
            }))
        }
        ("!_", [Bool(truth)]) => Bool(!truth),
        ("_+_", [Int(one), Int(other)]) => Int(one.checked_add(*other).ok_or("integer overflow")?),
        ("_-_", [Int(one), Int(other)]) => Int(one.checked_sub(*other).ok_or("integer overflow")?),
        ("@in", [item, List(items, _)]) => Bool(position(items.iter(), item, budget)?.is_some()),
        ("@in", [key, of @ Map(_)]) | ("_[_]" | "_[?_]" | "_?._", [of, key]) => {
            budget.spend(key.weight() as u64 / 40)?;
            match (name, key) {
                ("@in", _) => Bool(look_up(of, key)?.is_some()),
                ("_[_]", _) => index(of, key)?,
                ("_?._", Value::String(name)) => Value::optional(look_up(of, &field_key(name).into())?)?,
                _ => Value::optional(look_up(of, key)?)?,
            }
        }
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
        ("optional.of", [value]) => Value::optional(Some(value.clone()))?,
        ("optional.ofNonZeroValue", [value]) => Value::optional(Some(value.clone()).filter(|value| !is_zero(value)))?,
        (".hasValue", [Optional(value)]) => Bool(value.is_some()),
        (".value", [Optional(value)]) => Option::clone(value).ok_or("optional.none() dereference")?,
        (".first", [List(items, _)]) => Value::optional(items.first().cloned())?,
        (".last", [List(items, _)]) => Value::optional(items.last().cloned())?,
        _ => return Ok(None),
    };
    budget.spend(1).map(|()| Some(result))
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null | Bool(false) => true,
        Value::String(_) | Value::Bytes(_) | List(..) | Map(_) => value.weight() == Value::Null.weight(),
        Value::Duration(duration) => duration.is_zero(),
        other => other.compare(&Int(0)) == Some(Ordering::Equal),
    }
}

/// An item of a list or a value of a map, also within an optional value.
pub(super) fn look_up(of: &Value, key: &Value) -> Result<Option<Value>> {
    match (of, key) {
        (Map(entries), key) => Ok(entries.get(&key.key()?).cloned()),
        (List(items, _), Int(at)) => Ok(usize::try_from(*at).ok().and_then(|at| items.get(at)).cloned()),
        (List(items, _), Value::Uint(at)) => Ok(usize::try_from(*at).ok().and_then(|at| items.get(at)).cloned()),
        (Optional(of), key) => Option::as_ref(of).map_or(Ok(None), |of| look_up(of, key)),
        (Value::Null, _) => Ok(None),
        _ => Err(format!("no such overload: a value of the type {} has no {}", of.type_name(), shown(key))),
    }
}

/// Like [`look_up`], but what is missing is an error, except within an optional value.
pub(super) fn index(of: &Value, key: &Value) -> Result<Value> {
    match (of, look_up(of, key)?) {
        (Optional(_), found) => Value::optional(found),
        (List(..), found) => found.ok_or_else(|| format!("index out of bounds: {}", shown(key))),
        (_, found) => found.ok_or_else(|| format!("no such key: {}", shown(key))),
    }
}

fn shown(key: &Value) -> String {
    match key {
        Value::String(text) => cut(text, KEY_BYTES).into_owned(),
        Int(number) => number.to_string(),
        other => other.type_name().to_owned(),
    }
}

fn of_strings(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    let [Value::String(text), Value::String(other), rest @ ..] = arguments else { return Ok(None) };
    Ok(Some(match (name, rest) {
        ("_+_", []) => (&*[&**text, other].concat()).into(),
        (".contains", []) => Bool(text.contains(&**other)),
        ("matches" | ".matches", []) => Bool(pattern::is_match(other, text, budget)?),
        (".find", []) => pattern::find(other, text, 1, budget)?.pop().unwrap_or_default().into(),
        (".findAll", [] | [Int(_)]) => {
            let most = if let [Int(most @ 0..)] = rest { *most as usize } else { usize::MAX };
            Value::list(pattern::find(other, text, most, budget)?.into_iter().map(Value::from).collect())?
        }
        // The library does these, once their results or their searches are paid for.
        (".replace", [Value::String(new), ..]) => {
            return budget.spend_bytes(text.matches(&**other).count().saturating_mul(new.len())).map(|()| None);
        }
        (".split", _) => return budget.spend(text.matches(&**other).count() as u64).map(|()| None),
        (".indexOf" | ".lastIndexOf", _) => return budget.spend_bytes(text.len() * (other.len() / 10)).map(|()| None),
        _ => return Ok(None),
    }))
}

fn of_lists(name: &str, arguments: &[Value], budget: &mut Budget) -> Result<Option<Value>> {
    if let ("lists.range", [Int(count)]) = (name, arguments) {
        budget.spend(u64::try_from(*count).unwrap_or_default())?;
        return Value::list((0..*count).map(Int).collect()).map(Some);
    }
    let [List(items, identity), rest @ ..] = arguments else { return Ok(None) };
    Ok(Some(match (name, rest) {
        ("_+_", [List(more, _)]) => Value::list_with(identity.clone(), merge(items, more, identity, budget)?)?,
        ("sets.contains", [List(other, _)]) => Bool(count_in(other, items, budget)? == other.len()),
        ("sets.intersects", [List(other, _)]) => Bool(count_in(other, items, budget)? > 0),
        ("sets.equivalent", [List(other, _)]) => {
            Bool(count_in(other, items, budget)? == other.len() && count_in(items, other, budget)? == items.len())
        }
        (".indexOf", [item]) => Int(position(items.iter(), item, budget)?.map_or(-1, |at| at as i64)),
        (".lastIndexOf", [item]) => {
            Int(position(items.iter().rev(), item, budget)?.map_or(-1, |at| (items.len() - 1 - at) as i64))
        }
        (".distinct", []) => Value::list(merge(&[], items, &Identity::Itself, budget)?)?,
        (".reverse", []) => Value::list(items.iter().rev().cloned().collect())?,
        (".slice", [Int(start), Int(end)]) => {
            let part = usize::try_from(*start).ok().zip(usize::try_from(*end).ok()).and_then(|(a, b)| items.get(a..b));
            Value::list(part.ok_or_else(|| format!("cannot slice({start}, {end})"))?.to_vec())?
        }
        (".flatten", [] | [Int(0..)]) => {
            let mut flat = Vec::new();
            flatten(items, if let [Int(levels)] = rest { *levels } else { 1 }, &mut flat, budget)?;
            Value::list(flat)?
        }
        (".sort" | ".min" | ".max" | ".isSorted", []) => {
            let mut sorted = items.to_vec();
            sort(&mut sorted, |item| item, budget)?;
            let empty = || format!("{} called on empty list", &name[1..]);
            match name {
                ".min" => sorted.first().cloned().ok_or_else(empty)?,
                ".max" => sorted.pop().ok_or_else(empty)?,
                ".isSorted" => Bool(items.is_sorted_by(|one, next| one.compare(next) != Some(Ordering::Greater))),
                _ => Value::list(sorted)?,
            }
        }
        (".sum", []) => match items.split_first() {
            Some((first, rest)) => {
                rest.iter().try_fold(first.clone(), |sum, it| call("_+_", &[sum, it.clone()], budget))?
            }
            None => Int(0),
        },
        (".join", [] | [Value::String(_)]) => {
            let separator = if let [Value::String(separator)] = rest { &**separator } else { "" };
            budget.spend_bytes(arguments[0].weight().saturating_add(items.len() * separator.len()))?;
            let texts = items.iter().map(|item| if let Value::String(text) = item { Some(&**text) } else { None });
            (&*texts.collect::<Option<Vec<_>>>().ok_or("join needs a list of strings")?.join(separator)).into()
        }
        ("optional.unwrap" | ".unwrapOpt", []) => {
            let inner = |item: &Value| if let Optional(inner) = item { Option::clone(inner) } else { None };
            Value::list(items.iter().filter_map(inner).collect())?
        }
        _ => return Ok(None),
    }))
}

fn position<'a>(items: impl Iterator<Item = &'a Value>, wanted: &Value, budget: &mut Budget) -> Result<Option<usize>> {
    for (at, item) in items.enumerate() {
        if item.equals(wanted, budget)? {
            return Ok(Some(at));
        }
    }
    Ok(None)
}

/// How many of `items` occur in `among`.
fn count_in(items: &[Value], among: &[Value], budget: &mut Budget) -> Result<usize> {
    items.iter().map(|item| Ok(usize::from(position(among.iter(), item, budget)?.is_some()))).sum()
}

/// Appends items to a list. One whose identity is in the list already replaces that item.
fn merge(items: &[Value], more: &[Value], identity: &Identity, budget: &mut Budget) -> Result<Vec<Value>> {
    let (mut merged, mut seen) = (Vec::new(), HashMap::<u64, Vec<(Value, usize)>>::new());
    for item in items.iter().chain(more) {
        let identity = match (identity, item) {
            (Identity::Position, _) => return Ok([items, more].concat()),
            (Identity::Keys(keys), Map(fields)) => {
                budget.spend_bytes(keys.iter().map(|key| Value::from(key).weight()).sum())?;
                Value::list(keys.iter().map(|key| fields.get(key).cloned().unwrap_or(Value::Null)).collect())?
            }
            _ => item.clone(),
        };
        budget.spend_bytes(identity.weight())?;
        let alike = seen.entry(identity.fingerprint()).or_default();
        match position(alike.iter().map(|(identity, _)| identity), &identity, budget)? {
            Some(at) => merged[alike[at].1] = item.clone(),
            None => {
                alike.push((identity, merged.len()));
                merged.push(item.clone());
            }
        }
    }
    Ok(merged)
}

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

/// Sorts by keys that all have one ordered type.
pub(super) fn sort<T>(items: &mut [T], key: fn(&T) -> &Value, budget: &mut Budget) -> Result<()> {
    for item in &*items {
        budget.spend_bytes(key(item).weight())?;
        if key(item).type_name() != key(&items[0]).type_name() || key(item).compare(key(item)).is_none() {
            return Err("list elements must be comparable, and have the same type".to_owned());
        }
    }
    items.sort_by(|one, other| key(one).compare(key(other)).unwrap_or(Ordering::Equal));
    Ok(())
}
