//! Fills in Kubernetes' defaults: those of `objects`, for typed objects.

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

/// Changes a typed value as JSON.
fn as_json<T: Field>(typed: &mut T, change: impl FnOnce(&mut Value)) {
    let mut value = serde_json::to_value(&*typed).expect("objects have text as keys");
    change(&mut value);
    // This fails only if `extra` repeats a known field with another type. Validation still sees such a value.
    if let Ok(changed) = serde_json::from_value(value) {
        *typed = changed;
    }
}

/// Gives a message its defaults. Its metadata and its status keep the form in which the types write them.
fn fill(message: &str, value: &mut Value) {
    let kept = ["metadata", "status"].map(|name| (name, value.get_mut(name).map(Value::take)));
    decode::complete(builtin::schema(message), value);
    kept.into_iter().for_each(|(name, part)| value.set(name, part));
    defaults::fill_message(message, value);
}

macro_rules! defaults {
    ($($type:ident: $fill:expr;)*) => {$(
        impl Defaults for $type {
            fn fill_in(&mut self) {
                as_json(self, $fill);
            }
        }
    )*};
}

defaults! {
    Pod: |pod| {
        fill("v1.Pod", pod);
        prepare::admit_pod(pod);
    };
    // A spec gets the defaults of a pod, so it equals one that was stored with requests for its limits.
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
