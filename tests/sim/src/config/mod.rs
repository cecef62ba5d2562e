//! The configuration of a run: the options that are drawn from its seed, and a plan that can omit some of its faults
//! and operations.

pub(crate) mod fault_kind;
pub(crate) mod options;
pub(crate) mod number_set;
pub(crate) mod plan;
