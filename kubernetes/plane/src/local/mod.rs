//! A whole control plane in this process: the API, controllers, a scheduler and simulated nodes.
//!
//! | job | modules |
//! | --- | --- |
//! | shape a control plane, and start its roles | `flags`, `roles` |
//! | run it in memory, and audit it | `in_memory`, `history` |
//! | run it on a real store | `durable`, `members`, `files` |
//! | the commands | `up`, `envtest`, and `remote` for `failing`, `advance` and `kill-node` |

mod flags;
mod roles;
mod history;
mod in_memory;
mod durable;
mod members;
pub(crate) mod files;
pub mod up;
pub mod envtest;
pub mod remote;

pub(crate) use durable::Durable;
pub use flags::Nodes;
pub(crate) use in_memory::Plane;
pub(crate) use members::Members;
