//! `mechictl`: etcdctl's commands for Mechi and etcd. Called `etcdctl`, it behaves exactly like etcdctl.
//!
//! In reading order: `cli` (finds the command and parses its flags), `commands` (send the requests), `printers` (format
//! the responses), `go` (formats of Go's standard library).

mod call;
mod cli;
mod commands;
mod decode;
mod exit;
mod failures;
mod go;
mod limits;
mod log;
mod metrics;
mod output;
mod password;
mod printers;
mod program;
mod quoting;
mod recipes;
mod secret;
mod session;
mod style;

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

/// Few requests run concurrently, except for `check`, whose speed depends on the server.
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

    // It may repeat what a server or a file has said.
    let message = if program.is_etcdctl() { message.clone() } else { quoting::escaped(message) };
    complain(&format!("{} {message}", style::label("Error:", true)));
}

fn run(program: &Arc<Program>, mut words: Vec<Vec<u8>>) -> Result<(), Exit> {
    refuse_other_apis(program)?;
    // etcdctl has only the command.
    if let Some(word) = words.get_mut(1).filter(|word| *word == b"--version" && !program.is_etcdctl()) {
        *word = b"version".into();
    }
    if words.get(1).is_some_and(|word| word == complete::COMMAND.as_bytes()) {
        complete::print(program, &words[2..]);
        return Ok(());
    }
    let args = words.get(1..).unwrap_or_default();
    let (path, rest) = find::find(program.root, program.name, args).map_err(|why| {
        if program.is_etcdctl() {
            complain(&format!("Error: {why}\nRun '{} --help' for usage.", program.name));
        }
        Exit::new(ERROR, why)
    })?;
    let command = *path.last().expect("the root is there");
    let mut flags = Flags::new(find::flags(&path));
    if let Err(Malformed(why)) = flags.parse(&rest) {
        return Err(malformed(program, &path, why));
    }
    let Some(action) = command.action.filter(|_| !flags.on(HELP_FLAG.name)) else {
        out(usage::usage(program, &path));
        return Ok(());
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .enable_all()
        .build()
        .map_err(|error| Exit::new(ERROR, format!("start the runtime: {error}")))?;
    let mut call = Call::new(program.clone(), path, flags, words);
    let ended = runtime.block_on(run_and_diagnose(action, &mut call));
    // Does not wait for a thread that reads standard input, which may block for ever.
    runtime.shutdown_background();
    ended
}

/// Runs a command. As mechictl, it also says why a call has failed or takes long.
async fn run_and_diagnose(action: Action, call: &mut Call) -> Result<(), Exit> {
    if call.program.is_etcdctl() || action == Action::Doctor {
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

/// As etcdctl, refuses to run with `ETCDCTL_API` set to another version than 3.
fn refuse_other_apis(program: &Program) -> Result<(), Exit> {
    match std::env::var(environment::API).as_deref() {
        _ if !program.is_etcdctl() => Ok(()),
        Err(_) | Ok("" | "3") => Ok(()),
        Ok(other) => {
            complain(&format!("unsupported API version: {other}"));
            Err(Exit::silent(ERROR))
        }
    }
}

fn malformed(program: &Program, path: &find::Path, why: String) -> Exit {
    if program.is_etcdctl() {
        out(usage::usage(program, path));
        complain(&format!("Error: {why}\n"));
        return Exit::new(ERROR, why);
    }
    let names: Vec<&str> = path.iter().map(|command| command.name).collect();
    Exit::new(ERROR, format!("{why}\nRun '{} --help' for usage.", names.join(" ")))
}
