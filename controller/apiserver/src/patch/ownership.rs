//! Which manager owns which field of an object, and server-side apply.
//!
//! A manager owns the fields that it changed last. Appliers also share the fields to which they gave the same value.
//! An apply fails if it changes another manager's field, and removes the fields that only its last version had.

use super::fields::{self, Fields, Path, Values, is_keyed_item, reaches};
use crate::call::Call;
use crate::clock;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};

pub(crate) const MANAGED_FIELDS: &str = "metadata.managedFields";

/// The annotation in which kubectl's client-side apply keeps its last configuration.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// An entry of `managedFields`. Its name, its operation and its subresource identify it.
struct Manager {
    entry: Value,
    /// The decoded `fieldsV1`. [`Manager::store_all`] writes it back into the entry.
    fields: Fields,
}

impl Manager {
    fn read_all(object: &Value) -> Vec<Self> {
        let entries = object.items(MANAGED_FIELDS).iter();
        entries.map(|entry| Self { entry: entry.clone(), fields: fields::from_tree(&entry["fieldsV1"]) }).collect()
    }

    /// Writes the managers that own any field into an object, in a fixed order.
    fn store_all(mut managers: Vec<Self>, object: &mut Value) {
        managers.retain(|manager| !manager.fields.is_empty());
        managers.sort_by_cached_key(|manager| {
            ["operation", "time", "manager", "subresource"].map(|field| manager.entry.text(field).to_owned())
        });

        let mut entries = Vec::new();
        for mut manager in managers {
            manager.entry.set("fieldsV1", fields::to_tree(&manager.fields));
            entries.push(manager.entry);
        }
        object.set(MANAGED_FIELDS, if entries.is_empty() { Value::Null } else { Value::Array(entries) });
    }

    /// Takes a manager of the call's subresource out of the list, or makes a new one.
    fn take(managers: &mut Vec<Self>, call: &Call, name: &str, operation: &str) -> Self {
        let position = managers.iter().position(|Self { entry, .. }| {
            entry.text("manager") == name
                && entry.text("operation") == operation
                && entry.text("subresource") == call.subresource
        });
        if let Some(position) = position {
            return managers.remove(position);
        }

        let mut entry = json!({"manager": name, "operation": operation, "fieldsType": "FieldsV1"});
        if !call.subresource.is_empty() {
            entry.set("subresource", &*call.subresource);
        }
        let mut manager = Self { entry, fields: Fields::new() };
        manager.touch(call);
        manager
    }

    /// Records that the manager has written now, in the call's version.
    fn touch(&mut self, call: &Call) {
        self.entry.set("apiVersion", call.resource.api_version());
        self.entry.set("time", clock::now().to_string());
    }

    /// Names the manager in the message of a conflict.
    fn describe(&self) -> String {
        let mut text = format!("{:?}", self.entry.text("manager"));
        if self.entry.has("subresource") {
            text += &format!(" with subresource {:?}", self.entry.text("subresource"));
        }
        if self.entry["operation"] == "Update" {
            text += &format!(" using {}", self.entry.text("apiVersion"));
        }
        text
    }
}

/// Gives the caller the fields that differ between `old` and `new`.
pub(crate) fn record_update(call: &Call, old: &Value, new: &mut Value) {
    // A client that does not know the field omits it, and one that sends an empty entry clears it.
    let sends_managers = call.subresource.is_empty() && !new.items(MANAGED_FIELDS).is_empty();
    let mut managers = Manager::read_all(if sends_managers { new } else { old });

    let schema = call.resource.schema();
    let before = fields::values(schema, old);
    let after = fields::values(schema, new);
    let changed = changed_fields(&before, &after);

    for manager in &mut managers {
        manager.fields.retain(|path| {
            let is_removed = before.contains_key(path) && !after.contains_key(path);
            !is_removed && !changed.contains(path)
        });
    }

    if !changed.is_empty() {
        let mut updater = Manager::take(&mut managers, call, &call.manager(), "Update");
        updater.fields.extend(changed);
        updater.touch(call);
        managers.push(updater);
    }
    Manager::store_all(managers, new);
}

