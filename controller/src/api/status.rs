//! Errors with Kubernetes' codes, reasons and messages.

use crate::keys::{Kind, ObjectKey};
use std::fmt;

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// The HTTP status code.
    pub code: u16,
    /// The reason, for programs.
    pub reason: &'static str,
    /// The message, for users.
    pub message: String,
}

/// What is wrong with a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// The field's path.
    pub path: String,
    what: What,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum What {
    Required(String),
    Invalid(String, String),
    Unsupported(String, Vec<String>),
    Duplicate(String),
    Forbidden(String),
    TooLong(usize),
    /// A reason and a message.
    Other(&'static str, String),
}

impl FieldError {
    /// The field is missing.
    pub fn required(path: impl Into<String>, detail: &str) -> Self {
        Self { path: path.into(), what: What::Required(detail.to_owned()) }
    }

    /// The value, printed as Go prints it, is invalid.
    pub fn invalid(path: impl Into<String>, value: impl fmt::Display, detail: &str) -> Self {
        Self { path: path.into(), what: What::Invalid(value.to_string(), detail.to_owned()) }
    }

    /// The value is not one of `known`.
    pub fn unsupported(path: impl Into<String>, value: &str, known: &[&str]) -> Self {
        let known = known.iter().map(|&known| known.to_owned()).collect();
        Self { path: path.into(), what: What::Unsupported(value.to_owned(), known) }
    }

    /// The value occurs twice.
    pub fn duplicate(path: impl Into<String>, value: &str) -> Self {
        Self { path: path.into(), what: What::Duplicate(value.to_owned()) }
    }

    /// The field may not be set, or not be changed.
    pub fn forbidden(path: impl Into<String>, detail: &str) -> Self {
        Self { path: path.into(), what: What::Forbidden(detail.to_owned()) }
    }

    /// The value has more than `most` bytes.
    pub fn too_long(path: impl Into<String>, most: usize) -> Self {
        Self { path: path.into(), what: What::TooLong(most) }
    }

    /// An error with a message of another form.
    pub fn other(path: impl Into<String>, reason: &'static str, message: String) -> Self {
        Self { path: path.into(), what: What::Other(reason, message) }
    }

    /// The reason, for programs.
    pub fn reason(&self) -> &'static str {
        match self.what {
            What::Required(_) => "FieldValueRequired",
            What::Invalid(..) => "FieldValueInvalid",
            What::Unsupported(..) => "FieldValueNotSupported",
            What::Duplicate(_) => "FieldValueDuplicate",
            What::Forbidden(_) => "FieldValueForbidden",
            What::TooLong(_) => "FieldValueTooLong",
            What::Other(reason, _) => reason,
        }
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.path;
        match &self.what {
            What::Required(detail) if detail.is_empty() => write!(f, "{path}: Required value"),
            What::Required(detail) => write!(f, "{path}: Required value: {detail}"),
            What::Invalid(value, detail) => write!(f, "{path}: Invalid value: {value}: {detail}"),
            What::Unsupported(value, known) => {
                let known: Vec<String> = known.iter().map(|known| format!("{known:?}")).collect();
                write!(f, "{path}: Unsupported value: {value:?}: supported values: {}", known.join(", "))
            }
            What::Duplicate(value) => write!(f, "{path}: Duplicate value: {value:?}"),
            What::Forbidden(detail) => write!(f, "{path}: Forbidden: {detail}"),
            What::TooLong(most) => write!(f, "{path}: Too long: may not be more than {most} bytes"),
            What::Other(_, message) => write!(f, "{path}: {message}"),
        }
    }
}

/// A kind with its group, as in messages about one object: `Deployment.apps`.
fn grouped(kind: Kind) -> String {
    let group = if kind.api_version() == "v1" { "" } else { ".apps" };
    format!("{}{group}", kind.name())
}

impl Status {
    fn new(code: u16, reason: &'static str, message: String) -> Self {
        Self { code, reason, message }
    }

    /// The object does not exist.
    pub fn not_found(key: &ObjectKey) -> Self {
        Self::new(404, "NotFound", format!("{} {:?} not found", key.kind.qualified(), key.name()))
    }

    /// An object of this name exists already.
    pub fn already_exists(key: &ObjectKey) -> Self {
        Self::new(409, "AlreadyExists", format!("{} {:?} already exists", key.kind.qualified(), key.name()))
    }

    /// The object changed since it was read.
    pub fn conflict(key: &ObjectKey) -> Self {
        let (what, name) = (key.kind.qualified(), key.name());
        let why = "the object has been modified; please apply your changes to the latest version and try again";
        Self::new(409, "Conflict", format!("Operation cannot be fulfilled on {what} {name:?}: {why}"))
    }

    /// The object's namespace is terminating.
    pub fn terminating(key: &ObjectKey) -> Self {
        let (what, name, namespace) = (key.kind.qualified(), key.name(), key.namespace());
        let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
        Self::new(403, "Forbidden", format!("{what} {name:?} is forbidden: {why}"))
    }

    /// The object has invalid fields. `errors` is not empty.
    pub fn invalid(key: &ObjectKey, errors: &[FieldError]) -> Self {
        let mut texts: Vec<String> = Vec::new();
        for error in errors.iter().map(FieldError::to_string) {
            if !texts.contains(&error) {
                texts.push(error);
            }
        }
        let texts = if let [one] = &texts[..] { one.clone() } else { format!("[{}]", texts.join(", ")) };
        Self::new(422, "Invalid", format!("{} {:?} is invalid: {texts}", grouped(key.kind), key.name()))
    }

    /// The request's object cannot be parsed.
    pub fn unreadable(kind: Kind, why: &str) -> Self {
        let (name, version) = (kind.name(), "v1");
        Self::new(400, "BadRequest", format!("{name} in version {version:?} cannot be handled as a {name}: {why}"))
    }

    /// The stored object cannot be parsed. It can only be deleted.
    pub fn corrupt(key: &ObjectKey, why: &str) -> Self {
        let (what, name) = (key.kind.qualified(), key.name());
        Self::new(500, "StorageReadError", format!("{what} {name:?} cannot be read from {key}, only deleted: {why}"))
    }

    /// A strictly parsed object has fields that Kubernetes does not know.
    pub fn unknown_fields(kind: Kind, paths: &[String]) -> Self {
        let texts: Vec<String> = paths.iter().map(|path| format!("unknown field {path:?}")).collect();
        let (name, texts) = (kind.name(), texts.join(", "));
        Self::new(
            400,
            "BadRequest",
            format!("{name} in version \"v1\" cannot be handled as a {name}: strict decoding error: {texts}"),
        )
    }

    /// The store did not answer, or the outcome of a write is unknown.
    pub fn unavailable(why: &str) -> Self {
        Self::new(503, "ServiceUnavailable", why.to_owned())
    }

    /// The object is too large.
    pub fn too_large(why: String) -> Self {
        Self::new(413, "RequestEntityTooLarge", why)
    }
}
