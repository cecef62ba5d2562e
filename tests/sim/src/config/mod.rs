//! The configuration of a run: the options that its seed draws, and the plan that leaves parts of it out.

pub(crate) mod fault_kind;
pub(crate) mod options;
pub(crate) mod number_set;
pub(crate) mod plan;
