//! Kubernetes' validation rules, as far as they concern fields that have an effect here.

mod pod;

use super::names;
use super::status::FieldError;
use crate::types::meta::ObjectMeta;
use crate::types::node::{Namespace, Node, Taint};
use crate::types::object::Field;
use crate::types::percent::IntOrPercent;
use crate::types::pod::Resources;
use crate::types::resource::Resource;
use crate::types::selector::LabelSelector;
use crate::types::workload::{Deployment, PodTemplateSpec, ReplicaSet};
use pod::{effect, pod_spec, requirements};
use std::collections::BTreeSet;

const NOT_NEGATIVE: &str = "must be greater than or equal to 0";

/// An object that can be validated.
pub trait Validate: Resource {
    /// Validates the object.
    fn check(&self) -> Vec<FieldError>;

    /// Validates what an update of this kind may change.
    fn check_kept(&self, _: &Self, _: &mut Vec<FieldError>) {}

    /// Validates an update of `old` to this object.
    fn check_update(&self, old: &Self) -> Vec<FieldError> {
        let mut errors = self.check();
        life(self.meta(), old.meta(), &mut errors);
        self.check_kept(old, &mut errors);
        errors
    }
}

/// Validates the metadata of an object of any kind. With `is_one_word` its name must not have dots.
pub fn metadata(meta: &ObjectMeta, is_one_word: bool, errors: &mut Vec<FieldError>) {
    let path = "metadata.name";
    if meta.name.is_empty() {
        errors.push(FieldError::required(path, "name or generateName is required"));
    } else if is_one_word {
        names::label(path, &meta.name, errors);
    } else {
        names::subdomain(path, &meta.name, errors);
    }
    names::labels("metadata.labels", &meta.labels, errors);
    names::annotations("metadata.annotations", &meta.annotations, errors);
    for (n, owner) in meta.owner_references.iter().enumerate() {
        for (field, value) in
            [("apiVersion", &owner.api_version), ("kind", &owner.kind), ("name", &owner.name), ("uid", &owner.uid)]
        {
            if value.is_empty() {
                errors
                    .push(FieldError::required(format!("metadata.ownerReferences[{n}].{field}"), "must not be empty"));
            }
        }
    }
    if meta.owner_references.iter().filter(|owner| owner.controller).count() > 1 {
        let detail = "Only one reference can have Controller set to true";
        errors.push(FieldError::invalid("metadata.ownerReferences", "[]", detail));
    }
    for finalizer in &meta.finalizers {
        names::qualified("metadata.finalizers", finalizer, errors);
    }
}

fn unique<'a>(path: &str, field: &str, names: impl Iterator<Item = &'a str>, errors: &mut Vec<FieldError>) {
    let mut seen = BTreeSet::new();
    for (n, name) in names.enumerate() {
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(format!("{path}[{n}].{field}"), name));
        }
    }
}

fn resources(path: &str, amounts: &Resources, errors: &mut Vec<FieldError>) {
    for (name, amount) in amounts {
        names::qualified(&format!("{path}.{name}"), name, errors);
        if amount.is_negative() {
            errors.push(FieldError::invalid(
                format!("{path}[{name}]"),
                format!("{:?}", amount.to_string()),
                NOT_NEGATIVE,
            ));
        }
    }
}

/// Validates a workload's selector and its pod template, which the selector must match.
fn selector_and_template(selector: Option<&LabelSelector>, template: &PodTemplateSpec, errors: &mut Vec<FieldError>) {
    match selector {
        None => errors.push(FieldError::required("spec.selector", "")),
        Some(selector) if selector.is_empty() => {
            errors.push(FieldError::invalid("spec.selector", "{}", "empty selector is invalid for deployment"));
        }
        Some(selector) => {
            names::labels("spec.selector.matchLabels", &selector.match_labels, errors);
            requirements("spec.selector.matchExpressions", &selector.match_expressions, false, errors);
            if !selector.matches(&template.metadata.labels) {
                let (path, value) = ("spec.template.metadata.labels", serde_json::json!(template.metadata.labels));
                errors.push(FieldError::invalid(path, value, "`selector` does not match template `labels`"));
            }
        }
    }
    names::labels("spec.template.metadata.labels", &template.metadata.labels, errors);
    names::annotations("spec.template.metadata.annotations", &template.metadata.annotations, errors);
    pod_spec("spec.template.spec", &template.spec, errors);
    if template.spec.restart_policy != "Always" {
        let policy = &template.spec.restart_policy;
        errors.push(FieldError::unsupported("spec.template.spec.restartPolicy", policy, &["Always"]));
    }
    if !template.spec.node_name.is_empty() {
        errors.push(FieldError::forbidden("spec.template.spec.nodeName", "only a bind sets it"));
    }
}

fn not_negative(path: &str, number: Option<i32>, errors: &mut Vec<FieldError>) {
    if let Some(number) = number.filter(|number| *number < 0) {
        errors.push(FieldError::invalid(path, number, NOT_NEGATIVE));
    }
}

fn share(path: &str, share: &IntOrPercent, errors: &mut Vec<FieldError>) {
    match share {
        IntOrPercent::Int(number) => not_negative(path, Some(*number), errors),
        IntOrPercent::Text(text) if share.percent().is_none() => {
            let detail = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex \
                          used for validation is '[0-9]+%')";
            errors.push(FieldError::invalid(path, format!("{text:?}"), detail));
        }
        IntOrPercent::Text(_) => {}
    }
}

