//! Which manager owns which field of an object, and server-side apply.
//!
//! A manager owns the fields that it changed last. Appliers also share the fields to which they gave the same value.
//! An apply fails if it changes another manager's field, and removes the fields that only its last version had.

use super::fields::{self, Fields, Path, Values, reaches};
use crate::call::Call;
use crate::clock;
use mechi_model::json::Json;
use mechi_model::objects::status::{Result, Status};
use serde_json::{Value, json};

pub(crate) const MANAGED_FIELDS: &str = "metadata.managedFields";

/// The annotation in which kubectl's client-side apply keeps its last configuration.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// An entry of `managedFields`.
struct Manager {
    entry: Value,
    fields: Fields,
}

impl Manager {
    fn all(object: &Value) -> Vec<Self> {
        let manager = |entry: &Value| {
            let mut fields = Fields::new();
            fields::from_tree(&entry["fieldsV1"], &mut Path::new(), &mut fields);
            Self { entry: entry.clone(), fields }
        };
        object.items(MANAGED_FIELDS).iter().map(manager).collect()
    }

    /// Takes a manager out of the list, or makes a new one.
    fn take(all: &mut Vec<Self>, call: &Call, name: &str, operation: &str) -> Self {
        let identity = [name, operation, &call.subresource];
        let is_it = |one: &Self| ["manager", "operation", "subresource"].map(|at| one.entry.text(at)) == identity;
        all.iter().position(is_it).map(|at| all.remove(at)).unwrap_or_else(|| {
            let mut entry = json!({"manager": name, "operation": operation, "fieldsType": "FieldsV1"});
            entry.set("subresource", Some(&*call.subresource).filter(|name| !name.is_empty()));
            let mut new = Self { entry, fields: Fields::new() };
            new.touch(call);
            new
        })
    }

    fn touch(&mut self, call: &Call) {
        self.entry.set("apiVersion", call.resource.api_version());
        self.entry.set("time", clock::now().to_string());
    }

    fn store(mut all: Vec<Self>, object: &mut Value) {
        all.retain(|manager| !manager.fields.is_empty());
        all.sort_by_cached_key(|one| {
            ["operation", "time", "manager", "subresource"].map(|at| one.entry.text(at).to_owned())
        });
        let entry = |mut manager: Self| {
            manager.entry.set("fieldsV1", fields::to_tree(&manager.fields));
            manager.entry
        };
        let entries: Vec<Value> = all.into_iter().map(entry).collect();
        object.set(MANAGED_FIELDS, Some(entries).filter(|entries| !entries.is_empty()));
    }
}

/// The fields of `new` that `old` lacks, or in which it has another value.
fn changed(old: &Values<'_>, new: &Values<'_>) -> Fields {
    new.iter().filter(|(path, value)| old.get(*path) != Some(value)).map(|(path, _)| path.clone()).collect()
}

/// Gives the caller the fields that differ between `old` and `new`.
pub(crate) fn record_update(call: &Call, old: &Value, new: &mut Value) {
    // A client that does not know the field omits it, and one that sends an empty entry clears it.
    let sends_managers = call.subresource.is_empty() && !new.items(MANAGED_FIELDS).is_empty();
    let mut managers = Manager::all(if sends_managers { new } else { old });
    let schema = call.resource.schema();
    let (before, after) = (fields::values(schema, old), fields::values(schema, new));
    let changed = changed(&before, &after);
    for manager in &mut managers {
        manager
            .fields
            .retain(|path| !changed.contains(path) && (after.contains_key(path) || !before.contains_key(path)));
    }
    if !changed.is_empty() {
        let mut own = Manager::take(&mut managers, call, &call.manager(), "Update");
        own.fields.extend(changed);
        own.touch(call);
        managers.push(own);
    }
    Manager::store(managers, new);
}

