//! The `mechi` program: its subcommands, and the start of a member.

pub mod commands;
pub mod action;
mod output;
mod preflight;
mod start;
mod completion;
pub mod local;
pub mod dump;
pub mod export;
pub mod certs;
pub mod join;
pub mod config;
pub mod import;
mod backup_listing;
pub mod backup;
pub mod prepare;
pub mod recover;

mod downgrade;

use crate::allocator;
use crate::telemetry::logs;
use std::process::ExitCode;

/// Runs the program, and returns its exit code. The binary itself declares the global allocator. `version` is
/// `VERSION+COMMIT`.
pub fn main(version: &'static str) -> ExitCode {
    crate::config::help::Build::set(version);
    // The memory limit is not known yet (0). A member configures the allocator again once it has read its flags.
    allocator::configure(0);
    restore_process_name();

    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let code = commands::run(&args);
    logs::flush();
    code
}

/// Restores the process name after a restart through `/proc/self/exe`, which is used when an upgrade has replaced the
/// binary. Linux then names the process `exe`, and `pgrep` and the journal would show that name.
fn restore_process_name() {
    const NAME: &str = "/proc/self/comm";
    let program = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if let Some(name) = program.file_name()
        && std::fs::read(NAME).is_ok_and(|current| current == b"exe\n")
    {
        // Ignore a failure, since the name is only cosmetic.
        let _ = std::fs::write(NAME, name.as_encoded_bytes());
    }
}
