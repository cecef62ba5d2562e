//! Decides whether a run has ended with the same objects as the runs without faults.
//!
//! Two correct runs never leave equal bytes. `state` therefore replaces each value that may differ by its meaning: a
//! uid by the object that has it, an observed generation by whether it is current. `expected` and `field` learn what
//! still varies between the runs without faults, and demand all that these runs agree on.

mod state;
mod difference;
mod naming;
mod field;
mod expected;
#[cfg(test)]
mod tests;

pub(crate) use difference::{Difference, places};
pub(crate) use expected::Expected;
pub(crate) use state::State;
