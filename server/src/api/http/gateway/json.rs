//! Writes responses and errors as JSON, in etcd's form.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::StatusCode;
use mechi_core::types::record::Fields;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::{Value, json};
use std::fmt::Write;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// Translates a response. Fields have their names from the `.proto` files, 64-bit numbers become strings, and fields
/// with their default value are left out.
pub fn from_protobuf(message_type: MessageDescriptor, message: Bytes) -> Result<String, Status> {
    serialize(message_type, message).map_err(|error| Status::internal(format!("encode the response as JSON: {error}")))
}

fn serialize(message_type: MessageDescriptor, message: Bytes) -> anyhow::Result<String> {
    let message = DynamicMessage::decode(message_type, message)?;

    let mut serializer = serde_json::Serializer::new(Vec::new());
    message.serialize_with_options(&mut serializer, &SerializeOptions::new().use_proto_field_name(true))?;
    Ok(String::from_utf8(serializer.into_inner())?)
}

/// Appends what [`from_protobuf`] gives for a key-value. Long lists consist of these, and reflection would take most of
/// their time.
pub(super) fn push_key_value(wire: &[u8], text: &mut String) -> Result<(), Status> {
    let kv = Fields::decode(wire).ok_or_else(|| Status::internal("encode the response as JSON: a malformed key"))?;
    let push_bytes = |text: &mut String, name: &str, bytes: &[u8]| {
        if !bytes.is_empty() {
            text.extend(["\"", name, "\":\""]);
            BASE64_STANDARD.encode_string(bytes, text);
            text.push_str("\",");
        }
    };
    let push_number = |text: &mut String, name: &str, number: i64| {
        if number != 0 {
            write!(text, r#""{name}":"{number}","#).expect("a string takes any text");
        }
    };

    text.push('{');
    push_bytes(text, "key", kv.key);
    push_number(text, "create_revision", kv.create_revision);
    push_number(text, "mod_revision", kv.mod_revision);
    push_number(text, "version", kv.version);
    push_bytes(text, "value", kv.value);
    push_number(text, "lease", kv.lease);
    text.truncate(text.trim_end_matches(',').len());
    text.push('}');
    Ok(())
}

/// The error of a unary call. The text is included twice, because clients of etcd up to 3.5 read `error`, and later
/// clients read `message`.
pub(super) fn unary_error(status: &Status) -> String {
    let mut error = json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() });
    if let Some(details) = overload_details(status) {
        error["details"] = details;
    }
    error.to_string()
}

/// The limit that was hit and the time until a retry, if `status` has both.
fn overload_details(status: &Status) -> Option<Value> {
    let violation = status.get_details_quota_failure()?.violations.pop()?;
    let delay = status.get_details_retry_info()?.retry_delay?;

    let violations = [json!({ "subject": violation.subject, "description": violation.description })];
    Some(json!([
        { "@type": "type.googleapis.com/google.rpc.QuotaFailure", "violations": violations },
        { "@type": "type.googleapis.com/google.rpc.RetryInfo", "retry_delay": format!("{}s", delay.as_secs_f64()) },
    ]))
}

/// Formats one item of a stream: either a response, which is already JSON, or an error. An error includes every field
/// that any version of etcd sends.
pub(super) fn stream_item(response: &Result<String, Status>) -> String {
    match response {
        Ok(message) => format!(r#"{{"result":{message}}}"#),
        Err(status) => {
            let code = status.code() as i32;
            let http = http_status(status.code());
            let error = json!({
                "code": code,
                "message": status.message(),
                "grpc_code": code,
                "http_code": http.as_u16(),
                "http_status": http.canonical_reason(),
            });
            json!({ "error": error }).to_string()
        }
    }
}

/// The HTTP status for a gRPC code.
pub(super) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_its_limit_and_a_retry_time() {
        let mut details = tonic_types::ErrorDetails::with_retry_info(Some(std::time::Duration::from_millis(250)));
        details.add_quota_failure_violation("ann", "8 lists wait");
        let text =
            unary_error(&Status::with_error_details(tonic::Code::ResourceExhausted, "too many requests", details));
        let details = &serde_json::from_str::<serde_json::Value>(&text).unwrap()["details"];
        assert_eq!(details[0]["violations"], json!([{ "subject": "ann", "description": "8 lists wait" }]));
        assert_eq!(details[1]["retry_delay"], "0.25s");
    }
}
