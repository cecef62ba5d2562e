//! The `mechi` program: its start, and its commands beside running a member.

pub mod program;
pub mod local;
pub mod dump;
pub mod certs;
pub mod import;
pub mod recover;
pub mod join;