/// Validates an update of metadata: the timestamps are immutable, and a terminating object gets no new finalizers.
fn life(new: &ObjectMeta, old: &ObjectMeta, errors: &mut Vec<FieldError>) {
    const IMMUTABLE: &str = "field is immutable";
    if old.deletion_timestamp.is_some() && new.deletion_timestamp != old.deletion_timestamp {
        errors.push(FieldError::invalid("metadata.deletionTimestamp", "null", IMMUTABLE));
    }
    if new.creation_timestamp != old.creation_timestamp {
        errors.push(FieldError::invalid("metadata.creationTimestamp", "null", IMMUTABLE));
    }
    if old.is_terminating() && new.finalizers.iter().any(|finalizer| !old.finalizers.contains(finalizer)) {
        let detail = "no new finalizers can be added if the object is being deleted";
        errors.push(FieldError::forbidden("metadata.finalizers", detail));
    }
}

fn immutable<T: Field + PartialEq>(path: &str, new: &T, old: &T, errors: &mut Vec<FieldError>) {
    if new != old {
        let value = serde_json::to_string(new).unwrap_or_default();
        errors.push(FieldError::invalid(path, value, "field is immutable"));
    }
}

impl Validate for ReplicaSet {
    fn check(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        metadata(&self.metadata, false, &mut errors);
        not_negative("spec.replicas", self.spec.replicas, &mut errors);
        not_negative("spec.minReadySeconds", Some(self.spec.min_ready_seconds), &mut errors);
        selector_and_template(self.spec.selector.as_ref(), &self.spec.template, &mut errors);
        errors
    }

    fn check_kept(&self, old: &Self, errors: &mut Vec<FieldError>) {
        immutable("spec.selector", &self.spec.selector, &old.spec.selector, errors);
    }
}

impl Validate for Deployment {
    fn check(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        metadata(&self.metadata, false, &mut errors);
        let spec = &self.spec;
        not_negative("spec.replicas", spec.replicas, &mut errors);
        not_negative("spec.minReadySeconds", Some(spec.min_ready_seconds), &mut errors);
        not_negative("spec.revisionHistoryLimit", spec.revision_history_limit, &mut errors);
        not_negative("spec.progressDeadlineSeconds", spec.progress_deadline_seconds, &mut errors);
        if let Some(seconds) = spec.progress_deadline_seconds.filter(|seconds| *seconds <= spec.min_ready_seconds) {
            errors.push(FieldError::invalid(
                "spec.progressDeadlineSeconds",
                seconds,
                "must be greater than minReadySeconds",
            ));
        }
        selector_and_template(spec.selector.as_ref(), &spec.template, &mut errors);
        match (spec.strategy.r#type.as_str(), &spec.strategy.rolling_update) {
            ("Recreate", Some(_)) => {
                let detail = "may not be specified when strategy `type` is 'Recreate'";
                errors.push(FieldError::forbidden("spec.strategy.rollingUpdate", detail));
            }
            ("Recreate", None) => {}
            ("RollingUpdate", bounds) => {
                let of = |share: Option<&IntOrPercent>, up| share.and_then(|share| share.of(100, up)).unwrap_or(0);
                let (unavailable, surge) = bounds
                    .as_ref()
                    .map_or((None, None), |bounds| (bounds.max_unavailable.as_ref(), bounds.max_surge.as_ref()));
                let path = "spec.strategy.rollingUpdate";
                unavailable.iter().for_each(|at| share(&format!("{path}.maxUnavailable"), at, &mut errors));
                surge.iter().for_each(|at| share(&format!("{path}.maxSurge"), at, &mut errors));
                if of(unavailable, true) == 0 && of(surge, true) == 0 {
                    let detail = "may not be 0 when `maxSurge` is 0";
                    errors.push(FieldError::invalid(format!("{path}.maxUnavailable"), 0, detail));
                }
                if unavailable.and_then(IntOrPercent::percent).is_some_and(|percent| percent > 100) {
                    let value = format!("{:?}", unavailable.map(ToString::to_string).unwrap_or_default());
                    errors.push(FieldError::invalid(
                        format!("{path}.maxUnavailable"),
                        value,
                        "must not be greater than 100%",
                    ));
                }
            }
            (other, _) => {
                errors.push(FieldError::unsupported("spec.strategy.type", other, &["Recreate", "RollingUpdate"]));
            }
        }
        errors
    }

    fn check_kept(&self, old: &Self, errors: &mut Vec<FieldError>) {
        immutable("spec.selector", &self.spec.selector, &old.spec.selector, errors);
    }
}

fn taints(taints: &[Taint], errors: &mut Vec<FieldError>) {
    let mut seen = BTreeSet::new();
    for (n, taint) in taints.iter().enumerate() {
        let path = format!("spec.taints[{n}]");
        names::qualified(&format!("{path}.key"), &taint.key, errors);
        names::value(&format!("{path}.value"), &taint.value, errors);
        effect(&format!("{path}.effect"), &taint.effect, false, errors);
        if !seen.insert((&taint.key, &taint.effect)) {
            errors.push(FieldError::duplicate(path, &format!("{}:{}", taint.key, taint.effect)));
        }
    }
}

impl Validate for Node {
    fn check(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        metadata(&self.metadata, false, &mut errors);
        taints(&self.spec.taints, &mut errors);
        resources("status.capacity", &self.status.capacity, &mut errors);
        resources("status.allocatable", &self.status.allocatable, &mut errors);
        errors
    }
}

impl Validate for Namespace {
    fn check(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        metadata(&self.metadata, true, &mut errors);
        errors
    }
}