/// Merges a configuration into the live object.
///
/// # Errors
///
/// Fails if that changes a field of another manager, and the call does not force it.
pub(crate) fn apply(call: &Call, live: &Value, configuration: &Value) -> Result<Value> {
    let schema = call.resource.schema();
    let mut merged = live.clone();
    fields::merge(schema, &mut merged, configuration);

    let before = fields::values(schema, live);
    let mut others = managers_before_apply(call, live, &before);
    let mut applier = Manager::take(&mut others, call, &call.manager(), "Apply");

    // The applier takes the fields that it changes from the other managers.
    let changed = changed_fields(&before, &fields::values(schema, &merged));
    if !call.query.is("force") {
        let contested = &changed - &of_client_side_apply(call, live, &before);
        check_conflicts(&others, &contested)?;
    }
    for other in &mut others {
        other.fields.retain(|path| !changed.contains(path));
    }

    // The fields that the applier has dropped from its configuration go, unless another manager owns them.
    let applied = applied_fields(&fields::values(schema, configuration));
    let owned: Fields = others.iter().flat_map(|other| &other.fields).chain(&applied).cloned().collect();
    let removed: Fields = applier.fields.difference(&applied).filter_map(|path| abandoned(path, &owned)).collect();
    fields::remove(schema, &mut merged, &removed);

    let after = fields::values(schema, &merged);
    for other in &mut others {
        other.fields.retain(|path| after.contains_key(path));
    }

    if applier.fields != applied {
        applier.touch(call);
    }
    applier.fields = applied;
    others.push(applier);
    Manager::store_all(others, &mut merged);

    if call.manager() == "kubectl" {
        update_last_applied(&mut merged, configuration);
    }
    Ok(merged)
}

/// Returns the managers of an object. The built-in controllers write objects without any, so such an object gets one
/// that owns all but its status.
fn managers_before_apply(call: &Call, live: &Value, values: &Values<'_>) -> Vec<Manager> {
    let mut managers = Manager::read_all(live);

    let exists = live.has("metadata.uid");
    if managers.is_empty() && exists && call.subresource.is_empty() {
        let mut creator = Manager::take(&mut managers, call, "before-first-apply", "Update");
        creator.fields = values.keys().filter(|path| path[0] != "f:status").cloned().collect();
        managers.push(creator);
    }
    managers
}

/// Puts the configuration into the annotation of kubectl's client-side apply, if the object has that.
fn update_last_applied(object: &mut Value, configuration: &Value) {
    if let Some(annotations) = object.at_mut("metadata.annotations")
        && let Some(last_applied) = annotations.get_mut(LAST_APPLIED)
    {
        *last_applied = format!("{configuration}\n").into();
    }
}

/// Returns the fields of `new` that `old` lacks, or in which it has another value.
fn changed_fields(old: &Values<'_>, new: &Values<'_>) -> Fields {
    new.iter().filter(|(path, value)| old.get(*path) != Some(value)).map(|(path, _)| path.clone()).collect()
}

/// Returns the fields that a configuration owns: values, items of lists, and empty objects.
fn applied_fields(values: &Values<'_>) -> Fields {
    let mut owned = Fields::new();
    let mut paths = values.keys().peekable();
    while let Some(path) = paths.next() {
        let has_parts = paths.peek().is_some_and(|next| next.starts_with(path));
        if !has_parts || is_keyed_item(path) {
            owned.insert(path.clone());
        }
    }
    owned
}

/// Returns what to remove for a field that its applier gave up.
///
/// That is the largest part around it that has no owner, since defaults within that part would otherwise stay.
fn abandoned(path: &Path, owned: &Fields) -> Option<Path> {
    if is_keyed_item(path) && !owned.contains(path) {
        return Some(path.clone());
    }

    // The built-in controllers own nothing, so their annotations and status must not go with a neighbour.
    let length_min = if path[0] == "f:metadata" { 3 } else { path.len().min(2) };
    (length_min..=path.len()).map(|length| &path[..length]).find(|part| !reaches(owned, part)).map(Vec::from)
}

/// Returns the fields that kubectl may take over from its client-side apply: those that still have the applied value.
fn of_client_side_apply(call: &Call, live: &Value, before: &Values<'_>) -> Fields {
    if call.manager() != "kubectl" {
        return Fields::new();
    }

    let annotation = live.at("metadata.annotations")[LAST_APPLIED].as_str().unwrap_or_default();
    let last_applied: Value = serde_json::from_str(annotation).unwrap_or_default();
    let values = fields::values(call.resource.schema(), &last_applied);
    values.into_iter().filter(|(path, value)| before.get(path) == Some(value)).map(|(path, _)| path).collect()
}

/// Fails with 409 if another manager owns any of the changed fields.
fn check_conflicts(others: &[Manager], changed: &Fields) -> Result<()> {
    let mut causes = Vec::new();
    let mut paragraphs = Vec::new();
    for other in others {
        let paths: Vec<String> = other.fields.intersection(changed).map(|path| fields::shown(path)).collect();
        if paths.is_empty() {
            continue;
        }

        let name = other.describe();
        let message = format!("conflict with {name}");
        for path in &paths {
            causes.push(json!({"reason": "FieldManagerConflict", "message": message, "field": path}));
        }
        paragraphs.push(format!("conflicts with {name}:\n- {}", paths.join("\n- ")));
    }

    let message = match &causes[..] {
        [] => return Ok(()),
        [only] => format!("Apply failed with 1 conflict: {}: {}", only.text("message"), only.text("field")),
        several => format!("Apply failed with {} conflicts: {}", several.len(), paragraphs.join("\n")),
    };
    Err(Status::new(409, "Conflict", message).with_causes(causes))
}
