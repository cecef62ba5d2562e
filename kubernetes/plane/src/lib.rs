//! Runs the parts of the control plane in a process: on a store, or in memory as a test bed.
//!
//! | job | modules |
//! | --- | --- |
//! | connect to the store | `store`, `migrate` |
//! | take part in an election, and run a role as its leader | `election`, `replica` |
//! | choose the controllers, and write their events | `selection`, `events` |
//! | simulate nodes | `nodes`, with `shape` and `journal` |
//! | check the store's history | `audit` |
//! | run a whole control plane | `local` in one process, `demo` in several |
//! | search for an operator's bugs | `explore` |
//! | log and bound all that | `log`, `panics`, `address`, `limits` |
#![allow(missing_docs, reason = "clap would print the comment of a struct of flags as help")]
#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod address;
pub mod limits;
pub mod log;
mod panics;
pub mod store;
pub mod migrate;
pub mod election;
pub mod replica;
pub mod selection;
pub mod nodes;
pub mod shape;
pub mod journal;
pub mod events;
pub mod audit;
pub mod demo;
pub mod local;
pub mod explore;
#[cfg(test)]
mod tests;

pub use mechi_runtime::{http, metrics};

use mechi_apiserver::clock;
use std::sync::OnceLock;

/// The program's version, for the log. The program sets it, so that a new commit does not recompile this crate.
pub static VERSION: OnceLock<&str> = OnceLock::new();

/// The host name and the process id.
pub fn identity_of_process() -> String {
    format!("{}-{}", rustix::system::uname().nodename().to_string_lossy(), std::process::id())
}
