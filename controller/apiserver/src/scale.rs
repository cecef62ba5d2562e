//! The subresource `scale`: an object's number of replicas as an object of its own.

use super::selector;
use mechi_model::json::Json;
use mechi_model::objects::resources::Resource;
use mechi_model::objects::status::{Result, Status};
use serde_json::{Value, json};

/// Where an object has a part of its scale.
fn path<'a>(resource: &'a Resource, keyword: &str, builtin: &'a str) -> &'a str {
    let custom = resource.custom.as_ref().map(|custom| custom.version.at("subresources.scale").text(keyword));
    custom.unwrap_or(builtin).trim_start_matches('.')
}

pub(crate) fn of(resource: &Resource, object: &Value) -> Value {
    let replicas = object.int(path(resource, "statusReplicasPath", "status.replicas"));
    let mut scale =
        json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {}, "status": {"replicas": replicas}});
    for name in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        scale.copy(&format!("metadata.{name}"), object);
    }
    let desired = object.int(path(resource, "specReplicasPath", "spec.replicas"));
    scale.set("spec.replicas", Some(desired).filter(|desired| *desired != 0));
    let selector = match resource.custom {
        Some(_) => object.text(path(resource, "labelSelectorPath", "")).to_owned(),
        None => selector::shown(object.at("spec.selector")),
    };
    scale.set("status.selector", Some(selector).filter(|selector| !selector.is_empty()));
    scale
}

/// The object with the replicas and the resource version of a scale.
pub(crate) fn applied(resource: &Resource, object: &Value, scale: &Value) -> Result<Value> {
    let replicas = if scale.has("spec.replicas") { scale.at("spec.replicas").as_i64() } else { Some(0) };
    let replicas = replicas.ok_or_else(|| Status::bad_request("spec.replicas of a Scale must be a whole number"))?;
    let mut object = object.clone();
    object.set(path(resource, "specReplicasPath", "spec.replicas"), replicas);
    object.copy("metadata.resourceVersion", scale);
    Ok(object)
}
