//! Deletes objects. An object stays, terminating, while a finalizer or a pod's grace period holds it.

use super::ApiServer;
use super::call::Call;
use super::resources::Resource;
use super::status::{self, Result, Status};
use super::storage::{Stored, change_allocation, unchanged};
use super::webhooks::admission::Phase;
use crate::clock;
use crate::json::Json;
use crate::limits::WRITE_TRIES_MAX;
use mechi_controller::api::change::ORPHAN;
use mechi_controller::kv::Txn;
use mechi_controller::types::time::Time;
use serde_json::{Value, json};

/// The finalizer of an owner that waits for its dependents.
pub(crate) const FOREGROUND: &str = "foregroundDeletion";

/// The finalizer of a definition that waits for its custom resources.
pub(crate) const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

pub(crate) const FINALIZERS: &str = "metadata.finalizers";
const GRACE: &str = "metadata.deletionGracePeriodSeconds";

impl ApiServer {
    /// Deletes an object under `DeleteOptions`. Returns the object if it stays, and otherwise mostly a `Status`.
    pub(crate) async fn delete(&self, call: &Call, options: &Value) -> Result<Value> {
        let resource = &call.resource;
        if resource.builtin_kind() == "Namespace" && matches!(&*call.name, "default" | "kube-system" | "kube-public") {
            return Err(Status::forbidden(resource, &call.name, "this namespace may not be deleted"));
        }
        for _ in 0..WRITE_TRIES_MAX {
            let Stored { object: old, modified, lease } = self.get(call).await?;
            for (field, name) in [("uid", "UID"), ("resourceVersion", "ResourceVersion")] {
                check_precondition(call, name, options["preconditions"].text(field), old["metadata"].text(field))?;
            }
            for phase in [Phase::Mutating, Phase::Validating] {
                self.admit(call, phase, &mut Value::Null, &old).await?;
            }
            let (mut new, txn) = (terminating(resource, &old, options)?, unchanged(call.key(), modified));
            let stays = is_held(resource, &new);
            if stays && new == old {
                return Ok(new);
            }
            let txn = if stays { self.put(call, txn, &new, lease).await? } else { remove(call, txn) };
            if !self.commit(call, &txn, &mut new).await? {
                continue;
            }
            match resource.builtin_kind() {
                kind if stays || kind == "Pod" => return Ok(new),
                "Service" | "ServiceAccount" => return Ok(old),
                _ => {}
            }
            let mut done = status::success();
            done.set("details", json!({"name": call.name, "kind": resource.plural, "uid": old.at("metadata.uid")}));
            done.set("details.group", Some(&*resource.group).filter(|group| !group.is_empty()));
            return Ok(done);
        }
        Err(Status::modified(resource, &call.name))
    }
}

/// Whether a terminating object has to stay.
pub(crate) fn is_held(resource: &Resource, object: &Value) -> bool {
    let holds_namespace = resource.has("finalize") && !object.items("spec.finalizers").is_empty();
    !object.items(FINALIZERS).is_empty() || object.int(GRACE) > 0 || holds_namespace
}

/// Adds the removal of the call's object to a transaction.
pub(crate) fn remove(call: &Call, txn: Txn) -> Txn {
    let txn = txn.delete(call.key());
    if call.resource.builtin_kind() == "Node" { change_allocation(txn, &call.name) } else { txn }
}

/// Compares a uid or a resource version with the one that the client expects, if it names one.
pub(crate) fn check_precondition(call: &Call, name: &str, wanted: &str, found: &str) -> Result<()> {
    if wanted.is_empty() || wanted == found {
        return Ok(());
    }
    let why = format!("Precondition failed: {name} in precondition: {wanted}, {name} in object meta: {found}");
    Err(Status::conflict(&call.resource, &call.name, &why))
}

/// The object with the marks of its deletion.
fn terminating(resource: &Resource, old: &Value, options: &Value) -> Result<Value> {
    let (kind, mut new) = (resource.builtin_kind(), old.clone());
    let grace = if kind == "Pod" { grace_seconds(old, options) } else { 0 };
    // Another deletion may shorten the grace period, and never extends it.
    if !old.is_terminating() || grace < old.int(GRACE) {
        new.set("metadata.deletionTimestamp", Time(clock::now().0.saturating_add(grace)).to_string());
        new.set(GRACE, Some(grace).filter(|_| !matches!(kind, "Namespace" | "CustomResourceDefinition")));
    }
    if old.is_terminating() {
        return Ok(new);
    }
    // The built-in controllers take a new generation for a new spec.
    if old.has("metadata.generation") && !matches!(kind, "Deployment" | "ReplicaSet") {
        new.set("metadata.generation", old.int("metadata.generation") + 1);
    }
    let finalizer = match options.text("propagationPolicy") {
        _ if kind == "CustomResourceDefinition" => Some(CLEANUP),
        "Orphan" => Some(ORPHAN),
        "Foreground" => Some(FOREGROUND),
        "" if options.is("orphanDependents") => Some(ORPHAN),
        "" if matches!(kind, "Job" | "ReplicationController") && !options.has("orphanDependents") => Some(ORPHAN),
        "" | "Background" => None,
        other => {
            return Err(Status::bad_request(format!(
                "propagationPolicy is {other:?}, not Foreground, Background or Orphan"
            )));
        }
    };
    if let Some(finalizer) = finalizer.filter(|finalizer| !old.texts(FINALIZERS).contains(finalizer)) {
        new.push(FINALIZERS, finalizer);
    }
    if kind == "Namespace" {
        new.set("status.phase", "Terminating");
    }
    Ok(new)
}

fn grace_seconds(pod: &Value, options: &Value) -> i64 {
    // Without a node there are no containers to stop.
    let runs = pod.has("spec.nodeName") && !matches!(pod.text("status.phase"), "Succeeded" | "Failed");
    let wanted = options["gracePeriodSeconds"].as_i64().unwrap_or(pod.int("spec.terminationGracePeriodSeconds"));
    if runs { wanted.max(0) } else { 0 }
}
