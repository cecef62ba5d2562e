//! The `mechi` program: its subcommands, and the start of a member.

pub mod commands;
pub mod action;
mod start;
mod completion;
pub mod local;
pub mod dump;
pub mod export;
pub mod certs;
pub mod config;
pub mod import;
pub mod backup;
pub mod prepare;
pub mod recover;
pub mod join;

use crate::allocator;
use crate::telemetry::logs;
use std::process::ExitCode;

/// The program without its allocator; returns the process's exit code. `version` is `VERSION+COMMIT`.
pub fn main(version: &'static str) -> ExitCode {
    crate::config::help::Build::set(version);
    allocator::configure(0);
    let code = commands::run(&std::env::args_os().skip(1).collect::<Vec<_>>());
    logs::flush();
    code
}
