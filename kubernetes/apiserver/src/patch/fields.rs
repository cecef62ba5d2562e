//! Sets of an object's fields, as `metadata.managedFields` stores them.
//!
//! A field is named by its [`Path`], and a set of fields is a sorted set of paths. The *parts* of a field are the
//! fields and list items nested in it. They sort directly after the field itself, and several functions rely on that
//! order.

use mechi_model::json::Json;
use mechi_model::rules::schema::Schema;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The steps to a field: `f:NAME` for an object's field, `k:{KEYS}` for a keyed list's item, `v:VALUE` for a set's
/// item.
pub(super) type Path = Vec<String>;

pub(super) type Fields = BTreeSet<Path>;

/// The fields of an object. An atomic field maps to its value, and a field whose parts are owned separately to `None`.
pub(super) type Values<'a> = BTreeMap<Path, Option<&'a Value>>;

/// Returns the fields of an object that managers can own.
pub(super) fn values<'a>(schema: Schema<'_>, object: &'a Value) -> Values<'a> {
    let mut values = Values::new();
    collect_values(schema, object, &mut Path::new(), &mut values);

    values.retain(|path, _| !path.is_empty() && path[..] != ["f:metadata"]);
    values
}

/// Adds the field at `path`, and all its parts.
fn collect_values<'a>(schema: Schema<'_>, value: &'a Value, path: &mut Path, values: &mut Values<'a>) {
    let is_item_of_set = path.last().is_some_and(|step| step.starts_with('v'));
    if is_item_of_set || !has_parts(schema, value) {
        values.insert(path.clone(), Some(value));
        return;
    }
    values.insert(path.clone(), None);

    // With an empty path, `entries` reads the value itself instead of one of its fields.
    let fields = value.entries("").map(|(name, part)| (field_step(name), schema.field_or_any(name), part));
    let items = value.items("").iter().map(|item| (item_step(schema, item), schema.item(), item));
    for (step, part_schema, part) in fields.chain(items) {
        path.push(step);
        if !part.is_null() && !belongs_to_server(path) {
            collect_values(part_schema, part, path, values);
        }
        path.pop();
    }
}

/// Whether managers can own the parts of a value separately.
fn has_parts(schema: Schema<'_>, value: &Value) -> bool {
    match value {
        Value::Object(_) => schema.text("x-kubernetes-map-type") != "atomic",
        Value::Array(_) => matches!(schema.text("x-kubernetes-list-type"), "map" | "set"),
        _ => false,
    }
}

/// Whether a field identifies the object, or is written by the server.
fn belongs_to_server(path: &[String]) -> bool {
    const USER_METADATA: [&str; 5] =
        ["f:labels", "f:annotations", "f:finalizers", "f:ownerReferences", "f:generateName"];
    match path {
        [top] => top == "f:apiVersion" || top == "f:kind",
        [top, name] => top == "f:metadata" && !USER_METADATA.contains(&name.as_str()),
        _ => false,
    }
}

fn field_step(name: &str) -> String {
    format!("f:{name}")
}

fn item_step(list: Schema<'_>, item: &Value) -> String {
    let prefix = if list.text("x-kubernetes-list-type") == "set" { 'v' } else { 'k' };
    format!("{prefix}:{}", list.identity(item).unwrap_or_default())
}

/// Whether a path leads to an item of a list with keys.
pub(super) fn is_keyed_item(path: &[String]) -> bool {
    path.last().is_some_and(|step| step.starts_with('k'))
}

/// Whether the set contains the field at `path`, or any field nested in it.
pub(super) fn has_any_within(fields: &Fields, path: &[String]) -> bool {
    fields.range(path.to_vec()..).next().is_some_and(|found| found.starts_with(path))
}

/// Merges an applied configuration into a value.
pub(super) fn merge(schema: Schema<'_>, value: &mut Value, applied: &Value) {
    match (value, applied) {
        (Value::Object(fields), Value::Object(applied_fields)) if has_parts(schema, applied) => {
            for (name, applied_field) in applied_fields {
                let field = fields.entry(name).or_insert(Value::Null);
                merge(schema.field_or_any(name), field, applied_field);
            }
        }
        (Value::Array(items), Value::Array(applied_items)) if has_parts(schema, applied) => {
            merge_items(schema, items, applied_items);
        }
        (value, applied) => *value = applied.clone(),
    }
}

/// A list item from the applied configuration, merged into the stored (live) item with the same key, if any.
struct MergedItem {
    value: Value,
    was_live: bool,
}

