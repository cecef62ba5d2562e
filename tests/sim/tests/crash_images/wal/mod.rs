//! Crash images of the WAL alone, with conflicting entries and tiny snapshots.

mod files;
mod program;
mod run;
mod check;

pub(crate) use check::{check_image, check_program, check_recovered};
pub(crate) use files::recover;
pub(crate) use program::Program;
pub(crate) use run::Run;
