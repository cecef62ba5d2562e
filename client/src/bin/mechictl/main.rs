//! `mechictl`: etcdctl's commands for Mechi and etcd. When run under the name `etcdctl`, the program behaves exactly
//! like etcdctl.
//!
//! In reading order: `cli` (finds the command and parses its flags), `ignored` (refuses flags without effect),
//! `commands` (send the requests), `printers` (format the responses), `go` (formats of Go's standard library). The
//! commands that examine a cluster share `survey` (asks all members) and `finding` (what they conclude).

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

mod call;
mod cli;
mod commands;
mod decode;
mod exit;
mod failures;
mod finding;
mod go;
mod ignored;
mod limits;
mod log;
mod output;
mod password;
mod printers;
mod program;
mod quoting;
mod recipes;
mod secret;
mod session;
mod style;
mod survey;

use crate::call::Call;
use crate::cli::command::Action;
use crate::cli::flags::{Flags, Malformed};
use crate::cli::table::HELP_FLAG;
use crate::cli::{complete, environment, find, usage};
use crate::commands::doctor::explain;
use crate::exit::{ERROR, Exit};
use crate::output::{complain, out};
use crate::program::Program;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::sync::Arc;

/// Two threads suffice: only `check` sends many concurrent requests, and its speed is limited by the server.
const WORKER_THREADS: usize = 2;

fn main() -> ExitCode {
    let words: Vec<Vec<u8>> = std::env::args_os().map(OsStringExt::into_vec).collect();
    let program = Arc::new(Program::called(std::env::args_os().next().as_deref()));

    match run(&program, words) {
        Ok(()) => ExitCode::SUCCESS,
        Err(exit) => {
            print_error(&program, &exit);
            ExitCode::from(exit.code)
        }
    }
}

fn print_error(program: &Program, exit: &Exit) {
    let Some(message) = &exit.message else { return };

    // The message may quote text from a server or a file. Escape it, so that it cannot send control sequences to the
    // terminal.
    let message = if program.imitates_etcdctl() { message.clone() } else { quoting::escaped(message) };
    complain(&format!("{} {message}", style::error_label()));
}

/// Finds the command, parses its flags, and runs it or prints its help.
fn run(program: &Arc<Program>, mut words: Vec<Vec<u8>>) -> Result<(), Exit> {
    refuse_other_apis(program)?;

    if let Some(first_arg) = words.get_mut(1) {
        // Treat `--version` as the command `version`, except when run as `etcdctl`, which has no such flag.
        if *first_arg == b"--version" && !program.imitates_etcdctl() {
            *first_arg = b"version".into();
        }
        if *first_arg == complete::COMMAND.as_bytes() {
            complete::print(program, &words[2..]);
            return Ok(());
        }
    }

    let args = words.get(1..).unwrap_or_default();
    let (path, rest) = find::find(program.root, program.name, args).map_err(|why| unknown_command(program, why))?;
    let command = *path.last().expect("the root is there");

    let mut flags = Flags::new(find::flags(&path));
    flags.parse(&rest).map_err(|Malformed(why)| malformed_flags(program, &path, why))?;

    match command.action {
        Some(action) if !flags.on(HELP_FLAG.name) => {
            run_in_runtime(action, Call::new(program.clone(), path, flags, words))
        }
        _ => {
            out(usage::usage(program, &path));
            Ok(())
        }
    }
}

fn run_in_runtime(action: Action, mut call: Call) -> Result<(), Exit> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .enable_all()
        .build()
        .map_err(|error| Exit::new(ERROR, format!("start the runtime: {error}")))?;

    let outcome = runtime.block_on(run_and_diagnose(action, &mut call));

    // Dropping the runtime would wait for a thread that reads standard input, which may block for ever.
    runtime.shutdown_background();
    outcome
}

/// Runs a command. When run as `mechictl`, also prints a diagnosis if a call fails or takes long.
async fn run_and_diagnose(action: Action, call: &mut Call) -> Result<(), Exit> {
    if call.program.imitates_etcdctl() || action == Action::Doctor {
        return commands::run(action, call).await;
    }

    let waiting = tokio::spawn(explain::slow_call(call.invocation.clone()));
    let ended = commands::run(action, call).await;
    waiting.abort();

    let Err(exit) = ended else { return Ok(()) };
    print_error(&call.program, &exit);
    explain::last_failure(&call.invocation).await;
    Err(Exit::silent(exit.code))
}

/// When run as `etcdctl`, fails if `ETCDCTL_API` is set to a version other than 3.
fn refuse_other_apis(program: &Program) -> Result<(), Exit> {
    if !program.imitates_etcdctl() {
        return Ok(());
    }

    match std::env::var(environment::API).as_deref() {
        Err(_) | Ok("" | "3") => Ok(()),
        Ok(other) => {
            complain(&format!("unsupported API version: {other}"));
            Err(Exit::silent(ERROR))
        }
    }
}

/// The exit for an unknown command. etcdctl prints this error twice.
fn unknown_command(program: &Program, why: String) -> Exit {
    if program.imitates_etcdctl() {
        complain(&format!("Error: {why}\nRun '{} --help' for usage.", program.name));
    }
    Exit::new(ERROR, why)
}

/// The exit for flags that cannot be parsed. etcdctl prints the whole help, and the error twice.
fn malformed_flags(program: &Program, path: &find::Path, why: String) -> Exit {
    if program.imitates_etcdctl() {
        out(usage::usage(program, path));
        complain(&format!("Error: {why}\n"));
        return Exit::new(ERROR, why);
    }

    let names: Vec<&str> = path.iter().map(|command| command.name).collect();
    Exit::new(ERROR, format!("{why}\nRun '{} --help' for usage.", names.join(" ")))
}
