//! Kubernetes' objects in an etcd: their types and rules, their keys, and the cache that follows the store.
//!
//! In reading order: `limits` (every bound), `json` and `types` (Kubernetes' objects), `digest` (hashes), `identity`
//! (uids), `keys` (the layout of the store), `kv` (the store's interface, and the guards of every write), `format` (the
//! version of the stored data), `migrate` (from the first format), `objects` (the rules of every write), `cache` (a
//! local copy of the store), `queue` (the work queue), `elect` (leader election), `api` (typed reads and writes), `now`
//! (the time as an argument), `writes` and `finalize` (transactions from a cache), `released` (deprecated names).
//!
//! `mechi-controller` re-exports the visible modules. Hidden items serve the other crates of the control plane.

pub mod limits;
#[doc(hidden)]
pub mod json;
pub mod types;
#[doc(hidden)]
pub mod digest;
pub mod identity;
pub mod keys;
pub mod kv;
pub mod format;
pub mod migrate;
#[doc(hidden)]
pub mod rules;
pub mod cache;
pub mod queue;
pub mod elect;
pub mod client;
mod now;
#[doc(hidden)]
pub mod writes;
#[doc(hidden)]
pub mod finalize;
mod released;

pub use client as api;
pub use now::Now;
#[doc(hidden)]
pub use rules as objects;
