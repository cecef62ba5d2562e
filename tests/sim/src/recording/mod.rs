//! The records of a run: the event log with its hash, and the trace for visualizing it. Neither influences the run.

pub(crate) mod event_log;
pub(crate) mod trace;
