//! Validates objects of the built-in kinds, and the metadata of all.
//!
//! The rules are in the tables `pods.txt` and `kinds.txt`. In reading order: `place` (a value and its path), `rules`
//! (the words of the tables), then the functions that the tables name: `formats`, `metadata`, `pods`, `volumes`,
//! `workloads`, `cron`, `network`, `events`, `certificates`, `devices`, `others`.

mod place;
mod interpreter;
mod formats;
mod metadata;
mod pods;
mod volumes;
mod workloads;
mod cron;
mod network;
mod events;
mod certificates;
mod devices;
mod others;

use super::resources::{RBAC, Resource};
use super::{FINALIZERS, FieldError};
use crate::json::Json;
use crate::limits::VALIDATION_ERRORS_MAX;
use place::{Report, except};
use serde_json::Value;
use std::collections::HashMap;

pub use events::EVENT_FIELDS;
pub use metadata::Name;

/// Validates a new object, or an update. An update may keep the errors that the old object has.
///
/// - Shape: both objects have their defaults, unless the subresource is `status`.
pub fn validate(resource: &Resource, subresource: &str, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let errors = findings(resource, subresource, new, old);
    let Some(old) = old.filter(|_| !errors.is_empty()) else { return errors };
    // Beyond the bound a new error could hide behind old ones. Finalizers can still be removed.
    if errors.len() >= VALIDATION_ERRORS_MAX {
        return if only_loses_finalizers(new, old) { Vec::new() } else { errors };
    }
    without(errors, &findings(resource, subresource, old, Some(old)))
}

/// Validates only what an update changes.
pub fn validate_changes(kind: &str, new: &Value, old: &Value) -> Vec<FieldError> {
    let against = |old| Report::of(kind, "", new, Some(old), interpreter::check_object);
    without(against(old), &against(new))
}

/// Validates only the metadata of an object.
pub fn validate_metadata(name: Name, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    Report::of("", "", new, old, |object| metadata::check(&object.field("metadata"), name))
}

fn findings(resource: &Resource, subresource: &str, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let kind = resource.builtin_kind();
    let name = match kind {
        "Namespace" | "Service" | "StatefulSet" => Name::Label,
        "Event" if !resource.group.is_empty() => Name::Subdomain,
        "Event" | "IPAddress" | "ClusterTrustBundle" | "CertificateSigningRequest" | "PodDisruptionBudget" => {
            Name::PathSegment
        }
        _ if resource.group == RBAC || kind == "APIService" => Name::PathSegment,
        _ => Name::Subdomain,
    };
    Report::of(kind, subresource, new, old, |object| {
        metadata::check(&object.field("metadata"), name);
        interpreter::check_object(object);
    })
}

fn only_loses_finalizers(new: &Value, old: &Value) -> bool {
    let rest = |object| except(object, &[FINALIZERS, "metadata.managedFields"]);
    let mut before = old.items(FINALIZERS).iter();
    new.items(FINALIZERS).iter().all(|kept| before.any(|one| one == kept)) && rest(new) == rest(old)
}

/// Removes one error for each of `known`. The positions in lists do not count, since an update may move an item.
pub fn without(mut errors: Vec<FieldError>, known: &[FieldError]) -> Vec<FieldError> {
    let key = |error: &FieldError| {
        let path = error.path.split(['[', ']']).filter(|part| part.parse::<usize>().is_err()).collect::<String>();
        path + &error.to_string()[error.path.len()..]
    };
    let mut left: HashMap<String, usize> = HashMap::new();
    known.iter().for_each(|error| *left.entry(key(error)).or_default() += 1);
    errors.retain(|error| left.get_mut(&key(error)).filter(|left| **left > 0).map(|left| *left -= 1).is_none());
    errors
}
