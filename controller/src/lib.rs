//! A thin, Kubernetes-like control plane on top of any etcd: objects, controllers, a scheduler, simulated nodes, an
//! auditor.
//!
//! Apart from `apiserver` and the stores in `kv`, the library does no I/O and reads no clock. Each part returns the
//! request that it wants to send to the store, and receives the response and the time as arguments, so a simulation can
//! delay, lose or repeat any of them.
//!
//! In reading order: `limits` (every bound), `json` and `types` (Kubernetes' objects), `digest` (hashes), `identity`
//! (uids), `keys` (the layout of the store), `kv` (the store's interface, and the guards of every write), `format` (the
//! version of the stored data), `migrate` (from the first format), `objects` (the rules of every write), `cache` (a
//! local copy of the store), `queue` (the work queue), `elect` (leader election), `api` (typed reads and writes),
//! `control` (the controllers), `events` (Kubernetes events), `sched` (the scheduler), `fake` (simulated nodes), `audit`
//! (checks every revision of the history), `apiserver` (Kubernetes' API), `released` (deprecated names).

pub mod limits;
#[doc(hidden)]
pub mod json;
pub mod types;
mod digest;
pub mod identity;
pub mod keys;
pub mod kv;
pub mod format;
pub mod migrate;
mod objects;
pub mod cache;
pub mod queue;
pub mod elect;
pub mod api;
pub mod control;
pub mod events;
pub mod sched;
pub mod fake;
pub mod audit;
#[cfg(feature = "api-server")]
pub mod apiserver;
mod released;
