//! Failures as Kubernetes' `Status` objects, with its codes, reasons and messages.

use super::resources::Resource;
use crate::json::Json;
use crate::kv;
use crate::rules::FieldError;
use serde_json::{Value, json};

pub type Result<T> = std::result::Result<T, Status>;

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    pub code: u16,
    pub reason: String,
    pub message: String,
    pub details: Value,
}

impl Status {
    pub fn new(code: u16, reason: &str, message: impl Into<String>) -> Self {
        Self { code, reason: reason.to_owned(), message: message.into(), details: Value::Null }
    }

    /// Adds the causes from which a program can tell what is wrong.
    pub fn with_causes(mut self, causes: Vec<Value>) -> Self {
        self.details.set("causes", causes);
        self
    }

    /// Names the object of the request in the details.
    pub fn about(mut self, group: &str, kind: &str, name: &str) -> Self {
        for (field, value) in [("group", group), ("kind", kind), ("name", name)] {
            self.details.set(field, Some(value).filter(|value| !value.is_empty()));
        }
        self
    }

    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    pub fn internal(why: impl std::fmt::Display) -> Self {
        Self::new(500, "InternalError", format!("Internal error occurred: {why}"))
    }

    pub fn too_large(message: String) -> Self {
        Self::new(413, "RequestEntityTooLarge", message)
    }

    pub fn no_such_path() -> Self {
        Self::new(404, "NotFound", "the server could not find the requested resource")
    }

    pub fn not_allowed() -> Self {
        Self::new(405, "MethodNotAllowed", "the server does not allow this method on the requested resource")
    }

    pub fn unknown_format(accepted: &[&str]) -> Self {
        let message = "the body of the request was in an unknown format - accepted media types include";
        Self::new(415, "UnsupportedMediaType", format!("{message}: {}", accepted.join(", ")))
    }

    fn of_object(code: u16, reason: &str, resource: &Resource, name: &str, text: &str) -> Self {
        let message = format!("{} {name:?} {text}", resource.qualified());
        Self::new(code, reason, message).about(&resource.group, &resource.plural, name)
    }

    pub fn not_found(resource: &Resource, name: &str) -> Self {
        Self::of_object(404, "NotFound", resource, name, "not found")
    }

    pub fn already_exists(resource: &Resource, name: &str) -> Self {
        Self::of_object(409, "AlreadyExists", resource, name, "already exists")
    }

    pub fn forbidden(resource: &Resource, name: &str, why: &str) -> Self {
        Self::of_object(403, "Forbidden", resource, name, &format!("is forbidden: {why}"))
    }

    pub fn conflict(resource: &Resource, name: &str, why: &str) -> Self {
        let message = format!("Operation cannot be fulfilled on {} {name:?}: {why}", resource.qualified());
        Self::new(409, "Conflict", message).about(&resource.group, &resource.plural, name)
    }

    /// The object has changed since the client read it.
    pub fn modified(resource: &Resource, name: &str) -> Self {
        let why = "the object has been modified; please apply your changes to the latest version and try again";
        Self::conflict(resource, name, why)
    }

    /// The object has invalid fields. `errors` is not empty.
    pub fn invalid(resource: &Resource, name: &str, errors: &[FieldError]) -> Self {
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let summary = match &texts[..] {
            [only] => only.clone(),
            several => format!("[{}]", several.join(", ")),
        };
        let kind = format!("{}.{}", resource.kind, resource.group);
        let message = format!("{} {name:?} is invalid: {summary}", kind.trim_end_matches('.'));

        let causes = errors
            .iter()
            .map(|error| json!({"reason": error.reason(), "field": error.path, "message": error.message()}))
            .collect();
        Self::new(422, "Invalid", message).about(&resource.group, &resource.kind, name).with_causes(causes)
    }

    pub fn to_json(&self) -> Value {
        let mut status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure"});
        status.set("message", &*self.message);
        status.set("reason", Some(&*self.reason).filter(|reason| !reason.is_empty()));
        status.set("details", self.details.clone());
        status.set("code", self.code);
        status
    }
}

/// The answer to a request that has no object to return.
pub fn success() -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"})
}

impl From<kv::Error> for Status {
    fn from(error: kv::Error) -> Self {
        match error {
            kv::Error::Compacted(_) => Self::new(410, "Expired", format!("too old resource version: {error}")),
            kv::Error::Unknown(_) => Self::new(504, "Timeout", error.to_string()),
            kv::Error::Refused(why) => Self::bad_request(why),
            kv::Error::Unavailable(_) | kv::Error::LeaseNotFound => {
                Self::new(503, "ServiceUnavailable", error.to_string())
            }
        }
    }
}
