//! Strategic merge patches: merge patches in which some lists are merged by a key, and fields with `$` are directives.
//!
//! | directive | effect |
//! | --- | --- |
//! | `$patch: replace`, `$patch: delete` | replaces or deletes the object that has it, instead of merging |
//! | `$retainKeys` | removes the fields that it does not list |
//! | `$deleteFromPrimitiveList/NAME` | removes these items from the list `NAME` |
//! | `$setElementOrder/NAME` | sorts the list `NAME` after the merge |

use mechi_model::json::Json;
use mechi_model::rules::schema::Schema;
use serde_json::{Map, Value};
use std::collections::{HashMap, HashSet};

const DIRECTIVE: &str = "$patch";
const MERGE_KEY: &str = "x-kubernetes-patch-merge-key";

type Object = Map<String, Value>;

/// Merges a patch into a value. A deleted value becomes null.
///
/// # Errors
///
/// Fails if a directive is unknown, or if an item of a list lacks its key.
pub(super) fn merge(schema: Schema<'_>, value: &mut Value, patch: &Value) -> Result<(), String> {
    match patch {
        Value::Object(patch_fields) => {
            let mut fields = match (value.take(), patch.text(DIRECTIVE)) {
                (Value::Object(old), "") => old,
                (_, "" | "replace") => Map::new(),
                (_, "delete") => return Ok(()),
                (_, unknown) => return Err(format!("unknown patch type: {unknown}")),
            };
            merge_fields(schema, &mut fields, patch_fields)?;
            *value = fields.into();
        }
        Value::Array(patch_items) if schema.text("x-kubernetes-patch-strategy").contains("merge") => {
            // With an empty path, `items` reads the value itself instead of one of its fields.
            *value = merge_items(schema, value.items(""), patch_items)?.into();
        }
        other => *value = other.clone(),
    }
    Ok(())
}

/// A directive `$setElementOrder`.
struct Reordering<'a> {
    name: &'a str,
    order: &'a [Value],
    /// The list before the patch.
    before: Value,
}

fn merge_fields(schema: Schema<'_>, fields: &mut Object, patch: &Object) -> Result<(), String> {
    if let Some(retained) = patch.get("$retainKeys") {
        let retained: HashSet<&str> = retained.texts("").into_iter().collect();
        fields.retain(|name, _| retained.contains(name.as_str()));
    }

    let mut reorderings = Vec::new();
    for (name, order) in list_directives(patch, "$setElementOrder/") {
        reorderings.push(Reordering { name, order, before: fields.get(name).cloned().unwrap_or_default() });
    }

    for (name, removed) in list_directives(patch, "$deleteFromPrimitiveList/") {
        if let Some(Value::Array(items)) = fields.get_mut(name) {
            let removed: HashSet<&Value> = removed.iter().collect();
            items.retain(|item| !removed.contains(item));
        }
    }

    for (name, field_patch) in patch.iter().filter(|(name, _)| !name.starts_with('$')) {
        let mut value = fields.remove(name).unwrap_or_default();
        merge(schema.field_or_any(name), &mut value, field_patch)?;
        if !value.is_null() {
            fields.insert(name.clone(), value);
        }
    }

    for Reordering { name, order, before } in reorderings {
        if let Some(Value::Array(items)) = fields.get_mut(name) {
            *items = ordered(schema.field_or_any(name), std::mem::take(items), order, before.items(""));
        }
    }
    Ok(())
}

/// Returns the list name and the items of each directive whose key is `<prefix><list name>`.
fn list_directives<'a>(patch: &'a Object, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a [Value])> {
    patch.iter().filter_map(move |(name, items)| Some((name.strip_prefix(prefix)?, items.items(""))))
}

fn merge_items(list: Schema<'_>, old: &[Value], patch: &[Value]) -> Result<Vec<Value>, String> {
    // An item `$patch: replace` without a key replaces the whole list.
    let replaces_list = |item: &Value| item[DIRECTIVE] == "replace" && key(list, item).is_null();
    let old = if patch.iter().any(replaces_list) { &[] } else { old };

    let mut items = old.to_vec();
    let mut position_by_key = positions(list, old);
    for item_patch in patch.iter().filter(|item| !replaces_list(item)) {
        let item_key = key(list, item_patch);
        if item_key.is_null() {
            return Err(format!("an item does not contain declared merge key: {}", list.text(MERGE_KEY)));
        }

        let position = *position_by_key.entry(item_key).or_insert(items.len());
        if position == items.len() {
            items.push(Value::Null);
        }
        merge(list.item(), &mut items[position], item_patch)?;
    }

    // Deleted items have become null.
    items.retain(|item| !item.is_null());
    Ok(ordered(list, items, patch, old))
}

/// Sorts the items that appear in `order` into that order. The remaining items are interleaved according to their
/// positions in `before`, the list before the patch.
fn ordered(list: Schema<'_>, items: Vec<Value>, order: &[Value], before: &[Value]) -> Vec<Value> {
    let wanted_positions = positions(list, order);
    let old_positions = positions(list, before);
    let old_position = |item: &Value| old_positions.get(key(list, item)).copied();

    let (mut named, others): (Vec<_>, Vec<_>) =
        items.into_iter().partition(|item| wanted_positions.contains_key(key(list, item)));
    named.sort_by_key(|item| wanted_positions[key(list, item)]);

    let mut sorted = Vec::new();
    let mut others = others.into_iter().peekable();
    for item in named {
        let position = old_position(&item);
        while let Some(earlier) = others.next_if(|other| old_position(other) < position) {
            sorted.push(earlier);
        }
        sorted.push(item);
    }
    sorted.extend(others);
    sorted
}

/// Returns what identifies an item: its merge key, or in a list of scalars the item itself.
fn key<'a>(list: Schema<'_>, item: &'a Value) -> &'a Value {
    list.get(MERGE_KEY).as_str().map_or(item, |name| &item[name])
}

/// Returns the position of each key's first occurrence.
fn positions<'a>(list: Schema<'_>, items: &'a [Value]) -> HashMap<&'a Value, usize> {
    // Collect in reverse, so that the first occurrence overwrites the later ones.
    items.iter().enumerate().rev().map(|(position, item)| (key(list, item), position)).collect()
}
