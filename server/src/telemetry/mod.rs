//! What an operator sees of a member: log lines, metrics, traces, and the facts of its report.

pub mod logs;
pub mod activity;
pub mod clients;
pub mod troubles;
pub mod metrics;
pub mod gauges;
pub mod traces;
pub mod status;
