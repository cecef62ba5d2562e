//! The rules for objects of every kind, as pure functions of JSON. The API server, the typed client and the controllers
//! all write through them, so an object obeys the same rules whoever writes it.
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
//! `status` and `field_error` have the errors, and `table` reads the text files of defaults and validation. `fixed`,
//! `conditions`, `quantities` and `schedule` hold what the API server and the controllers must agree on.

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

/// The path of the seconds for which a terminating pod may still run.
pub const GRACE: &str = "metadata.deletionGracePeriodSeconds";

/// Gives an object its defaults, and the form in which Go writes it. Idempotent.
pub fn complete(resource: &Resource, object: &mut Value) {
    schema::decode::complete(resource.schema(), object);
    defaults::fill(resource.builtin_kind(), object);
}

/// Like [`complete`], for an object from the store, which a built-in controller may have written.
pub fn complete_stored(resource: &Resource, object: &mut Value) {
    complete(resource, object);
    if resource.builtin_kind() == "Pod" {
        prepare::complete_pod(object);
    }
}
