//! The safety rules that are checked at every step of a run, from a view of all members that no member has.

pub(crate) mod wal;
pub(crate) mod raft;
