//! The parts of every controller: the store's interface, the cache's reflector, the work queue and leader election.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod limits;
pub mod keys;
pub mod kv;
pub mod reflector;
pub mod queue;
pub mod elect;
