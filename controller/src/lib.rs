//! A thin, Kubernetes-like control plane on top of any etcd: objects, controllers, a scheduler, simulated nodes, an
//! auditor.
//!
//! Apart from `apiserver` and the stores in `kv`, the library does no I/O and reads no clock. Each part returns the
//! request that it wants to send to the store, and receives the response and the time as arguments, so a simulation can
//! delay, lose or repeat any of them.
//!
//! This crate is the stable interface. It re-exports the crates below `controller/`, which are internal.

#[cfg(feature = "api-server")]
#[doc(inline)]
pub use mechi_apiserver as apiserver;
#[doc(hidden)]
pub use mechi_model::json;
#[doc(inline)]
pub use mechi_model::{api, cache, elect, format, identity, keys, kv, limits, migrate, queue, types};
#[doc(inline)]
pub use mechi_reconcile::{audit, control, events, fake, sched};
