//! Errors with Kubernetes' codes, reasons and messages.

use crate::keys::{Kind, ObjectKey};

pub use crate::rules::field_error::FieldError;

/// Why a request failed.
///
/// # Examples
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::{api::Api, kv::Local, types::pod::Pod};
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let status = Api::new(Local::new(1)).get::<Pod>("shop", "web").await.unwrap_err();
/// assert_eq!(status.reason, "NotFound");
/// assert_eq!(status.to_string(), r#"pods "web" not found"#);
/// # });
/// # anyhow::Ok(())
/// ```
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

/// A kind with its group, as in messages about one object: `Deployment.apps`.
fn kind_with_group(kind: Kind) -> String {
    let group = if kind.api_version() == "v1" { "" } else { ".apps" };
    format!("{}{group}", kind.name())
}

/// Formats an object's resource and name for an error message: `deployments.apps "web"`.
fn resource_and_name(key: &ObjectKey) -> String {
    format!("{} {:?}", key.kind.qualified(), key.name())
}

impl Status {
    fn new(code: u16, reason: &'static str, message: String) -> Self {
        Self { code, reason, message }
    }

    /// The object does not exist.
    pub fn not_found(key: &ObjectKey) -> Self {
        Self::new(404, "NotFound", format!("{} not found", resource_and_name(key)))
    }

    /// An object of this name exists already.
    pub fn already_exists(key: &ObjectKey) -> Self {
        Self::new(409, "AlreadyExists", format!("{} already exists", resource_and_name(key)))
    }

    /// The object changed since it was read.
    pub fn conflict(key: &ObjectKey) -> Self {
        let object = resource_and_name(key);
        let why = "the object has been modified; please apply your changes to the latest version and try again";
        Self::new(409, "Conflict", format!("Operation cannot be fulfilled on {object}: {why}"))
    }

    /// The object's namespace is terminating.
    pub fn terminating(key: &ObjectKey) -> Self {
        let namespace = key.namespace();
        let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
        Self::new(403, "Forbidden", format!("{} is forbidden: {why}", resource_and_name(key)))
    }

    /// The object has invalid fields. `errors` is not empty.
    pub fn invalid(key: &ObjectKey, errors: &[FieldError]) -> Self {
        let mut distinct: Vec<String> = Vec::new();
        for error in errors.iter().map(FieldError::to_string) {
            if !distinct.contains(&error) {
                distinct.push(error);
            }
        }

        let summary = match &distinct[..] {
            [only] => only.clone(),
            several => format!("[{}]", several.join(", ")),
        };
        Self::new(422, "Invalid", format!("{} {:?} is invalid: {summary}", kind_with_group(key.kind), key.name()))
    }

    /// The request's object cannot be parsed.
    pub fn unreadable(kind: Kind, why: &str) -> Self {
        let name = kind.name();
        Self::new(400, "BadRequest", format!("{name} in version \"v1\" cannot be handled as a {name}: {why}"))
    }

    /// The stored object cannot be parsed. It can only be deleted.
    pub fn corrupt(key: &ObjectKey, why: &str) -> Self {
        let object = resource_and_name(key);
        Self::new(500, "StorageReadError", format!("{object} cannot be read from {key}, only deleted: {why}"))
    }

    /// A strictly parsed object has fields that Kubernetes does not know.
    pub fn unknown_fields(kind: Kind, paths: &[String]) -> Self {
        let errors: Vec<String> = paths.iter().map(|path| format!("unknown field {path:?}")).collect();
        Self::unreadable(kind, &format!("strict decoding error: {}", errors.join(", ")))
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

impl From<crate::rules::status::Status> for Status {
    fn from(status: crate::rules::status::Status) -> Self {
        // This type's reason is a static string, so the reasons that the rules can return are listed here.
        const REASONS: [&str; 6] =
            ["BadRequest", "Forbidden", "NotFound", "Conflict", "RequestEntityTooLarge", "Invalid"];
        let reason = REASONS.into_iter().find(|reason| *reason == status.reason);
        Self::new(status.code, reason.unwrap_or("InternalError"), status.message)
    }
}
