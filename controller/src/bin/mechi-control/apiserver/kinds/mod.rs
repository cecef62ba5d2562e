//! What differs between kinds: defaults, what the server adds to an object, and validation.
//!
//! In reading order: the three steps here, `defaults`, `pods`, `services`, `definitions`. Pods, ReplicaSets, Deployments
//! and nodes are validated by the library, through its typed views of them.

mod defaults;
mod pods;
pub(crate) mod services;
mod definitions;

use super::ApiServer;
use super::call::Call;
use super::delete::FINALIZERS;
use super::resources::Resource;
use super::schema::{decode, validate};
use super::status::Result;
use crate::json::Json;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_controller::api::defaults::NAMESPACE_FINALIZER;
use mechi_controller::api::status::FieldError;
use mechi_controller::api::validate::{Validate, metadata};
use mechi_controller::kv::Txn;
use mechi_controller::types::meta::ObjectMeta;
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use mechi_controller::types::workload::{Deployment, ReplicaSet};
use serde::Deserialize;
use serde_json::Value;

const RBAC: &str = "rbac.authorization.k8s.io";

/// Gives an object its defaults, and the form in which Go writes it. Idempotent.
pub(crate) fn complete(resource: &Resource, object: &mut Value) {
    decode::complete(resource.schema(), object);
    defaults::fill(resource.builtin_kind(), object);
}

/// Like [`complete`], for an object from the store, which a built-in controller may have written.
pub(crate) fn complete_stored(resource: &Resource, object: &mut Value) {
    complete(resource, object);
    if resource.builtin_kind() == "Pod" {
        pods::complete_stored(object);
    }
}

/// Whether `metadata.generation` counts the changes of its objects.
pub(crate) fn has_generation(resource: &Resource) -> bool {
    match &*resource.group {
        "" => matches!(&*resource.kind, "Pod" | "PodTemplate" | "ReplicationController"),
        RBAC | "coordination.k8s.io" | "events.k8s.io" | "storage.k8s.io" | "certificates.k8s.io" => false,
        _ => true,
    }
}

impl ApiServer {
    /// Adds what the server writes into an object. Returns the guards and writes that go with it.
    pub(crate) async fn prepare(&self, call: &Call, new: &mut Value, old: Option<&Value>) -> Result<Txn> {
        match call.resource.builtin_kind() {
            "Pod" => return self.prepare_pod(call, new, old).await,
            "Service" => return self.prepare_service(call, new, old).await,
            "CustomResourceDefinition" => definitions::establish(new),
            "Namespace" if old.is_none() && !new.texts("spec.finalizers").contains(&NAMESPACE_FINALIZER) => {
                new.push("spec.finalizers", NAMESPACE_FINALIZER);
            }
            "Job" if old.is_none() && !new.is("spec.manualSelector") => select_own_pods(new),
            "Secret" => {
                let given = new.at_mut("stringData").map(Value::take).unwrap_or_default();
                for (name, text) in given.entries("") {
                    new["data"][name] = BASE64_STANDARD.encode(text.text("")).into();
                }
                new.set("stringData", Value::Null);
            }
            kind @ ("ValidatingAdmissionPolicy" | "MutatingAdmissionPolicy") => {
                call.warn(format!("mechi-control stores a {kind}, and does not enforce it"));
            }
            _ => {}
        }
        // A generated name is known only now.
        defaults::fill(call.resource.builtin_kind(), new);
        Ok(Txn::new())
    }
}

/// Gives a job a selector that only its own pods match.
fn select_own_pods(job: &mut Value) {
    let (uid, name) = (job.at("metadata.uid").clone(), job.at("metadata.name").clone());
    for prefix in ["", "batch.kubernetes.io/"] {
        let labels = &mut job["spec"]["template"]["metadata"]["labels"];
        labels[format!("{prefix}controller-uid")] = uid.clone();
        labels[format!("{prefix}job-name")] = name.clone();
    }
    job["spec"]["selector"]["matchLabels"]["batch.kubernetes.io/controller-uid"] = uid;
    job.fill("metadata.labels", job.at("spec.template.metadata.labels").clone());
}

