//! OpenAPI v3, as far as kubectl needs it to validate, to compute patches, and to explain fields. Built-in fields have
//! no descriptions.

use super::discovery::Version;
use super::patch;
use mechi_model::json::Json;
use mechi_model::objects::resources::Resource;
use mechi_model::objects::schema::builtin::{self, GO_TYPE, GO_ZERO};
use serde_json::{Map, Value, json};

/// A document of OpenAPI v2 in protobuf that has only its version. kubectl asks for one when v3 lacks a kind, and without
/// one reports a failed download instead of the unknown kind.
pub(crate) const EMPTY_V2: &[u8] = b"\x0a\x032.0";

const KIND: &str = "x-kubernetes-group-version-kind";

fn path_of(resource: &Resource) -> String {
    format!("{}/{}", if resource.group.is_empty() { "api" } else { "apis" }, resource.api_version())
}

/// The index, or the document of the version at this path; `None` if there is no such version.
pub(crate) fn answer(versions: &[Version<'_>], path: &[&str]) -> Option<Value> {
    if path.is_empty() {
        let link = |path: String| (path.clone(), json!({"serverRelativeURL": format!("/openapi/v3/{path}")}));
        return Some(json!({"paths": versions.iter().map(|version| link(path_of(&version[0]))).collect::<Value>()}));
    }
    let (mut paths, mut schemas) = (Map::new(), Map::new());
    for resource in *versions.iter().find(|version| path_of(&version[0]) == path.join("/"))? {
        let kind = json!({"group": resource.group, "version": resource.version, "kind": resource.kind});
        let name = format!("{}.{}", resource.api_version(), resource.kind);
        let mut schema = match &resource.custom {
            None => builtin::message(&name)?.clone(),
            Some(custom) => {
                let mut schema = custom.version.at("schema.openAPIV3Schema").clone();
                schema.set("properties.metadata", json!({"$ref": "meta.k8s.io/v1.ObjectMeta"}));
                ["properties.apiVersion.type", "properties.kind.type"]
                    .iter()
                    .for_each(|path| schema.set(path, "string"));
                schema
            }
        };
        schema.set(KIND, json!([kind]));
        publish(&mut schema, &mut schemas);
        schemas.insert(published_name(&name), schema);
        let place = if resource.is_namespaced { "/namespaces/{namespace}" } else { "" };
        let collection = format!("/{}{place}/{}", path_of(resource), resource.plural);
        let bodies: Value = patch::media_types(resource).iter().map(|name| (*name, json!({}))).collect();
        let parameters = ["dryRun", "fieldManager", "fieldValidation"]
            .map(|name| json!({"name": name, "in": "query", "schema": {"type": "string"}}));
        paths.insert(
            format!("{collection}/{{name}}"),
            json!({"patch": {KIND: kind, "parameters": parameters, "requestBody": {"content": bodies}}}),
        );
        paths.insert(collection, json!({"post": {KIND: kind, "parameters": parameters}}));
    }
    Some(
        json!({"openapi": "3.0.0", "info": {"title": "Kubernetes", "version": "v1.37"}, "paths": paths, "components": {"schemas": schemas}}),
    )
}

/// The name of a schema: `io.k8s.api.apps.v1.Deployment` for `apps/v1.Deployment`.
fn published_name(name: &str) -> String {
    match name.split_once('/') {
        Some(("meta.k8s.io", rest)) => format!("io.k8s.apimachinery.pkg.apis.meta.{rest}"),
        Some((group, rest)) if group.ends_with(".k8s.io") || !group.contains('.') => {
            format!("io.k8s.api.{}.{rest}", group.split('.').next().unwrap_or_default())
        }
        Some((group, rest)) => format!("{}.{rest}", group.rsplit('.').collect::<Vec<_>>().join(".")),
        None => format!("io.k8s.api.core.{name}"),
    }
}

/// Removes Mechi's own keywords from a schema, and adds the schemas to which it refers.
fn publish(schema: &mut Value, schemas: &mut Map<String, Value>) {
    [GO_TYPE, GO_ZERO].iter().for_each(|keyword| schema.set(keyword, Value::Null));
    if let Some(Value::String(name)) = schema.as_object_mut().and_then(|keywords| keywords.remove("$ref")) {
        let published = published_name(&name);
        schema.set("allOf", json!([{"$ref": format!("#/components/schemas/{published}")}]));
        if !schemas.contains_key(&published) {
            // A schema may refer to itself.
            schemas.insert(published.clone(), Value::Null);
            let mut target = builtin::message(&name).cloned().unwrap_or_default();
            publish(&mut target, schemas);
            schemas.insert(published, target);
        }
    }
    for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
        match (&**keyword, value) {
            ("properties", Value::Object(fields)) => fields.values_mut().for_each(|field| publish(field, schemas)),
            ("items" | "additionalProperties", part) => publish(part, schemas),
            _ => {}
        }
    }
}
