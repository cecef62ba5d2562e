//! Crash images of a whole member: its WAL, real snapshots, and a database that a power cut damages.

mod program;
mod process;
mod view;
mod run;
mod check;

pub(crate) use check::check_program;
pub(crate) use program::Program;