/// Validates a new object, or an update.
pub(crate) fn validate(
    resource: &Resource,
    new: &Value,
    old: Option<&Value>,
    has_controllers: bool,
) -> Vec<FieldError> {
    let mut errors = validate_metadata(resource, new, old);
    let (kind, mut own) = (resource.builtin_kind(), Vec::new());
    match kind {
        "" => own = validate::validate(resource.schema(), new, old),
        // Only a bind changes a pod's node.
        "Pod" if old.is_some_and(|old| !old.has("spec.nodeName")) && new.has("spec.nodeName") => {}
        "Pod" => own = typed::<Pod>(new, old),
        "ReplicaSet" => own = typed::<ReplicaSet>(new, old),
        "Deployment" => own = typed::<Deployment>(new, old),
        "Node" => own = typed::<Node>(new, old),
        "Service" => services::validate(new, old, &mut own),
        "CustomResourceDefinition" => definitions::validate(new, &mut own),
        "ConfigMap" | "Secret" => validate_data(new, old, &mut own),
        _ => {}
    }
    // The library knows only the built-in priority classes, and its controllers cannot create a pod that has a node.
    let applies = |error: &FieldError| match &*error.path {
        _ if kind.is_empty() => true,
        "spec.priorityClassName" => false,
        "spec.template.spec.nodeName" => has_controllers,
        _ => !errors.contains(error),
    };
    own.retain(applies);
    errors.extend(own);
    let immutable: &[&str] = match kind {
        "CustomResourceDefinition" => &["spec.group", "spec.scope", "spec.names.plural", "spec.names.kind"],
        "DaemonSet" => &["spec.selector"],
        "Job" => &["spec.selector", "spec.template.spec.containers", "spec.completionMode"],
        "StatefulSet" => {
            &["spec.selector", "spec.serviceName", "spec.podManagementPolicy", "spec.volumeClaimTemplates"]
        }
        "RoleBinding" | "ClusterRoleBinding" => &["roleRef"],
        "PriorityClass" => &["value"],
        "Secret" => &["type"],
        _ => &[],
    };
    let changed = immutable.iter().filter(|path| old.is_some_and(|old| old.at(path) != new.at(path)));
    errors.extend(changed.map(|path| FieldError::invalid(*path, new.at(path), "field is immutable")));
    errors
}

fn validate_metadata(resource: &Resource, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let (meta, mut errors) = (ObjectMeta::deserialize(&new["metadata"]).unwrap_or_default(), Vec::new());
    metadata(&meta, matches!(resource.builtin_kind(), "Namespace" | "Service"), &mut errors);
    // These names may have any character that a path allows.
    let is_free =
        resource.group == RBAC || matches!(resource.builtin_kind(), "Event" | "IPAddress" | "ClusterTrustBundle");
    if is_free && !matches!(&*meta.name, "" | "." | "..") && !meta.name.contains(['/', '%', '\0']) {
        errors.retain(|error| error.path != "metadata.name");
    }
    let is_new =
        |finalizer: &&str| old.is_some_and(|old| old.is_terminating() && !old.texts(FINALIZERS).contains(finalizer));
    if let Some(finalizer) = new.texts(FINALIZERS).into_iter().find(is_new) {
        let detail = format!("no new finalizers can be added if the object is being deleted, found {finalizer:?}");
        errors.push(FieldError::forbidden(FINALIZERS, &detail));
    }
    errors
}

/// Validates an object through the library's view of it.
fn typed<T: Validate>(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let new = match T::deserialize(new) {
        Ok(new) => new,
        Err(error) => return vec![FieldError::forbidden("spec", &error.to_string())],
    };
    let mut errors = new.check();
    if let Some(old) = old.and_then(|old| T::deserialize(old).ok()) {
        new.check_kept(&old, &mut errors);
    }
    errors
}

/// Validates a ConfigMap or a Secret. No message has one of their values.
fn validate_data(new: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
    const KEY: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.'";
    for path in ["data", "binaryData", "immutable"] {
        let is_valid =
            |key: &str| !key.is_empty() && key.bytes().all(|at| at.is_ascii_alphanumeric() || b"-_.".contains(&at));
        let invalid = new.entries(path).filter(|(key, _)| !is_valid(key));
        errors.extend(invalid.map(|(key, _)| FieldError::invalid(format!("{path}[{key}]"), format!("{key:?}"), KEY)));
        if old.is_some_and(|old| old.is("immutable") && old.at(path) != new.at(path)) {
            errors.push(FieldError::forbidden(path, "field is immutable when `immutable` is set"));
        }
    }
}
