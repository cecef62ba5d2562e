//! The rules for objects of every kind, as pure functions of JSON: schemas, defaults, validation, and the transactions
//! of creations, updates and deletions. The API server, the typed `api`, and the garbage collector all write through
//! them.
//!
//! In reading order: `field_error`, `names`, `schema`, `resources`, `status`, `quantities`, `table`, `defaults`,
//! `prepare`, `account`, `validate`, `write`, `delete`.
#![cfg_attr(not(feature = "api-server"), allow(dead_code, reason = "only the API server needs some of it"))]

pub(crate) mod field_error;
pub mod names;
pub(crate) mod schema;
pub(crate) mod resources;
pub(crate) mod status;
pub(crate) mod quantities;
pub(crate) mod schedule;
mod table;
pub(crate) mod defaults;
pub(crate) mod prepare;
pub(crate) mod account;
pub(crate) mod priority;
pub(crate) mod pod_security;
pub(crate) mod validate;
pub(crate) mod write;
pub(crate) mod delete;

pub(crate) use field_error::FieldError;

use resources::Resource;
use serde_json::Value;

/// The finalizers of an object.
pub(crate) const FINALIZERS: &str = "metadata.finalizers";

/// For how many seconds a terminating pod may still run.
pub(crate) const GRACE: &str = "metadata.deletionGracePeriodSeconds";

/// Gives an object its defaults, and the form in which Go writes it. Idempotent.
pub(crate) fn complete(resource: &Resource, object: &mut Value) {
    schema::decode::complete(resource.schema(), object);
    defaults::fill(resource.builtin_kind(), object);
}

/// Like [`complete`], for an object from the store, which a built-in controller may have written.
pub(crate) fn complete_stored(resource: &Resource, object: &mut Value) {
    complete(resource, object);
    if resource.builtin_kind() == "Pod" {
        prepare::complete_pod(object);
    }
}
