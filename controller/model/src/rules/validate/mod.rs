//! Validates objects of the built-in kinds, and the metadata of all objects.
//!
//! The rules are listed in the tables `pods.txt` and `kinds.txt`. `interpreter` defines their language, and applies
//! them to an object. A rule that this language cannot express is a function in one of the other modules, which the
//! table refers to by name. Each such function receives a `Place`: a value with its path, on which it reports errors.
//!
//! An update may keep the errors that the old object has. Otherwise a rule that is newer than an object would block
//! every update of it, even the removal of a finalizer.

mod place;
mod interpreter;
mod formats;
mod metadata;
mod pods;
mod pod_updates;
mod containers;
mod requests;
mod scheduling;
mod volumes;
mod workloads;
mod cron;
mod network;
mod secrets;
mod roles;
mod webhooks;
mod events;
mod certificates;
mod devices;
mod cluster;

use super::resources::{RBAC, Resource};
use super::{FINALIZERS, FieldError};
use crate::json::Json;
use crate::limits::VALIDATION_ERRORS_MAX;
use place::{Report, without_fields};
use serde_json::Value;
use std::collections::HashMap;

pub use events::EVENT_FIELDS;
pub use metadata::Name;

/// Validates a new object, or an update. An update may keep the errors that the old object has.
///
/// Both objects must have their defaults, unless the subresource is `status`.
pub fn validate(resource: &Resource, subresource: &str, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let errors = all_errors(resource, subresource, new, old);
    let Some(old) = old else { return errors };
    if errors.is_empty() {
        return errors;
    }

    // The error list was truncated, so we cannot tell whether the update adds a new error. Allow the update only if it
    // does nothing but remove finalizers.
    if errors.len() >= VALIDATION_ERRORS_MAX {
        return if only_loses_finalizers(new, old) { Vec::new() } else { errors };
    }

    let old_errors = all_errors(resource, subresource, old, Some(old));
    subtract_errors(errors, &old_errors)
}

/// Validates only what an update changes.
pub fn validate_changes(kind: &str, new: &Value, old: &Value) -> Vec<FieldError> {
    // We want only the errors that the change itself causes. Validating the new object against itself yields all other
    // errors, which we subtract.
    let with_change = Report::collect(kind, "", new, Some(old), interpreter::check_object);
    let without_change = Report::collect(kind, "", new, Some(new), interpreter::check_object);
    subtract_errors(with_change, &without_change)
}

/// Validates only the metadata of an object.
pub fn validate_metadata(name: Name, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    Report::collect("", "", new, old, |object| metadata::check(&object.field("metadata"), name))
}

fn all_errors(resource: &Resource, subresource: &str, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    Report::collect(resource.builtin_kind(), subresource, new, old, |object| {
        metadata::check(&object.field("metadata"), name_form(resource));
        interpreter::check_object(object);
    })
}

/// The form that the names of a resource's objects must have.
fn name_form(resource: &Resource) -> Name {
    match resource.builtin_kind() {
        "Namespace" | "Service" | "StatefulSet" => Name::Label,
        "Event" if resource.group.is_empty() => Name::PathSegment,
        "APIService" | "CertificateSigningRequest" | "ClusterTrustBundle" | "IPAddress" | "PodDisruptionBudget" => {
            Name::PathSegment
        }
        _ if resource.group == RBAC => Name::PathSegment,
        _ => Name::Subdomain,
    }
}

/// Whether an update does nothing but remove finalizers.
fn only_loses_finalizers(new: &Value, old: &Value) -> bool {
    // The searches share one iterator, so this checks that the new list is a subsequence of the old list.
    let mut old_finalizers = old.items(FINALIZERS).iter();
    let adds_none = new.items(FINALIZERS).iter().all(|kept| old_finalizers.any(|finalizer| finalizer == kept));

    let ignored = [FINALIZERS, "metadata.managedFields"];
    adds_none && without_fields(new, &ignored) == without_fields(old, &ignored)
}

/// Subtracts the `known` errors from `errors`. Each known error cancels at most one equal error. List indexes in paths
/// are ignored, since an update may move an item.
pub fn subtract_errors(errors: Vec<FieldError>, known: &[FieldError]) -> Vec<FieldError> {
    let mut known_counts: HashMap<String, usize> = HashMap::new();
    for error in known {
        *known_counts.entry(text_without_indexes(error)).or_default() += 1;
    }

    let mut new_errors = Vec::new();
    for error in errors {
        match known_counts.get_mut(&text_without_indexes(&error)) {
            Some(count) if *count > 0 => *count -= 1,
            _ => new_errors.push(error),
        }
    }
    new_errors
}

fn text_without_indexes(error: &FieldError) -> String {
    let path: String = error.path.split(['[', ']']).filter(|part| part.parse::<usize>().is_err()).collect();
    format!("{path}: {}", error.message())
}
