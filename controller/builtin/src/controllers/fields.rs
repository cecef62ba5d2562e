//! Reads and changes the fields that all kinds share, in objects that the cache holds as JSON.

use mechi_model::json::Json;
use mechi_model::types::selector::{LabelSelector, Labels};
use mechi_model::types::time::Time;
use mechi_model::writes::retain;
use serde::Deserialize;
use serde_json::Value;

/// The path of an object's owner references.
pub(super) const OWNERS: &str = "metadata.ownerReferences";

pub(super) fn labels(object: &Value) -> Labels {
    Labels::deserialize(object.at("metadata.labels")).unwrap_or_default()
}

/// The value of a label; empty without it.
pub(super) fn label<'a>(object: &'a Value, name: &str) -> &'a str {
    object.at("metadata.labels")[name].as_str().unwrap_or_default()
}

/// The value of an annotation; empty without it.
pub(super) fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    object.at("metadata.annotations")[name].as_str().unwrap_or_default()
}

pub(super) fn set_label(object: &mut Value, name: &str, value: impl Into<Value>) {
    set_entry(object, "metadata.labels", name, value.into());
}

pub(crate) fn set_annotation(object: &mut Value, name: &str, value: impl Into<Value>) {
    set_entry(object, "metadata.annotations", name, value.into());
}

/// Sets an entry of the map at `path`. [`Json::set`] cannot, since it would split a name at its dots.
fn set_entry(object: &mut Value, path: &str, name: &str, value: Value) {
    let mut entries = object.at(path).as_object().cloned().unwrap_or_default();
    entries.insert(name.to_owned(), value);
    object.set(path, entries);
}

/// Makes `reference` the controller of an object, in place of a plain reference to the same owner.
pub(super) fn set_controller(object: &mut Value, reference: &Value) {
    retain(object, OWNERS, |owner| owner["uid"] != reference["uid"]);
    object.push(OWNERS, reference.clone());
}

pub(super) fn remove_owner(object: &mut Value, uid: &str) {
    retain(object, OWNERS, |owner| owner["uid"] != uid);
}

/// An object's label selector; `None` if it would match everything.
pub(super) fn selector(object: &Value) -> Option<LabelSelector> {
    LabelSelector::deserialize(object.at("spec.selector")).ok().filter(|selector| !selector.is_empty())
}

/// Whether an object has a condition of this type with the status True.
pub(super) fn has_condition(object: &Value, r#type: &str) -> bool {
    object.condition(r#type)["status"] == "True"
}

pub(super) fn time_at(object: &Value, path: &str) -> Option<Time> {
    object.text(path).parse().ok()
}

/// Adds seconds to a time. The sum saturates, since users choose the seconds.
pub(super) fn add_seconds(time: Time, seconds: i64) -> Time {
    Time(time.0.saturating_add(seconds))
}
