//! Members in one process, each with its own runtime and port, so that one can be killed.

mod messages;
mod rig;
mod snapshots;
