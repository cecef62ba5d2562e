//! The safety rules that are checked at every step of a run. Unlike a member, the checkers see the state of the whole
//! cluster.

pub(crate) mod wal;
pub(crate) mod raft;
