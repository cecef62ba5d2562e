//! Histories of clients, a model of the store, and checkers that compare the two.
//!
//! Every test that judges a history or a watch uses it. It does no I/O of its own: callers pass open files.

pub mod limits;
pub mod verdict;
pub mod edn;
pub mod history;
pub mod model;
pub mod realtime;
pub mod revision;
pub mod set;
pub mod watch;
pub mod serializable;
pub mod lease;
pub mod lock;
pub mod hash;
pub mod stats;
pub mod logs;
pub mod judge;
pub mod timeline;

#[cfg(test)]
mod testing;
