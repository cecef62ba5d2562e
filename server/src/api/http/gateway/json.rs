//! Answers and errors as JSON, in etcd's form.

use bytes::Bytes;
use http::StatusCode;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::json;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// Translates an answer: with the field names of the `.proto` files, 64-bit numbers as strings, and without zeros.
pub fn from_protobuf(kind: MessageDescriptor, message: Bytes) -> Result<String, Status> {
    let translate = || {
        let mut out = serde_json::Serializer::new(Vec::new());
        DynamicMessage::decode(kind, message)?
            .serialize_with_options(&mut out, &SerializeOptions::new().use_proto_field_name(true))?;
        anyhow::Ok(String::from_utf8(out.into_inner())?)
    };
    translate().map_err(|error| Status::internal(format!("encode the response as JSON: {error}")))
}

/// The error of a call with one answer. Clients of etcd up to 3.5 read `error`, later ones `message`.
pub(super) fn error(status: &Status) -> String {
    let mut error = json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() });
    let violation = status.get_details_quota_failure().and_then(|mut failure| failure.violations.pop());
    if let Some((violation, delay)) = violation.zip(status.get_details_retry_info().and_then(|info| info.retry_delay)) {
        let violations = [json!({ "subject": violation.subject, "description": violation.description })];
        error["details"] = json!([
            { "@type": "type.googleapis.com/google.rpc.QuotaFailure", "violations": violations },
            { "@type": "type.googleapis.com/google.rpc.RetryInfo", "retry_delay": format!("{}s", delay.as_secs_f64()) },
        ]);
    }
    error.to_string()
}

/// One answer of a stream, or its error with the fields of all versions of etcd.
pub(super) fn item(answer: &Result<String, Status>) -> String {
    match answer {
        Ok(message) => format!(r#"{{"result":{message}}}"#),
        Err(status) => {
            let (code, http) = (status.code() as i32, http_status(status.code()));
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
        let text = error(&Status::with_error_details(tonic::Code::ResourceExhausted, "too many requests", details));
        let details = &serde_json::from_str::<serde_json::Value>(&text).unwrap()["details"];
        assert_eq!(details[0]["violations"], json!([{ "subject": "ann", "description": "8 lists wait" }]));
        assert_eq!(details[1]["retry_delay"], "0.25s");
    }
}
