//! Kubernetes' validation: that of `objects`, for typed objects.

use super::defaults::PRIORITY_CLASSES;
use super::status::FieldError;
use crate::rules::validate::{Name, validate, validate_changes, validate_metadata, without};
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

    /// Validates what an update of this kind may change.
    fn check_kept(&self, _: &Self, _: &mut Vec<FieldError>) {}

    /// Validates an update of `old` to this object. It may keep the errors that `old` has.
    fn check_update(&self, old: &Self) -> Vec<FieldError> {
        let mut errors = self.check();
        if !errors.is_empty() {
            errors = without(errors, &old.check());
        }
        metadata_changes(self.meta(), old.meta(), &mut errors);
        self.check_kept(old, &mut errors);
        errors
    }
}

/// Validates the metadata of an object of any kind. With `is_one_word` its name must not have dots.
pub fn metadata(meta: &ObjectMeta, is_one_word: bool, errors: &mut Vec<FieldError>) {
    let name = if is_one_word { Name::Label } else { Name::Subdomain };
    errors.extend(validate_metadata(name, &json!({"metadata": meta}), None));
}

fn metadata_changes(new: &ObjectMeta, old: &ObjectMeta, errors: &mut Vec<FieldError>) {
    const IMMUTABLE: &str = "field is immutable";
    if old.deletion_timestamp.is_some() && new.deletion_timestamp != old.deletion_timestamp {
        errors.push(FieldError::invalid("metadata.deletionTimestamp", "null", IMMUTABLE));
    }
    if new.creation_timestamp != old.creation_timestamp {
        errors.push(FieldError::invalid("metadata.creationTimestamp", "null", IMMUTABLE));
    }
    let (new, old) = (json!({"metadata": new}), json!({"metadata": old}));
    let against = |old| validate_metadata(Name::Subdomain, &new, Some(old));
    errors.extend(without(against(&old), &against(&new)));
}

/// The object as JSON with its defaults, which the rules expect.
fn completed(resource: &resources::Resource, typed: &impl Resource) -> Value {
    let mut object = json!(typed);
    rules::complete(resource, &mut object);
    object
}

/// The built-in controllers know only the built-in priority classes.
pub(super) fn unknown_priority_class(pod: &Pod) -> Option<FieldError> {
    let name = &pod.spec.priority_class_name;
    let is_known = name.is_empty() || PRIORITY_CLASSES.iter().any(|(known, _)| known == name);
    (!is_known).then(|| {
        FieldError::forbidden("spec.priorityClassName", &format!("no PriorityClass with name {name} was found"))
    })
}

/// The built-in controllers cannot create a pod that has a node.
pub(super) fn node_in_template(template: &PodTemplateSpec) -> Option<FieldError> {
    (!template.spec.node_name.is_empty())
        .then(|| FieldError::forbidden("spec.template.spec.nodeName", "only a bind sets it"))
}

macro_rules! validated {
    ($($type:ident: $resource:literal, $own_rule:expr;)*) => {$(
        impl Validate for $type {
            fn check(&self) -> Vec<FieldError> {
                let own_rule: fn(&Self) -> Option<FieldError> = $own_rule;
                let resource = resources::named($resource);
                let mut errors = validate(&resource, "", &completed(&resource, self), None);
                errors.extend(own_rule(self));
                errors
            }

            fn check_kept(&self, old: &Self, errors: &mut Vec<FieldError>) {
                let resource = resources::named($resource);
                let (new, old) = (completed(&resource, self), completed(&resource, old));
                errors.extend(validate_changes(&resource.kind, &new, &old));
            }
        }
    )*};
}

validated! {
    Pod: "pods", unknown_priority_class;
    ReplicaSet: "replicasets.apps", |set| node_in_template(&set.spec.template);
    Deployment: "deployments.apps", |deployment| node_in_template(&deployment.spec.template);
    Node: "nodes", |_| None;
    Namespace: "namespaces", |_| None;
}