/// Merges an applied list into the live list. Items present in both lists are reordered as in the applied list. All
/// other live items keep their places.
fn merge_items(list: Schema<'_>, items: &mut Vec<Value>, applied: &[Value]) {
    let positions: HashMap<String, usize> =
        items.iter().enumerate().map(|(position, item)| (item_step(list, item), position)).collect();

    // Each item of the configuration takes its live counterpart out of the list, and leaves a gap there.
    let mut places: Vec<Option<Value>> = items.drain(..).map(Some).collect();
    let mut merged = Vec::with_capacity(applied.len());
    for applied_item in applied {
        let live = positions.get(&item_step(list, applied_item)).and_then(|position| places[*position].take());
        let was_live = live.is_some();

        let mut value = live.unwrap_or_default();
        merge(list.item(), &mut value, applied_item);
        merged.push(MergedItem { value, was_live });
    }

    // Fill the gaps in the applied order. Each gap gets the next formerly live item, and the new items that precede it.
    let mut merged = merged.into_iter();
    for place in places {
        if let Some(untouched) = place {
            items.push(untouched);
            continue;
        }
        for item in merged.by_ref() {
            items.push(item.value);
            if item.was_live {
                break;
            }
        }
    }
    items.extend(merged.map(|item| item.value));
}

/// Removes fields from an object. A list item that is not removed itself always keeps its key fields.
pub(super) fn remove(schema: Schema<'_>, object: &mut Value, removed: &Fields) {
    remove_within(schema, object, removed, &mut Path::new(), &[]);
}

/// Removes parts of the value at `path`. If the value is a list item, `keys` are the fields that identify it.
fn remove_within(schema: Schema<'_>, value: &mut Value, removed: &Fields, path: &mut Path, keys: &[&str]) {
    // Prunes one part, and returns whether that part itself stays.
    let mut prune = |step: String, part_schema: Schema<'_>, part: &mut Value, part_keys: &[&str]| {
        path.push(step);
        let stays = !removed.contains(path);
        if stays && has_any_within(removed, path) {
            remove_within(part_schema, part, removed, path, part_keys);
        }
        path.pop();
        stays
    };

    match value {
        Value::Object(fields) => fields.retain(|name, field| {
            keys.contains(&name.as_str()) || prune(field_step(name), schema.field_or_any(name), field, &[])
        }),
        Value::Array(items) => {
            let item_keys = schema.get("x-kubernetes-list-map-keys").texts("");
            items.retain_mut(|item| prune(item_step(schema, item), schema.item(), item, &item_keys));
        }
        _ => {}
    }
}

/// Encodes a set as a `FieldsV1` tree. Every leaf is in the set. An inner node is in the set only if it has the key
/// `.`.
pub(super) fn to_tree(fields: &Fields) -> Value {
    let mut tree = json!({});
    let mut paths = fields.iter().peekable();
    while let Some(path) = paths.next() {
        let mut node = &mut tree;
        for step in path {
            node = &mut node[step];
        }

        let has_parts = paths.peek().is_some_and(|next| next.starts_with(path));
        *node = if has_parts { json!({".": {}}) } else { json!({}) };
    }
    tree
}

/// Decodes the form of [`to_tree`].
pub(super) fn from_tree(tree: &Value) -> Fields {
    let mut fields = Fields::new();
    collect_paths(tree, &mut Path::new(), &mut fields);
    fields
}

fn collect_paths(node: &Value, path: &mut Path, fields: &mut Fields) {
    let is_leaf = node.entries("").next().is_none();
    let is_member = is_leaf || node.get(".").is_some();
    if is_member && !path.is_empty() {
        fields.insert(path.clone());
    }

    for (step, child) in node.entries("").filter(|(step, _)| *step != ".") {
        path.push(step.clone());
        collect_paths(child, path, fields);
        path.pop();
    }
}

/// Formats a path for a message: `.spec.containers[name="web"].image`.
pub(super) fn shown(path: &[String]) -> String {
    path.iter().map(|step| shown_step(step)).collect()
}

fn shown_step(step: &str) -> String {
    match step.split_once(':').unwrap_or_default() {
        ("f", name) => format!(".{name}"),
        ("k", keys) => {
            let keys: Value = serde_json::from_str(keys).unwrap_or_default();
            let keys: Vec<String> = keys.entries("").map(|(name, key)| format!("{name}={key}")).collect();
            format!("[{}]", keys.join(","))
        }
        (_, value) => format!("[={value}]"),
    }
}
