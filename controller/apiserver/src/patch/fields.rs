//! Sets of an object's fields, as `metadata.managedFields` stores them.

use mechi_model::json::Json;
use mechi_model::objects::schema::Schema;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The way to a field: `f:NAME` for a field, `k:{KEYS}` for an item of a list with keys, `v:VALUE` for one of a set.
pub(super) type Path = Vec<String>;

pub(super) type Fields = BTreeSet<Path>;

/// The fields of an object. Those that are owned as a whole have their value; those with parts have none.
pub(super) type Values<'a> = BTreeMap<Path, Option<&'a Value>>;

/// Whether managers can own the parts of a value separately.
fn has_parts(schema: Schema<'_>, value: &Value) -> bool {
    value.is_object() && schema.text("x-kubernetes-map-type") != "atomic"
        || value.is_array() && matches!(schema.text("x-kubernetes-list-type"), "map" | "set")
}

fn step(list: Schema<'_>, item: &Value) -> String {
    let prefix = if list.text("x-kubernetes-list-type") == "set" { 'v' } else { 'k' };
    format!("{prefix}:{}", list.identity(item).unwrap_or_default())
}

/// The fields of an object that managers can own.
pub(super) fn values<'a>(schema: Schema<'_>, object: &'a Value) -> Values<'a> {
    fn collect<'a>(schema: Schema<'_>, value: &'a Value, path: &mut Path, all: &mut Values<'a>) {
        let is_whole = !has_parts(schema, value) || path.last().is_some_and(|step| step.starts_with('v'));
        all.insert(path.clone(), is_whole.then_some(value));
        let fields = value.entries("").map(|(name, part)| (format!("f:{name}"), schema.field_or_any(name), part));
        let items = value.items("").iter().map(|item| (step(schema, item), schema.item(), item));
        for (step, schema, part) in fields.chain(items).take_while(|_| !is_whole) {
            path.push(step);
            if !part.is_null() && !is_servers(path) {
                collect(schema, part, path, all);
            }
            path.pop();
        }
    }
    let mut all = Values::new();
    collect(schema, object, &mut Path::new(), &mut all);
    all.retain(|path, _| !path.is_empty() && path[..] != ["f:metadata"]);
    all
}

/// Whether a field identifies the object, or is written by the server.
fn is_servers(path: &[String]) -> bool {
    const OF_USERS: [&str; 5] = ["f:labels", "f:annotations", "f:finalizers", "f:ownerReferences", "f:generateName"];
    match path {
        [top] => top == "f:apiVersion" || top == "f:kind",
        [top, name] => top == "f:metadata" && !OF_USERS.contains(&name.as_str()),
        _ => false,
    }
}

/// Whether the set has this field, or one within it.
pub(super) fn reaches(fields: &Fields, path: &[String]) -> bool {
    fields.range(path.to_vec()..).next().is_some_and(|found| found.starts_with(path))
}

/// Merges an applied configuration into a value.
pub(super) fn merge(schema: Schema<'_>, value: &mut Value, applied: &Value) {
    match (value, applied) {
        (Value::Object(fields), Value::Object(applied_fields)) if has_parts(schema, applied) => {
            for (name, applied) in applied_fields {
                merge(schema.field_or_any(name), fields.entry(name).or_insert(Value::Null), applied);
            }
        }
        (Value::Array(items), Value::Array(applied_items)) if has_parts(schema, applied) => {
            merge_items(schema, items, applied_items);
        }
        (value, applied) => *value = applied.clone(),
    }
}

/// Items that both lists have take the configuration's order, and the others keep their places.
fn merge_items(list: Schema<'_>, items: &mut Vec<Value>, applied: &[Value]) {
    let known: HashMap<String, usize> = items.iter().map(|item| step(list, item)).zip(0..).collect();
    let mut places: Vec<Option<Value>> = items.drain(..).map(Some).collect();
    let shared: Vec<Option<Value>> = applied.iter().map(|item| places[*known.get(&step(list, item))?].take()).collect();
    let mut merged = applied.iter().zip(shared).map(|(applied, shared)| {
        let (is_shared, mut item) = (shared.is_some(), shared.unwrap_or_default());
        merge(list.item(), &mut item, applied);
        (is_shared, item)
    });
    // The place of a shared item takes the configuration's items up to its next shared one.
    for place in places {
        let mut is_filled = place.is_some();
        items.extend(place);
        while !is_filled && let Some((is_shared, item)) = merged.next() {
            items.push(item);
            is_filled = is_shared;
        }
    }
    items.extend(merged.map(|(_, item)| item));
}

/// Removes fields from a value. The items that stay keep their keys.
pub(super) fn remove(schema: Schema<'_>, value: &mut Value, removed: &Fields, path: &mut Path, keys: &[&str]) {
    let mut stays = |step: String, schema: Schema<'_>, part: &mut Value, keys: &[&str]| {
        path.push(step);
        let stays = !removed.contains(path);
        if stays && reaches(removed, path) {
            remove(schema, part, removed, path, keys);
        }
        path.pop();
        stays
    };
    match value {
        Value::Object(fields) => fields.retain(|name, part| {
            keys.contains(&name.as_str()) || stays(format!("f:{name}"), schema.field_or_any(name), part, &[])
        }),
        Value::Array(items) => {
            let keys = schema.get("x-kubernetes-list-map-keys").texts("");
            items.retain_mut(|item| stays(step(schema, item), schema.item(), item, &keys));
        }
        _ => {}
    }
}

/// The form `FieldsV1`: a tree, in which `.` marks a field that is in the set together with parts of it.
pub(super) fn to_tree(fields: &Fields) -> Value {
    let (mut tree, mut paths) = (json!({}), fields.iter().peekable());
    while let Some(path) = paths.next() {
        let has_parts = paths.peek().is_some_and(|next| next.starts_with(path));
        let node = path.iter().fold(&mut tree, |node, step| &mut node[step]);
        *node = if has_parts { json!({".": {}}) } else { json!({}) };
    }
    tree
}

pub(super) fn from_tree(tree: &Value, path: &mut Path, fields: &mut Fields) {
    if !path.is_empty() && (tree.get(".").is_some() || tree.entries("").next().is_none()) {
        fields.insert(path.clone());
    }
    for (step, part) in tree.entries("").filter(|(step, _)| *step != ".") {
        path.push(step.clone());
        from_tree(part, path, fields);
        path.pop();
    }
}

/// A path as in messages: `.spec.containers[name="web"].image`.
pub(super) fn shown(path: &[String]) -> String {
    let step = |step: &String| match step.split_once(':') {
        Some(("f", name)) => format!(".{name}"),
        Some(("k", keys)) => {
            let keys: Value = serde_json::from_str(keys).unwrap_or_default();
            format!("[{}]", keys.entries("").map(|(name, key)| format!("{name}={key}")).collect::<Vec<_>>().join(","))
        }
        other => format!("[={}]", other.unwrap_or_default().1),
    };
    path.iter().map(step).collect()
}
