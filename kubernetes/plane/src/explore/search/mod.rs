//! The two ways to choose faults.
//!
//! `systematic` tries the `candidates` that fit the program's steps, one or two in a run, and ends with a `summary` and
//! its `coverage`. `seeds` injects many random faults in each run, and `shrink` finds those that matter.

mod candidates;
mod coverage;
mod summary;
pub(crate) mod systematic;
mod shrink;
pub(crate) mod seeds;
