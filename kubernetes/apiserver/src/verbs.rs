//! Decodes a call's body, performs its verb, and encodes the response.
//!
//! Bodies may be JSON, YAML or protobuf. Responses are always JSON, which every client also reads.

use super::call::Call;
use super::patch::Patch;
use super::print::Form;
use super::route::{header, respond};
use super::{ApiServer, duplicates, scale, watch};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use mechi_model::json::Json;
use mechi_model::rules::status::{self, Result, Status};
use serde_json::{Value, json};
use std::sync::Arc;

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// A write, with its body.
pub(crate) enum Write {
    Create(Value),
    Update(Patch),
    Delete(Value),
}

pub(super) async fn perform(
    api: &Arc<ApiServer>,
    call: &mut Call,
    verb: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Response> {
    check_subresource(call, verb)?;
    warn_if_deprecated(call);

    let accept = header(headers, "accept");
    let form = Form::of(accept);
    let media_type = header(headers, "content-type").split(';').next().unwrap_or_default().trim();

    if call.resource.is_review {
        if verb != "create" {
            return Err(Status::not_allowed());
        }
        let accepts_one_form = !accept.contains(',');
        if form != Form::Whole && accepts_one_form {
            return Err(Status::new(406, "NotAcceptable", "a review can be shown neither as a table nor as metadata"));
        }
        let review = api.review(call, decode(media_type, body)?).await?;
        return Ok(respond(201, &review));
    }

    match verb {
        "get" => {
            let stored = api.get(call).await?;
            Ok(respond(200, &form.object(call, view(call, stored.object))))
        }
        "list" => {
            let list = api.list(call).await?;
            Ok(respond(200, &form.list(call, list)))
        }
        "watch" => {
            let events = watch::start(api, call.clone(), form).await?;
            Ok(([("content-type", JSON)], events).into_response())
        }
        "deletecollection" if call.resource.builtin_kind() != "Namespace" => {
            let options = delete_options(call, media_type, body)?;
            let pending = api.faults.before_write(&**api, call, verb, &Write::Delete(options.clone())).await?;
            let outcome = api.delete_collection(call, &options).await.map(|deleted| (200, form.list(call, deleted)));
            api.faults.after_write(pending, &outcome).await?;
            outcome.map(|(code, list)| respond(code, &list))
        }
        _ => {
            let write = decode_write(call, verb, media_type, body)?;
            let (code, object) = execute_with_faults(api, call, verb, write).await?;
            Ok(respond(code, &form.object(call, view(call, object))))
        }
    }
}

/// Checks that the resource has the call's subresource, and that the subresource takes the verb.
fn check_subresource(call: &Call, verb: &str) -> Result<()> {
    match &*call.subresource {
        "" => Ok(()),
        name if !call.resource.has(name) => Err(Status::no_such_path()),
        "binding" | "eviction" | "token" if verb == "create" => Ok(()),
        "status" | "scale" | "finalize" | "approval" if matches!(verb, "get" | "update" | "patch") => Ok(()),
        _ => Err(Status::not_allowed()),
    }
}

fn warn_if_deprecated(call: &Call) {
    let Some(custom) = &call.resource.custom else { return };
    if !custom.version.is("deprecated") {
        return;
    }

    let warning = match custom.version["deprecationWarning"].as_str() {
        Some(warning) => warning.to_owned(),
        None => format!("{} {} is deprecated", call.resource.api_version(), call.resource.kind),
    };
    call.warn(warning);
}

/// Returns what the call's subresource shows of an object.
fn view(call: &Call, object: Value) -> Value {
    if call.subresource == "scale" { scale::of(&call.resource, &object) } else { object }
}

/// Decodes the body of a write to one object, and notes its duplicate fields in the call.
pub(super) fn decode_write(call: &mut Call, verb: &str, media_type: &str, body: &[u8]) -> Result<Write> {
    let has_name = !call.name.is_empty();
    let has_subresource = !call.subresource.is_empty();

    let write = match verb {
        // A client posts either to a collection, or to a subresource of a named object.
        "create" if has_name == has_subresource => Write::Create(decode(media_type, body)?),
        "update" if has_name => Write::Update(Patch::Replace(decode(media_type, body)?)),
        "patch" if has_name => Write::Update(Patch::parse(&call.resource, media_type, body)?),
        "delete" => Write::Delete(delete_options(call, media_type, body)?),
        _ => return Err(Status::not_allowed()),
    };

    if call.query.get("fieldValidation") != "Ignore" {
        call.duplicates = duplicates::find(media_type, body);
    }
    Ok(write)
}

fn decode(media_type: &str, body: &[u8]) -> Result<Value> {
    let decoded = match media_type {
        "" | JSON => serde_json::from_slice(body).map_err(|error| error.to_string()),
        YAML => crate::yaml::to_json(body),
        PROTOBUF => mechi_kubernetes::decode(body.strip_prefix(mechi_kubernetes::MAGIC).unwrap_or_default()),
        _ => return Err(Status::unknown_format(&[JSON, YAML, PROTOBUF])),
    };
    decoded.map_err(|why| Status::bad_request(format!("the body cannot be decoded: {why}")))
}

/// Reads the `DeleteOptions` from the body, and takes any missing options from the query.
fn delete_options(call: &mut Call, media_type: &str, body: &[u8]) -> Result<Value> {
    let mut options = if body.is_empty() { json!({}) } else { decode(media_type, body)? };

    if !call.query.get("gracePeriodSeconds").is_empty() {
        options.fill("gracePeriodSeconds", call.query.number("gracePeriodSeconds")?);
    }
    options.fill("propagationPolicy", call.query.get("propagationPolicy"));

    // `Call::is_dry_run` looks only at the query.
    if !options.items("dryRun").is_empty() {
        call.query.set("dryRun", "All");
    }
    Ok(options)
}

/// Like [`execute`], with the faults that a test injects before and after the write.
async fn execute_with_faults(api: &ApiServer, call: &Call, verb: &str, write: Write) -> Result<(u16, Value)> {
    let pending = api.faults.before_write(api, call, verb, &write).await?;
    let outcome = execute(api, call, write).await;
    api.faults.after_write(pending, &outcome).await?;
    outcome
}

/// Performs a write, and returns the status code and the body of its response.
async fn execute(api: &ApiServer, call: &Call, write: Write) -> Result<(u16, Value)> {
    match write {
        Write::Create(body) => {
            let created = match &*call.subresource {
                "binding" => api.bind(call, &body).await.map(|()| status::success()),
                "eviction" => api.evict(call, &body).await.map(|()| status::success()),
                "token" => api.request_token(call, body).await,
                _ => api.create(call, body).await,
            };
            Ok((201, created?))
        }
        Write::Update(patch) => {
            let updated = api.update(call, &patch).await?;
            let code = if updated.is_created { 201 } else { 200 };
            Ok((code, updated.object))
        }
        Write::Delete(options) => Ok((200, api.delete(call, &options).await?)),
    }
}
