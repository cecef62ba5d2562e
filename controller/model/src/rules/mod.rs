//! The rules for objects of every kind, as pure functions of JSON. The API server, the typed client and the controllers
//! all write through them, so the rules do not depend on the writer.
//!
//! A write passes these steps:
//!
//! | step | modules |
//! | --- | --- |
//! | find the resource and its schema | `resources`, `schema` |
//! | refuse wrong types, and drop unknown fields | `schema::decode` |
//! | fill in the defaults | `schema::decode`, `defaults` |
//! | admit a pod, which needs other objects | `account`, `priority`, `pod_security` |
//! | add what the server derives from the object | `prepare` |
//! | validate | `validate`, `names` |
//! | build the guarded transaction | `write`, `delete` |
//!
//! `status` and `field_error` define the errors. `table` parses the text files that list defaults and validation rules.
//! `fixed`, `conditions`, `quantities` and `schedule` contain constants and logic that the API server and the
//! controllers share.

pub mod field_error;
pub mod fixed;
pub mod names;
pub mod schema;
pub mod resources;
pub mod status;
pub mod conditions;
pub mod quantities;
pub mod schedule;
mod table;
pub mod defaults;
pub mod prepare;
pub mod account;
pub mod priority;
pub mod pod_security;
pub mod validate;
pub mod write;
pub mod delete;

pub use field_error::FieldError;

use resources::Resource;
use serde_json::Value;

/// The path of an object's finalizers.
pub const FINALIZERS: &str = "metadata.finalizers";

/// The path of a terminating object's grace period, in seconds.
pub const GRACE: &str = "metadata.deletionGracePeriodSeconds";

/// Fills in an object's defaults, and adds or drops empty fields as Go's JSON encoder would. Idempotent.
pub fn complete(resource: &Resource, object: &mut Value) {
    schema::decode::complete(resource.schema(), object);
    defaults::fill(resource.builtin_kind(), object);
}

/// Like [`complete`], for an object read from the store. Also adds the pod fields that our own controllers leave out.
pub fn complete_stored(resource: &Resource, object: &mut Value) {
    complete(resource, object);
    if resource.builtin_kind() == "Pod" {
        prepare::complete_pod(object);
    }
}
