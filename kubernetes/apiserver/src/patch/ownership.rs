//! Field ownership and server-side apply.
//!
//! A *manager* is a client that writes an object, and a field belongs to the manager that last changed it. Managers
//! that apply the same value to a field share its ownership. An apply fails if it would change another manager's field.
//! If a manager omits a field that it applied before, and no other manager owns it, the field is removed.

use super::fields::{self, Fields, Path, Values, has_any_within, is_keyed_item};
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

    /// Removes and returns the manager with this name and operation and the call's subresource, or creates a new
    /// manager.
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

    /// Sets the entry's time to now, and its API version to the call's.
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

/// Makes the call's manager the owner of the fields that differ between `old` and `new`.
pub(crate) fn record_update(call: &Call, old: &Value, new: &mut Value) {
    // If the client omits `managedFields`, keep the stored managers. To clear them, a client sends one empty entry.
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
        let contested = &changed - &client_side_applied_fields(call, live, &before);
        check_conflicts(&others, &contested)?;
    }
    for other in &mut others {
        other.fields.retain(|path| !changed.contains(path));
    }

    // Remove the fields that the applier has dropped from its configuration, unless another manager owns them.
    let applied = applied_fields(&fields::values(schema, configuration));
    let owned: Fields = others.iter().flat_map(|other| &other.fields).chain(&applied).cloned().collect();
    let removed: Fields = applier.fields.difference(&applied).filter_map(|path| path_to_remove(path, &owned)).collect();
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

/// Returns the managers of an object. Our built-in controllers record no managers, so an object may have none. In that
/// case a synthetic manager is returned, which owns everything except the status.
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

/// Updates the last-applied annotation of kubectl's client-side apply, if the object has the annotation.
fn update_last_applied(object: &mut Value, configuration: &Value) {
    if let Some(annotations) = object.at_mut("metadata.annotations")
        && let Some(last_applied) = annotations.get_mut(LAST_APPLIED)
    {
        *last_applied = format!("{configuration}\n").into();
    }
}

/// Returns the fields that `new` adds or changes compared to `old`.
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

/// Returns the path to remove when an applier drops the field at `path`, or `None` if the field still has an owner.
///
/// The result is the outermost enclosing field in which nothing is owned. Removing only `path` would leave behind the
/// defaults that the server has filled in around it.
fn path_to_remove(path: &Path, owned: &Fields) -> Option<Path> {
    if is_keyed_item(path) && !owned.contains(path) {
        return Some(path.clone());
    }

    // Never widen the removal to a whole top-level field such as `status`, or to a whole map such as
    // `metadata.annotations`. Our built-in controllers write there without recording ownership.
    let length_min = if path[0] == "f:metadata" { 3 } else { path.len().min(2) };
    (length_min..=path.len()).map(|length| &path[..length]).find(|part| !has_any_within(owned, part)).map(Vec::from)
}

/// Returns the fields that kubectl may take over without a conflict when it moves from client-side to server-side
/// apply. These are the fields that still have the value in the last-applied annotation.
fn client_side_applied_fields(call: &Call, live: &Value, before: &Values<'_>) -> Fields {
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