/// Merges a configuration into the live object.
///
/// - Errors: it changes a field of another manager, and the call does not force it.
pub(crate) fn apply(call: &Call, live: &Value, configuration: &Value) -> Result<Value> {
    let (schema, mut merged) = (call.resource.schema(), live.clone());
    fields::merge(schema, &mut merged, configuration);
    let (before, mut others) = (fields::values(schema, live), Manager::all(live));
    if others.is_empty() && live.has("metadata.uid") && call.subresource.is_empty() {
        // The built-in controllers write objects without managers.
        let mut first = Manager::take(&mut others, call, "before-first-apply", "Update");
        first.fields = before.keys().filter(|path| path[0] != "f:status").cloned().collect();
        others.push(first);
    }
    let mut own = Manager::take(&mut others, call, &call.manager(), "Apply");
    let changed = changed(&before, &fields::values(schema, &merged));
    if !call.query.is("force") {
        check_conflicts(&others, &(&changed - &of_client_side_apply(call, live, &before)))?;
    }
    let applied = applied_fields(&fields::values(schema, configuration));
    others.iter_mut().for_each(|other| other.fields.retain(|path| !changed.contains(path)));
    let owned: Fields = others.iter().flat_map(|other| &other.fields).chain(&applied).cloned().collect();
    let removed: Fields = own.fields.difference(&applied).filter_map(|path| abandoned(path, &owned)).collect();
    fields::remove(schema, &mut merged, &removed, &mut Path::new(), &[]);
    let after = fields::values(schema, &merged);
    others.iter_mut().for_each(|other| other.fields.retain(|path| after.contains_key(path)));
    if own.fields != applied {
        own.touch(call);
    }
    own.fields = applied;
    others.push(own);
    Manager::store(others, &mut merged);
    if call.manager() == "kubectl"
        && let Some(last) = merged.at_mut("metadata.annotations").and_then(|all| all.get_mut(LAST_APPLIED))
    {
        *last = format!("{configuration}\n").into();
    }
    Ok(merged)
}

/// The fields that a configuration owns: values, items of lists, and empty objects.
fn applied_fields(values: &Values<'_>) -> Fields {
    let (mut owned, mut paths) = (Fields::new(), values.keys().peekable());
    while let Some(path) = paths.next() {
        let has_parts = paths.peek().is_some_and(|next| next.starts_with(path));
        if !has_parts || path.last().is_some_and(|step| step.starts_with('k')) {
            owned.insert(path.clone());
        }
    }
    owned
}

/// What to remove for a field that its applier gave up: the largest part around it that has no owner, since defaults
/// within that part would otherwise stay.
fn abandoned(path: &Path, owned: &Fields) -> Option<Path> {
    if path.last().is_some_and(|step| step.starts_with('k')) && !owned.contains(path) {
        return Some(path.clone());
    }
    // The built-in controllers own nothing, so their annotations and status must not go with a neighbour.
    let outermost = if path[0] == "f:metadata" { 3 } else { path.len().min(2) };
    (outermost..=path.len()).map(|length| &path[..length]).find(|part| !reaches(owned, part)).map(Vec::from)
}

/// The fields that kubectl may take over from its own client-side apply: those that still have the applied value.
fn of_client_side_apply(call: &Call, live: &Value, before: &Values<'_>) -> Fields {
    let last = live.at("metadata.annotations")[LAST_APPLIED].as_str().filter(|_| call.manager() == "kubectl");
    let last: Value = last.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let last = fields::values(call.resource.schema(), &last);
    last.into_iter().filter(|(path, value)| before.get(path) == Some(value)).map(|(path, _)| path).collect()
}

fn check_conflicts(others: &[Manager], changed: &Fields) -> Result<()> {
    let (mut causes, mut texts) = (Vec::new(), Vec::new());
    for Manager { entry, fields } in others {
        let mut name = format!("{:?}", entry.text("manager"));
        if entry.has("subresource") {
            name += &format!(" with subresource {:?}", entry.text("subresource"));
        }
        if entry["operation"] == "Update" {
            name += &format!(" using {}", entry.text("apiVersion"));
        }
        let paths: Vec<String> = fields.intersection(changed).map(|path| fields::shown(path)).collect();
        let message = format!("conflict with {name}");
        causes.extend(
            paths.iter().map(|path| json!({"reason": "FieldManagerConflict", "message": message, "field": path})),
        );
        texts.extend((!paths.is_empty()).then(|| format!("conflicts with {name}:\n- {}", paths.join("\n- "))));
    }
    let message = match &causes[..] {
        [] => return Ok(()),
        [one] => format!("Apply failed with 1 conflict: {}: {}", one.text("message"), one.text("field")),
        all => format!("Apply failed with {} conflicts: {}", all.len(), texts.join("\n")),
    };
    Err(Status::new(409, "Conflict", message).with_causes(causes))
}
