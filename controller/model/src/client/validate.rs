//! Validates structs, by the same rules as the API server does for JSON.

use super::defaults::PRIORITY_CLASSES;
use super::status::FieldError;
use crate::rules::validate::{Name, subtract_errors, validate, validate_changes, validate_metadata};
use crate::rules::{self, resources};
use crate::types::meta::ObjectMeta;
use crate::types::node::{Namespace, Node};
use crate::types::pod::Pod;
use crate::types::resource::Resource;
use crate::types::workload::{Deployment, PodTemplateSpec, ReplicaSet};
use serde_json::{Value, json};

/// An object that can be validated.
pub trait Validate: Resource {
    /// Validates the object.
    fn check(&self) -> Vec<FieldError>;

    /// Adds an error for each field that differs from the old object although an update may not change it.
    fn check_kept(&self, _: &Self, _: &mut Vec<FieldError>) {}

    /// Validates an update from `old` to this object. Validation errors that `old` already had are tolerated.
    fn check_update(&self, old: &Self) -> Vec<FieldError> {
        let mut errors = self.check();
        if !errors.is_empty() {
            errors = subtract_errors(errors, &old.check());
        }
        check_metadata_changes(self.meta(), old.meta(), &mut errors);
        self.check_kept(old, &mut errors);
        errors
    }
}

/// Validates the metadata of an object of any kind. If `is_dns_label` is set, the name must be a DNS label, without
/// dots.
pub fn metadata(meta: &ObjectMeta, is_dns_label: bool, errors: &mut Vec<FieldError>) {
    let name = if is_dns_label { Name::Label } else { Name::Subdomain };
    errors.extend(validate_metadata(name, &json!({"metadata": meta}), None));
}

/// Validates what an update changes in the metadata.
fn check_metadata_changes(new: &ObjectMeta, old: &ObjectMeta, errors: &mut Vec<FieldError>) {
    const IMMUTABLE: &str = "field is immutable";
    if old.deletion_timestamp.is_some() && new.deletion_timestamp != old.deletion_timestamp {
        errors.push(FieldError::invalid("metadata.deletionTimestamp", "null", IMMUTABLE));
    }
    if new.creation_timestamp != old.creation_timestamp {
        errors.push(FieldError::invalid("metadata.creationTimestamp", "null", IMMUTABLE));
    }

    // We want only the errors that the change itself causes. Validating the new metadata against itself yields all
    // other errors, which we subtract.
    let new = json!({"metadata": new});
    let old = json!({"metadata": old});
    let with_change = validate_metadata(Name::Subdomain, &new, Some(&old));
    let without_change = validate_metadata(Name::Subdomain, &new, Some(&new));
    errors.extend(subtract_errors(with_change, &without_change));
}

/// The object as JSON with its defaults, which the rules expect.
fn json_with_defaults(resource: &resources::Resource, typed: &impl Resource) -> Value {
    let mut object = json!(typed);
    rules::complete(resource, &mut object);
    object
}

/// Returns an error if a pod names a priority class that is not built in. The typed client cannot look up such classes.
pub(super) fn unknown_priority_class(name: &str) -> Option<FieldError> {
    if name.is_empty() || PRIORITY_CLASSES.iter().any(|(builtin, _)| *builtin == name) {
        return None;
    }
    Some(FieldError::forbidden("spec.priorityClassName", &format!("no PriorityClass with name {name} was found")))
}

/// The error for a node's name in a new pod or in a template.
pub(super) fn node_name_forbidden(path: &str) -> FieldError {
    FieldError::forbidden(path, "only a bind sets it")
}

fn node_in_template(template: &PodTemplateSpec) -> Option<FieldError> {
    let has_node = !template.spec.node_name.is_empty();
    has_node.then(|| node_name_forbidden("spec.template.spec.nodeName"))
}

/// Implements [`Validate`] for each struct. A row gives the struct's resource name, and one extra rule that the API
/// server does not apply.
macro_rules! validated {
    ($($type:ident: $resource:literal, $own_rule:expr;)*) => {$(
        impl Validate for $type {
            fn check(&self) -> Vec<FieldError> {
                let own_rule: fn(&Self) -> Option<FieldError> = $own_rule;
                let resource = resources::named($resource);
                let mut errors = validate(&resource, "", &json_with_defaults(&resource, self), None);
                errors.extend(own_rule(self));
                errors
            }

            fn check_kept(&self, old: &Self, errors: &mut Vec<FieldError>) {
                let resource = resources::named($resource);
                let new = json_with_defaults(&resource, self);
                let old = json_with_defaults(&resource, old);
                errors.extend(validate_changes(&resource.kind, &new, &old));
            }
        }
    )*};
}

validated! {
    Pod: "pods", |pod| unknown_priority_class(&pod.spec.priority_class_name);
    ReplicaSet: "replicasets.apps", |set| node_in_template(&set.spec.template);
    Deployment: "deployments.apps", |deployment| node_in_template(&deployment.spec.template);
    Node: "nodes", |_| None;
    Namespace: "namespaces", |_| None;
}
