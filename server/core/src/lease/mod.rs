//! Lease deadlines on the leader. The replicated leases and their keys are in [`crate::apply::lease`].

pub mod deadlines;
pub mod lessor;
