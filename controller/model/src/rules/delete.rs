//! Builds the transactions that delete objects. An object stays, terminating, while a finalizer or a pod's grace period
//! holds it.

use super::resources::Resource;
use super::status::{Result, Status};
use super::write::{Change, Stored};
use super::{FINALIZERS, GRACE};
use crate::json::Json;
use crate::types::time::Time;
use serde_json::Value;

/// The finalizer of an object whose dependents stay: the garbage collector first removes them from their owner.
pub const ORPHAN: &str = "orphan";

/// The finalizer of an owner that waits for its dependents.
pub const FOREGROUND: &str = "foregroundDeletion";

/// The finalizer of a CRD that waits for its custom resources.
pub const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Builds the deletion of an object under `DeleteOptions`. Returns the object with the marks of its deletion, and the
/// write; `None` if it is terminating already and nothing changes.
///
/// - Errors: a precondition does not hold; the options are invalid.
pub fn delete(resource: &Resource, old: &Stored, options: &Value, now: Time) -> Result<(Value, Option<Change>)> {
    for (field, name) in [("uid", "UID"), ("resourceVersion", "ResourceVersion")] {
        let (wanted, found) = (options["preconditions"].text(field), old.object["metadata"].text(field));
        check_precondition(resource, old.object.name(), name, wanted, found)?;
    }
    let mut new = old.object.clone();
    mark(resource.builtin_kind(), &mut new, options, now)?;
    let change = Some(Change::of(resource, old, &new)).filter(|change| change.removes || new != old.object);
    Ok((new, change))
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
pub fn mark(kind: &str, object: &mut Value, options: &Value, now: Time) -> Result<()> {
    let was_terminating = object.is_terminating();
    let grace = if kind == "Pod" { grace_seconds(object, options) } else { 0 };
    let finalizer = propagation(kind, object, options)?;
    // A later deletion may choose another policy, unless it finds a pod that still stops or a namespace with contents.
    let is_shortened = options["gracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < object.int(GRACE));
    let is_pending =
        object.int(GRACE) > 0 && !is_shortened || kind == "Namespace" && !object.items("spec.finalizers").is_empty();
    match kind {
        // The garbage collector does not see events.
        "Event" => {}
        "CustomResourceDefinition" if !was_terminating => set_finalizer(object, Some(CLEANUP), &[]),
        _ if was_terminating && is_pending => {}
        _ => set_finalizer(object, finalizer, &[ORPHAN, FOREGROUND]),
    }
    // Another deletion may shorten the grace period, and never extends it.
    if !was_terminating || grace < object.int(GRACE) {
        let earlier = object.text("metadata.deletionTimestamp").parse::<Time>().ok();
        let until = Time(now.0.saturating_add(grace));
        object.set("metadata.deletionTimestamp", earlier.map_or(until, |earlier| earlier.min(until)).to_string());
        object.set(GRACE, Some(grace).filter(|_| !matches!(kind, "Namespace" | "CustomResourceDefinition")));
    }
    if was_terminating {
        return Ok(());
    }
    // The built-in controllers take a new generation for a new spec.
    if object.has("metadata.generation") && !matches!(kind, "Deployment" | "ReplicaSet") {
        object.set("metadata.generation", object.int("metadata.generation") + 1);
    }
    if kind == "Namespace" {
        object.set("status.phase", "Terminating");
    }
    Ok(())
}

/// The finalizer of the propagation policy: that of the options, else the one that the object has, else its kind's.
fn propagation(kind: &str, object: &Value, options: &Value) -> Result<Option<&'static str>> {
    Ok(match (options.text("propagationPolicy"), options["orphanDependents"].as_bool()) {
        ("Orphan", _) | ("", Some(true)) => Some(ORPHAN),
        ("Foreground", _) => Some(FOREGROUND),
        ("Background", _) | ("", Some(false)) => None,
        ("", None) => {
            let own = [ORPHAN, FOREGROUND].into_iter().find(|finalizer| object.texts(FINALIZERS).contains(finalizer));
            own.or(matches!(kind, "Job" | "ReplicationController").then_some(ORPHAN))
        }
        (other, _) => {
            let message = format!("propagationPolicy is {other:?}, not Foreground, Background or Orphan");
            return Err(Status::bad_request(message));
        }
    })
}

fn set_finalizer(object: &mut Value, wanted: Option<&str>, replaced: &[&str]) {
    let mut all = object.texts(FINALIZERS);
    all.retain(|own| wanted == Some(own) || !replaced.contains(own));
    all.extend(wanted.filter(|wanted| !all.contains(wanted)));
    if all != object.texts(FINALIZERS) {
        let all = Value::from(Some(all).filter(|all| !all.is_empty()));
        object.set(FINALIZERS, all);
    }
}

fn grace_seconds(pod: &Value, options: &Value) -> i64 {
    // Without a node there are no containers to stop.
    let runs = pod.has("spec.nodeName") && !matches!(pod.text("status.phase"), "Succeeded" | "Failed");
    let own = pod.at("spec.terminationGracePeriodSeconds").as_i64().unwrap_or(30);
    if runs { options["gracePeriodSeconds"].as_i64().unwrap_or(own).max(0) } else { 0 }
}
