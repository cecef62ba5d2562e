//! Serves OpenAPI documents with enough detail for kubectl and Helm to validate objects, compute patches and explain
//! fields. Built-in fields have no `description`, except for a few that every custom resource shares.
//!
//! This file builds version 3. `v2` derives version 2 from the same schemas, and `protobuf` encodes version 2 in
//! binary.

pub(crate) mod v2;
mod protobuf;

use super::discovery::Version;
use super::patch;
use mechi_model::json::Json;
use mechi_model::rules::resources::Resource;
use mechi_model::rules::schema::builtin::{self, GO_TYPE, GO_ZERO};
use serde_json::{Map, Value, json};

const KIND: &str = "x-kubernetes-group-version-kind";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";

/// The query parameters of a write. Clients look for them in the document to detect what the server supports.
const PARAMETERS: [&str; 3] = ["dryRun", "fieldManager", "fieldValidation"];

/// Returns the path of a resource's group and version, such as `apis/apps/v1`.
fn path_of(resource: &Resource) -> String {
    format!("{}/{}", if resource.group.is_empty() { "api" } else { "apis" }, resource.api_version())
}

/// Returns the template for the path of a resource's collection.
fn collection(resource: &Resource) -> String {
    let namespace_segment = if resource.is_namespaced { "/namespaces/{namespace}" } else { "" };
    format!("/{}{namespace_segment}/{}", path_of(resource), resource.plural)
}

fn kind_of(resource: &Resource) -> Value {
    json!({"group": resource.group, "version": resource.version, "kind": resource.kind})
}

fn info() -> Value {
    json!({"title": "Kubernetes", "version": "v1.37"})
}

/// Returns the document of the group version at `path`, or `None` if there is none. An empty path returns the index.
pub(crate) fn answer(versions: &[Version<'_>], path: &[&str]) -> Option<Value> {
    if path.is_empty() {
        return Some(index(versions));
    }

    let path = path.join("/");
    let version = versions.iter().find(|version| path_of(&version[0]) == path)?;
    Some(document(version))
}

fn index(versions: &[Version<'_>]) -> Value {
    let mut paths = Map::new();
    for version in versions {
        let path = path_of(&version[0]);
        let link = json!({"serverRelativeURL": format!("/openapi/v3/{path}")});
        paths.insert(path, link);
    }
    json!({"paths": paths})
}

fn document(version: Version<'_>) -> Value {
    let parameters = PARAMETERS.map(|name| json!({"name": name, "in": "query", "schema": {"type": "string"}}));

    let mut paths = Map::new();
    let mut schemas = Map::new();
    for resource in version {
        add_schemas(resource, &mut schemas);

        let kind = kind_of(resource);
        let collection = collection(resource);
        let bodies: Value = patch::media_types(resource).iter().map(|name| (*name, json!({}))).collect();
        paths.insert(
            format!("{collection}/{{name}}"),
            json!({"patch": {KIND: kind, "parameters": parameters, "requestBody": {"content": bodies}}}),
        );
        paths.insert(collection, json!({"post": {KIND: kind, "parameters": parameters}}));
    }

    json!({"openapi": "3.0.0", "info": info(), "paths": paths, "components": {"schemas": schemas}})
}

/// Adds the schema of a resource, and every schema that it refers to.
fn add_schemas(resource: &Resource, schemas: &mut Map<String, Value>) {
    let Resource { group, version, kind, .. } = resource;
    let (name, mut schema) = match &resource.custom {
        None => {
            let name = format!("{}.{kind}", resource.api_version());
            (published_name(&name), builtin::message(&name).cloned().unwrap_or_default())
        }
        Some(custom) => {
            let domain = group.rsplit('.').collect::<Vec<_>>().join(".");
            (format!("{domain}.{version}.{kind}"), custom.version.at("schema.openAPIV3Schema").clone())
        }
    };

    publish(&mut schema, schemas);
    schema.set(EMBEDDED, Value::Null);
    schema.set(KIND, json!([kind_of(resource)]));

    // A CRD must not replace the schema of a built-in kind.
    if resource.custom.is_none() || !schemas.contains_key(&name) {
        schemas.insert(name, schema);
    }
}

/// Kubernetes' name of a built-in schema: `io.k8s.api.apps.v1.Deployment` for `apps/v1.Deployment`.
fn published_name(name: &str) -> String {
    let (group, rest) = name.split_once('/').unwrap_or(("core", name));
    let package = match (group.split('.').next().unwrap_or_default(), rest) {
        ("meta", _) => "apimachinery.pkg.apis.meta",
        ("apiextensions", _) => "apiextensions-apiserver.pkg.apis.apiextensions",
        ("apiregistration", _) => "kube-aggregator.pkg.apis.apiregistration",
        (_, "Time" | "MicroTime" | "FieldsV1") => "apimachinery.pkg.apis.meta.v1",
        (_, "Quantity") => "apimachinery.pkg.api.resource",
        (_, "IntOrString") => "apimachinery.pkg.util.intstr",
        (_, "RawExtension") => "apimachinery.pkg.runtime",
        (group, _) => return format!("io.k8s.api.{group}.{rest}"),
    };
    format!("io.k8s.{package}.{rest}")
}

/// Removes Mechi's own keywords from a schema, and adds the schemas to which it refers.
fn publish(schema: &mut Value, schemas: &mut Map<String, Value>) {
    if schema[GO_TYPE] == "ObjectMeta" {
        let description = "CreationTimestamp is a timestamp that the server sets when it first stores the object.";
        schema.set("properties.creationTimestamp.description", description);
    }
    schema.set(GO_TYPE, Value::Null);
    schema.set(GO_ZERO, Value::Null);

    if schema.is(EMBEDDED) {
        add_common_fields(schema);
    }
    publish_reference(schema, schemas);
    for_each_subschema(schema, |part| publish(part, schemas));
}

/// Adds the fields that every object has to its schema.
fn add_common_fields(schema: &mut Value) {
    let text = |description: &str| json!({"type": "string", "description": description});
    schema.set("properties.apiVersion", text("APIVersion defines which group and version this object is of."));
    schema.set("properties.kind", text("Kind names the type of this object."));

    let description = "Standard object's metadata: its name, labels, owners and more.";
    schema.set("properties.metadata", json!({"$ref": "meta.k8s.io/v1.ObjectMeta", "description": description}));
}

/// Rewrites a schema's `$ref`, if any, to Kubernetes' name for the target, and adds the target to `schemas`.
fn publish_reference(schema: &mut Value, schemas: &mut Map<String, Value>) {
    let Some(keywords) = schema.as_object_mut() else { return };
    let Some(Value::String(name)) = keywords.remove("$ref") else { return };

    let published = published_name(&name);
    schema.set("allOf", json!([{"$ref": format!("#/components/schemas/{published}")}]));
    if schemas.contains_key(&published) {
        return;
    }

    // A schema may refer to itself. The placeholder ends that recursion.
    schemas.insert(published.clone(), Value::Null);
    let mut target = builtin::message(&name).cloned().unwrap_or_default();
    publish(&mut target, schemas);
    schemas.insert(published, target);
}

/// Visits the schemas of a schema's fields and items.
fn for_each_subschema(schema: &mut Value, mut visit: impl FnMut(&mut Value)) {
    let Some(keywords) = schema.as_object_mut() else { return };
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(fields)) => {
                for field in fields.values_mut() {
                    visit(field);
                }
            }
            ("items" | "additionalProperties", part) => visit(part),
            _ => {}
        }
    }
}
