//! Decides whether a run has ended with the same objects as the runs without faults.
//!
//! Even two correct runs never leave identical objects. `state` therefore normalizes the values that may differ: a uid
//! becomes the name of its object, and an observed generation becomes "current" or "stale". `expected` and `field` then
//! learn what still varies between the runs without faults, and require everything else to match. A random value may
//! be anything, but `relations` requires it to stay a copy or a hash of another one.

mod state;
mod difference;
mod naming;
mod random_keys;
mod field;
mod group;
mod forms;
mod relations;
mod expected;
#[cfg(test)]
mod tests;

pub(crate) use difference::{Difference, places};
pub(crate) use expected::Expected;
pub(crate) use state::State;
