//! Strategic merge patches: merge patches in which some lists are merged by a key, and fields with `$` are directives.

use mechi_model::json::Json;
use mechi_model::objects::schema::Schema;
use serde_json::{Map, Value, json};
use std::collections::{HashMap, HashSet};

const DIRECTIVE: &str = "$patch";
const MERGE_KEY: &str = "x-kubernetes-patch-merge-key";

/// Merges a patch into a value.
///
/// - Errors: a directive is unknown; an item of a list lacks its key.
pub(super) fn merge(schema: Schema<'_>, value: &mut Value, patch: &Value) -> Result<(), String> {
    match patch {
        Value::Object(fields) => {
            let mut merged = match (value.take(), patch.text(DIRECTIVE)) {
                (Value::Object(old), "") => old,
                (_, "" | "replace") => Map::new(),
                (_, "delete") => return Ok(()),
                (_, other) => return Err(format!("unknown patch type: {other}")),
            };
            merge_fields(schema, &mut merged, fields)?;
            *value = merged.into();
        }
        Value::Array(items) if schema.text("x-kubernetes-patch-strategy").contains("merge") => {
            *value = merge_items(schema, value.items(""), items)?.into();
        }
        other => *value = other.clone(),
    }
    Ok(())
}

fn merge_fields(schema: Schema<'_>, fields: &mut Map<String, Value>, patch: &Map<String, Value>) -> Result<(), String> {
    if let Some(kept) = patch.get("$retainKeys").map(|kept| kept.texts("").into_iter().collect::<HashSet<_>>()) {
        fields.retain(|name, _| kept.contains(name.as_str()));
    }
    let listed = |directive: &'static str| {
        patch.iter().filter_map(move |(name, items)| Some((name.strip_prefix(directive)?, items.items(""))))
    };
    let before: Vec<Value> = listed("$setElementOrder/").map(|(name, _)| json!(fields.get(name))).collect();
    for (name, removed) in listed("$deleteFromPrimitiveList/") {
        if let Some(Value::Array(items)) = fields.get_mut(name) {
            let removed: HashSet<&Value> = removed.iter().collect();
            items.retain(|item| !removed.contains(item));
        }
    }
    for (name, patch) in patch.iter().filter(|(name, _)| !name.starts_with('$')) {
        let mut value = fields.remove(name).unwrap_or_default();
        merge(schema.field_or_any(name), &mut value, patch)?;
        if !value.is_null() {
            fields.insert(name.clone(), value);
        }
    }
    for ((name, order), before) in listed("$setElementOrder/").zip(before) {
        if let Some(Value::Array(items)) = fields.get_mut(name) {
            *items = ordered(schema.field_or_any(name), std::mem::take(items), order, before.items(""));
        }
    }
    Ok(())
}

/// What identifies an item: its merge key, or in a list of scalars the item itself.
fn key<'a>(list: Schema<'_>, item: &'a Value) -> &'a Value {
    list.get(MERGE_KEY).as_str().map_or(item, |name| &item[name])
}

fn positions<'a>(list: Schema<'_>, items: &'a [Value]) -> HashMap<&'a Value, usize> {
    items.iter().enumerate().rev().map(|(at, item)| (key(list, item), at)).collect()
}

fn merge_items(list: Schema<'_>, old: &[Value], patch: &[Value]) -> Result<Vec<Value>, String> {
    let replaces = |item: &Value| item[DIRECTIVE] == "replace" && key(list, item).is_null();
    let old = if patch.iter().any(replaces) { &[] } else { old };
    let (mut items, mut known) = (old.to_vec(), positions(list, old));
    for item in patch.iter().filter(|item| !replaces(item)) {
        if key(list, item).is_null() {
            return Err(format!("an item does not contain declared merge key: {}", list.text(MERGE_KEY)));
        }
        let at = *known.entry(key(list, item)).or_insert_with(|| {
            items.push(Value::Null);
            items.len() - 1
        });
        merge(list.item(), &mut items[at], item)?;
    }
    items.retain(|item| !item.is_null());
    Ok(ordered(list, items, patch, old))
}

/// Sorts the items that `order` names as it does. Each other item stays ahead of those that it preceded in `before`.
fn ordered(list: Schema<'_>, items: Vec<Value>, order: &[Value], before: &[Value]) -> Vec<Value> {
    let (order, before) = (positions(list, order), positions(list, before));
    let (mut named, others): (Vec<_>, Vec<_>) = items.into_iter().partition(|item| order.contains_key(key(list, item)));
    named.sort_by_key(|item| order[key(list, item)]);
    let (mut all, mut others) = (Vec::new(), others.into_iter().peekable());
    for item in named {
        let position = before.get(key(list, &item)).copied();
        while let Some(other) = others.next_if(|other| before.get(key(list, other)).copied() < position) {
            all.push(other);
        }
        all.push(item);
    }
    all.extend(others);
    all
}
