//! Builds the transactions that delete objects.
//!
//! A deletion first marks the object as terminating, and adds the finalizer for its propagation policy. If the object
//! has neither finalizers nor a grace period, the same transaction removes it. Otherwise it stays until an update
//! removes its last finalizer. A running pod also stays until its node has stopped it. The node then deletes the pod
//! again, without a grace period.

use super::resources::Resource;
use super::status::{Result, Status};
use super::write::{Change, Stored};
use super::{FINALIZERS, GRACE};
use crate::json::Json;
use crate::types::time::Time;
use serde_json::Value;

/// The finalizer that makes the garbage collector detach an object's dependents, so that they outlive the object.
pub const ORPHAN: &str = "orphan";

/// The finalizer of an owner that waits for its dependents.
pub const FOREGROUND: &str = "foregroundDeletion";

/// The finalizer of a CRD that waits for its custom resources.
pub const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Builds the deletion of an object under `DeleteOptions`.
///
/// Returns the object, marked as terminating, and the change to write. There is no change if the object was already
/// terminating and the options have no further effect.
///
/// # Errors
///
/// Fails if a precondition does not hold, or if the options are invalid.
pub fn delete(resource: &Resource, old: &Stored, options: &Value, now: Time) -> Result<(Value, Option<Change>)> {
    for (field, label) in [("uid", "UID"), ("resourceVersion", "ResourceVersion")] {
        let wanted = options["preconditions"].text(field);
        let found = old.object["metadata"].text(field);
        check_precondition(resource, old.object.name(), label, wanted, found)?;
    }

    let mut new = old.object.clone();
    mark(resource.builtin_kind(), &mut new, options, now)?;

    let change = Change::of(resource, old, &new);
    let has_effect = change.removes || new != old.object;
    Ok((new, has_effect.then_some(change)))
}

/// Compares a uid or a resource version with the one that the client expects, if it names one.
pub fn check_precondition(resource: &Resource, name: &str, what: &str, wanted: &str, found: &str) -> Result<()> {
    if wanted.is_empty() || wanted == found {
        return Ok(());
    }
    let why = format!("Precondition failed: {what} in precondition: {wanted}, {what} in object meta: {found}");
    Err(Status::conflict(resource, name, &why))
}

/// Marks an object as terminating, with the finalizer of its propagation policy.
///
/// # Errors
///
/// Fails if the propagation policy is unknown.
pub fn mark(kind: &str, object: &mut Value, options: &Value, now: Time) -> Result<()> {
    let is_first_deletion = !object.is_terminating();
    let grace = if kind == "Pod" { grace_seconds(object, options) } else { 0 };
    let policy_finalizer = policy_finalizer(kind, object, options)?;

    match kind {
        // The garbage collector does not see events, and would never remove a finalizer from one.
        "Event" => {}
        "CustomResourceDefinition" if is_first_deletion => set_finalizer(object, Some(CLEANUP), &[]),
        _ if is_first_deletion || may_change_policy(kind, object, options) => {
            set_finalizer(object, policy_finalizer, &[ORPHAN, FOREGROUND]);
        }
        _ => {}
    }

    // A later deletion may shorten the grace period, and never extends it.
    if is_first_deletion || grace < object.int(GRACE) {
        set_deadline(kind, object, grace, now);
    }

    if is_first_deletion {
        // Deployments and ReplicaSets keep their generation: their controllers would mistake an increase for a new
        // spec.
        if object.has("metadata.generation") && !matches!(kind, "Deployment" | "ReplicaSet") {
            object.set("metadata.generation", object.int("metadata.generation") + 1);
        }
        if kind == "Namespace" {
            object.set("status.phase", "Terminating");
        }
    }
    Ok(())
}

/// Whether deleting a terminating object again may change its propagation policy. This is not allowed for a namespace
/// that is being emptied, nor for a pod in its grace period unless the deletion shortens that period.
fn may_change_policy(kind: &str, object: &Value, options: &Value) -> bool {
    let grace = object.int(GRACE);
    let shortens_grace = options["gracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < grace);
    let keeps_grace = grace > 0 && !shortens_grace;
    let is_being_emptied = kind == "Namespace" && !object.items("spec.finalizers").is_empty();
    !keeps_grace && !is_being_emptied
}

/// Sets the grace period and the time when it ends. An existing deadline is never postponed.
fn set_deadline(kind: &str, object: &mut Value, grace: i64, now: Time) {
    let mut deadline = Time(now.0.saturating_add(grace));
    if let Ok(earlier) = object.text("metadata.deletionTimestamp").parse::<Time>() {
        deadline = deadline.min(earlier);
    }
    object.set("metadata.deletionTimestamp", deadline.to_string());

    let shows_grace = !matches!(kind, "Namespace" | "CustomResourceDefinition");
    object.set(GRACE, shows_grace.then_some(grace));
}

/// Returns the finalizer for the propagation policy. The policy is taken from the options, then from the object's
/// existing finalizers, and finally from the default for its kind.
fn policy_finalizer(kind: &str, object: &Value, options: &Value) -> Result<Option<&'static str>> {
    match (options.text("propagationPolicy"), options["orphanDependents"].as_bool()) {
        ("Orphan", _) | ("", Some(true)) => Ok(Some(ORPHAN)),
        ("Foreground", _) => Ok(Some(FOREGROUND)),
        ("Background", _) | ("", Some(false)) => Ok(None),
        ("", None) => {
            let existing_finalizer =
                [ORPHAN, FOREGROUND].into_iter().find(|name| object.texts(FINALIZERS).contains(name));
            let default_finalizer = matches!(kind, "Job" | "ReplicationController").then_some(ORPHAN);
            Ok(existing_finalizer.or(default_finalizer))
        }
        (other, _) => {
            Err(Status::bad_request(format!("propagationPolicy is {other:?}, not Foreground, Background or Orphan")))
        }
    }
}

/// Adds the finalizer `wanted`, and removes all other finalizers listed in `replaced`. The order is preserved.
fn set_finalizer(object: &mut Value, wanted: Option<&str>, replaced: &[&str]) {
    let mut finalizers = object.texts(FINALIZERS);
    finalizers.retain(|name| wanted == Some(name) || !replaced.contains(name));
    if let Some(wanted) = wanted
        && !finalizers.contains(&wanted)
    {
        finalizers.push(wanted);
    }

    if finalizers != object.texts(FINALIZERS) {
        let list = if finalizers.is_empty() { Value::Null } else { finalizers.into() };
        object.set(FINALIZERS, list);
    }
}

/// The number of seconds that a pod is given to stop. The delete options override the pod's spec.
fn grace_seconds(pod: &Value, options: &Value) -> i64 {
    let has_containers_to_stop =
        pod.has("spec.nodeName") && !matches!(pod.text("status.phase"), "Succeeded" | "Failed");
    if !has_containers_to_stop {
        return 0;
    }

    let spec_seconds = pod.at("spec.terminationGracePeriodSeconds").as_i64().unwrap_or(30);
    options["gracePeriodSeconds"].as_i64().unwrap_or(spec_seconds).max(0)
}
