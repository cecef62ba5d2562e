//! OpenAPI v2: one document for all resources.

use super::{KIND, PARAMETERS, add_schemas, collection, for_each_part, info, kind_of, protobuf};
use crate::patch;
use crate::route::{header, respond};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use mechi_model::json::Json;
use mechi_model::rules::resources::Resource;
use serde_json::{Map, Value, json};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

/// client-go asks for this type with `@` in place of the dot before `v1`, and could not parse that in a response.
const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

/// The document in the encoding that a request asks for, or 304 if the client has it.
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

/// Hashes all that the document depends on, so that it need not be built for a client that has it.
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
        // A kind that keeps unknown fields is published as any object.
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

/// Turns a schema of version 3 into one that accepts at least the same values. Clients validate with it, and version 2
/// has neither alternatives nor null nor unknown fields beside known ones.
fn downgrade(schema: &mut Value) {
    if let Some(target) = schema["allOf"][0]["$ref"].as_str() {
        schema.set("$ref", target.replace("/components/schemas/", "/definitions/"));
    }

    // These are Quantity and IntOrString. Clients take any scalar for a string.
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

    for_each_part(schema, downgrade);
}

/// Returns the required fields of a schema that cannot be null, or null if there are none.
fn required_fields(schema: &Value) -> Value {
    if schema.is("additionalProperties.nullable") {
        return Value::Null;
    }

    let mut required = schema.texts("required");
    required.retain(|field| !schema["properties"][*field].is("nullable"));
    if required.is_empty() { Value::Null } else { required.into() }
}
