//! Injects faults: draws one after the other, applies it to the processes, the network or a disk, and ends it later.
//!
//! Faults overlap. Each has a number, under which the affected parts keep its effects, so that its end undoes only
//! those. A fault is *effective* once a member has met it, and a run goes on until enough faults were.
//!
//! A new kind needs a variant of `FaultKind` and an arm in `World::inject`, and must call `mark_effective` when a
//! member meets it.

mod schedule;
mod process;
mod network;
mod disk;
mod begin;
mod end;

pub use schedule::Fault;
pub(crate) use schedule::{EFFECTIVE_FAULTS_MIN, FaultSchedule};
