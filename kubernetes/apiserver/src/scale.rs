//! The subresource `scale`, which presents an object's replica count as a separate object of the kind Scale.

use super::selector;
use mechi_model::json::Json;
use mechi_model::rules::resources::Resource;
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};

/// Returns the Scale of an object.
pub(crate) fn of(resource: &Resource, object: &Value) -> Value {
    let current = object.int(path(resource, "statusReplicasPath", "status.replicas"));
    let mut scale =
        json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {}, "status": {"replicas": current}});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        scale.copy(&format!("metadata.{field}"), object);
    }

    let desired = object.int(path(resource, "specReplicasPath", "spec.replicas"));
    if desired != 0 {
        scale.set("spec.replicas", desired);
    }

    let selector = match resource.custom {
        Some(_) => object.text(path(resource, "labelSelectorPath", "")).to_owned(),
        None => selector::shown(object.at("spec.selector")),
    };
    if !selector.is_empty() {
        scale.set("status.selector", selector);
    }
    scale
}

/// Returns a copy of `object` with the replica count and the resource version taken from `scale`.
pub(crate) fn applied(resource: &Resource, object: &Value, scale: &Value) -> Result<Value> {
    let replicas = if scale.has("spec.replicas") { scale.at("spec.replicas").as_i64() } else { Some(0) };
    let replicas = replicas.ok_or_else(|| Status::bad_request("spec.replicas of a Scale must be a whole number"))?;

    let mut object = object.clone();
    object.set(path(resource, "specReplicasPath", "spec.replicas"), replicas);
    object.copy("metadata.resourceVersion", scale);
    Ok(object)
}

/// Returns the path of the object's field that backs a Scale field. For a custom resource, the CRD specifies the path
/// under `keyword`; for a built-in kind, it is `builtin_path`.
fn path<'a>(resource: &'a Resource, keyword: &str, builtin_path: &'a str) -> &'a str {
    match &resource.custom {
        Some(custom) => custom.version.at("subresources.scale").text(keyword).trim_start_matches('.'),
        None => builtin_path,
    }
}
