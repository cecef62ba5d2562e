//! How the subcommands print their results and their errors.

use anyhow::Result;
use std::io::Write;
use std::process::ExitCode;

/// Writes to standard output. Unlike `print!`, it does not panic if the reader has closed the pipe, as `head` does.
pub(super) fn print(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Like [`print()`], with a line break at the end.
pub(super) fn print_line(line: impl std::fmt::Display) {
    print(&format!("{line}\n"));
}

/// Prints the error of a subcommand, if it has failed, and returns its exit code.
pub(super) fn exit_code(command: &str, result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("mechi {command}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the text or the error that a subcommand has returned, and returns its exit code.
pub(super) fn finish(command: &str, result: Result<String>) -> ExitCode {
    exit_code(command, result.map(|text| print(&text)))
}
