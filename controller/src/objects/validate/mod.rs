//! Validates objects of the built-in kinds, and the metadata of all.

use super::resources::{RBAC, Resource};
use super::{FINALIZERS, FieldError};
use crate::api::validate::{Validate, metadata};
use crate::json::Json;
use crate::types::meta::ObjectMeta;
use crate::types::node::Node;
use crate::types::pod::Pod;
use crate::types::workload::{Deployment, ReplicaSet};
use serde::Deserialize;
use serde_json::{Value, json};

/// Validates a new object, or an update.
pub(crate) fn validate(resource: &Resource, _subresource: &str, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = validate_metadata(resource, new, old);
    let (kind, mut own) = (resource.builtin_kind(), Vec::new());
    match kind {
        // Only a bind changes a pod's node.
        "Pod" if old.is_some_and(|old| !old.has("spec.nodeName")) && new.has("spec.nodeName") => {}
        "Pod" => own = typed::<Pod>(new, old),
        "ReplicaSet" => own = typed::<ReplicaSet>(new, old),
        "Deployment" => own = typed::<Deployment>(new, old),
        "Node" => own = typed::<Node>(new, old),
        "Service" => service(new, old, &mut own),
        "ConfigMap" | "Secret" => validate_data(new, old, &mut own),
        _ => {}
    }
    // The library knows only the built-in priority classes, and its controllers cannot create a pod that has a node.
    let applies = |error: &FieldError| match &*error.path {
        "spec.priorityClassName" => false,
        "spec.template.spec.nodeName" => false,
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

fn service(new: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
    const TYPES: [&str; 4] = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
    let (r#type, address, ports) = (new.text("spec.type"), new.text("spec.clusterIP"), new.items("spec.ports"));
    if !TYPES.contains(&r#type) {
        errors.push(FieldError::unsupported("spec.type", r#type, &TYPES));
    }
    if ports.is_empty() && r#type != "ExternalName" && address != "None" {
        errors.push(FieldError::required("spec.ports", ""));
    }
    for (n, port) in ports.iter().enumerate() {
        if !(1..=65_535).contains(&port.int("port")) {
            errors.push(FieldError::invalid(
                format!("spec.ports[{n}].port"),
                port.int("port"),
                "must be between 1 and 65535, inclusive",
            ));
        }
        if ports.len() > 1 && !port.has("name") {
            errors.push(FieldError::required(format!("spec.ports[{n}].name"), ""));
        }
    }
    if !address.is_empty() && old.is_some_and(|old| !["", address].contains(&old.text("spec.clusterIP"))) {
        errors.push(FieldError::invalid("spec.clusterIPs[0]", json!([address]), "may not change once set"));
    }
}
