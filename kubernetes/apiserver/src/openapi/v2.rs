//! OpenAPI v2: one document for all resources.

use super::{KIND, PARAMETERS, add_schemas, collection, for_each_subschema, info, kind_of, protobuf};
use crate::patch;
use crate::route::{header, respond};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use mechi_model::json::Json;
use mechi_model::rules::resources::Resource;
use serde_json::{Map, Value, json};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

/// The media type of the protobuf encoding. client-go requests it as `...spec.v2@v1.0+protobuf`, but cannot parse an
/// `@` in a response's content type, so we respond with a dot instead.
const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns the document in the requested encoding, or 304 if the client's cached copy is current.
pub(crate) fn answer(resources: &[Arc<Resource>], headers: &HeaderMap) -> Response {
    let is_binary = header(headers, "accept").contains("protobuf");
    let tag = entity_tag(resources, is_binary);

    let response = if header(headers, "if-none-match") == tag {
        StatusCode::NOT_MODIFIED.into_response()
    } else if is_binary {
        ([("content-type", PROTOBUF)], protobuf::document(&document(resources))).into_response()
    } else {
        respond(200, &document(resources))
    };
    ([("etag", &*tag), ("vary", "Accept"), ("cache-control", "no-cache, private")], response).into_response()
}

/// Computes the ETag from the document's inputs, so that a 304 response does not require building the document.
fn entity_tag(resources: &[Arc<Resource>], is_binary: bool) -> String {
    let mut hasher = DefaultHasher::new();
    (env!("CARGO_PKG_VERSION"), is_binary).hash(&mut hasher);

    for resource in resources {
        let crd = resource.custom.as_ref().map(|custom| (custom.definition.text("metadata.uid"), custom.modified));
        (&resource.kind, &resource.version, crd).hash(&mut hasher);
    }
    format!("\"{:x}\"", hasher.finish())
}

fn document(resources: &[Arc<Resource>]) -> Value {
    let parameters = PARAMETERS.map(|name| json!({"name": name, "in": "query", "type": "string"}));

    let mut paths = Map::new();
    let mut schemas = Map::new();
    for resource in resources {
        add_schemas(resource, &mut schemas);

        let mut write =
            json!({KIND: kind_of(resource), "parameters": parameters, "responses": {"200": {"description": "OK"}}});
        add_path(&mut paths, collection(resource), "post", write.clone());
        write.set("consumes", patch::media_types(resource));
        add_path(&mut paths, collection(resource) + "/{name}", "patch", write);
    }

    for schema in schemas.values_mut() {
        // A kind that preserves unknown fields is published as an object without constraints.
        if schema.is(PRESERVE) && schema.has(KIND) {
            *schema = json!({"type": "object", KIND: schema[KIND]});
        }
        downgrade(schema);
    }

    json!({"swagger": "2.0", "info": info(), "paths": paths, "definitions": schemas})
}

/// Adds a path with one operation, and with a parameter for each `{NAME}` in it.
fn add_path(paths: &mut Map<String, Value>, path: String, method: &str, operation: Value) {
    let names = path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let parameters: Value =
        names.map(|name| json!({"name": name, "in": "path", "type": "string", "required": true})).collect();

    paths.insert(path, json!({method: operation, "parameters": parameters}));
}

/// Converts a version 3 schema to version 2.
///
/// Version 2 cannot express alternatives, nullable values, or unknown fields next to known ones. Clients validate
/// objects against the result, so such schemas are loosened until they accept at least the same values.
fn downgrade(schema: &mut Value) {
    if let Some(target) = schema["allOf"][0]["$ref"].as_str() {
        schema.set("$ref", target.replace("/components/schemas/", "/definitions/"));
    }

    // Only Quantity and IntOrString have typed alternatives. `string` works for them, since clients accept any scalar
    // as a string.
    if schema["oneOf"][0].has("type") {
        schema.fill("type", "string");
    }

    schema.set("required", required_fields(schema));
    if schema.is("nullable") || schema.is(PRESERVE) {
        for keyword in ["type", "items", "properties"] {
            schema.set(keyword, Value::Null);
        }
    }
    for keyword in ["allOf", "anyOf", "oneOf", "not", "nullable", "default"] {
        schema.set(keyword, Value::Null);
    }

    for_each_subschema(schema, downgrade);
}

/// Returns a schema's `required` list without the nullable fields, or JSON null if no field remains.
fn required_fields(schema: &Value) -> Value {
    if schema.is("additionalProperties.nullable") {
        return Value::Null;
    }

    let mut required = schema.texts("required");
    required.retain(|field| !schema["properties"][*field].is("nullable"));
    if required.is_empty() { Value::Null } else { required.into() }
}
