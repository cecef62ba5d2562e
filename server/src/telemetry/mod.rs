//! What an operator sees of a member: log lines, metrics and traces.

pub mod logs;
pub mod metrics;
pub mod gauges;
pub mod traces;
pub mod status;
