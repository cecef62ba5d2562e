//! The loop that runs a controller on an etcd, whatever its objects are.
//!
//! | module | content |
//! | --- | --- |
//! | `limits`, `keys` | every bound, and prefixes of keys |
//! | `kv`, `host` | the interfaces of the store and of the machine, which a simulation replaces |
//! | `reflector`, `queue`, `work`, `elect` | caches, queues, recorded reads and elections; none does I/O |
//! | `metrics`, `http` | Prometheus' metrics |
//! | `watcher`, `role`, `replica` | the loop: it follows the store, and lets a role act while it leads |
//! | `simulation` | runs that loop on simulated time, under faults |

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod limits;
pub mod keys;
pub mod kv;
pub mod host;
pub mod reflector;
pub mod queue;
pub mod work;
pub mod elect;
pub mod metrics;
pub mod http;
pub mod watcher;
pub mod role;
pub mod replica;
pub mod simulation;
