//! The simulated clients: their operations, the generator of their requests, and watchers.

pub(crate) mod operation;
pub(crate) mod workload;
pub(crate) mod watcher;
