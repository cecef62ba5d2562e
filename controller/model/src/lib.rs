//! Kubernetes' objects in an etcd: their types and rules, their keys, and the cache that follows the store.
//!
//! The modules in reading order:
//!
//! | module | content |
//! | --- | --- |
//! | `limits` | every bound |
//! | `json`, `types` | an object as JSON, and as a struct |
//! | `digest`, `identity` | stable hashes, and uids |
//! | `keys`, `stamps` | the layout of the store, and the keys that guard lists |
//! | `format`, `migrate` | the version of the stored data, and the migration from the first one |
//! | `rules` | schemas, defaults and validation, which every write passes |
//! | `cache` | a copy of all objects, with the indexes that controllers need |
//! | `client` | reads and writes of structs |
//! | `now` | the time as an argument |
//! | `writes`, `finalize` | the transactions that controllers build from a cache |
//!
//! `mechi-controller` re-exports the visible modules, and `client` as `api`. Hidden items serve the other crates of the
//! control plane.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod limits;
#[doc(hidden)]
pub mod json;
pub mod types;
#[doc(hidden)]
pub mod digest;
pub mod identity;
pub mod keys;
#[doc(hidden)]
pub mod stamps;
pub mod format;
pub mod migrate;
#[doc(hidden)]
pub mod rules;
pub mod cache;
pub mod client;
mod now;
#[doc(hidden)]
pub mod writes;
#[doc(hidden)]
pub mod finalize;

pub use client as api;
pub use mechi_runtime::{elect, kv, queue};
pub use now::Now;
