//! Injects faults: draws one after the other, applies it to the processes, the network or a disk, and ends it later.
//!
//! Faults overlap. Each fault has a number. Links, disks and clocks store a fault's effects under that number, so that
//! ending one fault leaves the others in place. A fault is *effective* once it has affected a member, and a run
//! continues until enough faults have been effective.
//!
//! A new kind needs a variant of `FaultKind` and an arm in `World::inject`, and must call `mark_effective` when it
//! affects a member.

mod schedule;
mod process;
mod network;
mod disk;
mod begin;
mod end;

pub use schedule::Fault;
pub(crate) use schedule::{EFFECTIVE_FAULTS_MIN, FaultSchedule};
