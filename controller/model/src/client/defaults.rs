//! Fills in Kubernetes' defaults for structs, by the same rules as the API server does for JSON.

use crate::json::Json;
use crate::rules::schema::{builtin, decode};
use crate::rules::{defaults, prepare};
use crate::types::node::{Namespace, Node};
use crate::types::object::Field;
use crate::types::pod::{Container, Pod, PodSpec, Probe};
use crate::types::workload::{Deployment, PodTemplateSpec, ReplicaSet};
use serde_json::Value;

pub use crate::rules::defaults::{
    NAMESPACE_FINALIZER, NAMESPACE_NAME, NOT_READY, PRIORITY_CLASSES, SCHEDULER, TOLERATION_SECONDS, UNREACHABLE,
};

/// An object with defaults.
pub trait Defaults {
    /// Fills in the defaults. Idempotent.
    fn fill_in(&mut self);
}

/// Converts a struct to JSON, changes that, and converts it back.
fn change_as_json<T: Field>(typed: &mut T, change: impl FnOnce(&mut Value)) {
    let mut value = serde_json::to_value(&*typed).expect("objects have text as keys");
    change(&mut value);

    // This fails only if `extra`, the struct's map of unknown fields, contains a known field with the wrong type. The
    // struct then stays unchanged, so that validation can report the field.
    if let Ok(changed) = serde_json::from_value(value) {
        *typed = changed;
    }
}

/// Fills in the defaults of a value. `message` is the name of its type in Kubernetes' schema, such as `v1.Pod`.
fn fill(message: &str, value: &mut Value) {
    // `decode::complete` also normalizes values as Go would. Take out the metadata and status to keep them unchanged.
    let metadata = value.get_mut("metadata").map(Value::take);
    let status = value.get_mut("status").map(Value::take);
    decode::complete(builtin::schema(message), value);
    value.set("metadata", metadata);
    value.set("status", status);

    defaults::fill_message(message, value);
}

/// Implements [`Defaults`] for each struct, by a function that fills in its JSON.
macro_rules! defaults {
    ($($type:ident: $fill:expr;)*) => {$(
        impl Defaults for $type {
            fn fill_in(&mut self) {
                change_as_json(self, $fill);
            }
        }
    )*};
}

defaults! {
    Pod: |pod| {
        fill("v1.Pod", pod);
        prepare::admit_pod(pod);
    };
    // Some defaults apply only to whole pods, such as copying limits to requests. Wrap the spec in a pod, so that the
    // result equals the spec of a stored pod.
    PodSpec: |spec| {
        let mut pod = Value::from_iter([("spec", spec.take())]);
        fill("v1.Pod", &mut pod);
        *spec = pod["spec"].take();
    };
    Container: |container| {
        fill("v1.Container", container);
        defaults::request_limits(container);
    };
    Probe: |probe| fill("v1.Probe", probe);
    PodTemplateSpec: |template| fill("v1.PodTemplateSpec", template);
    ReplicaSet: |set| fill("apps/v1.ReplicaSet", set);
    Deployment: |deployment| fill("apps/v1.Deployment", deployment);
    Node: |node| fill("v1.Node", node);
    Namespace: |namespace| {
        fill("v1.Namespace", namespace);
        if !namespace.is_terminating() {
            prepare::prepare("Namespace", namespace, None);
        }
    };
}
