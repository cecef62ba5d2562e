//! The rules for objects of every kind, as pure functions of JSON: schemas, defaults, validation, and the transactions
//! of creations, updates and deletions. The API server, the typed `api`, and the garbage collector all write through
//! them.
//!
//! In reading order: `field_error`, `names`, `schema`, `resources`, `status`, `quantities`, `table`, `defaults`,
//! `prepare`, `account`, `validate`, `write`, `delete`.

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

/// The finalizers of an object.
pub const FINALIZERS: &str = "metadata.finalizers";

/// For how many seconds a terminating pod may still run.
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
