//! The `mechi` program without its allocator: reads the configuration, sets up logging, and starts.

use crate::cli::{certs, dump, import, join, local, recover};
use crate::config::notice::Notice;
use crate::config::{self, Action, Config, Log};
use crate::member::{allocator, run};
use crate::telemetry::logs;
use anyhow::Context;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

/// etcd's exit code for a malformed flag.
const USAGE: u8 = 2;

/// Does what the arguments and the environment ask for; returns the process's exit code.
pub fn run() -> ExitCode {
    allocator::configure(0);
    let text = |text: OsString| text.to_string_lossy().into_owned();
    let mut args: Vec<OsString> = std::env::args_os().skip(1).collect();
    if args.first().is_some_and(|first| first == "help") {
        // `mechi help import` is `mechi import --help`.
        args.remove(0);
        args.push("--help".into());
    }
    match args.split_first() {
        Some((first, args)) if first == "local" => return local::run(args),
        Some((first, args)) if first == "dump" => return dump::run(args),
        Some((first, args)) if first == "certs" => return certs::run(args),
        Some((first, args)) if first == "import" => return import::run(args),
        _ => {}
    }
    // Invalid UTF-8 becomes the replacement character, which is refused in every value.
    let args: Vec<String> = args.into_iter().map(text).collect();
    let env: Vec<(String, String)> = std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect();
    let action = match args.split_first() {
        Some((first, args)) if first == "config" => return config::show::run(args, &env),
        Some((first, args)) if first == "recover" => return recover::run(args, &env),
        Some((first, args)) if first == "join" => join::run(args, &env).context("mechi join"),
        _ => join::member_action(&args, &env).context("mechi"),
    };
    let action = match action {
        Ok(action) => action,
        Err(error) => {
            eprintln!("{error:#}");
            return ExitCode::FAILURE;
        }
    };
    local::child::follow_parent();
    match action {
        // A reader that closed the pipe, as `head` does, has seen enough.
        Action::Print(text) => {
            let _ = std::io::stdout().write_all(text.as_bytes());
            ExitCode::SUCCESS
        }
        Action::Usage(text) => {
            let _ = std::io::stderr().write_all(text.as_bytes());
            ExitCode::from(USAGE)
        }
        Action::Refuse(reasons, notices) => match open_log(&Log::default(), &notices) {
            Ok(()) => refused(&reasons),
            Err(code) => code,
        },
        Action::Run(config, notices) => {
            // Before there is a second thread.
            allocator::configure(config.memory_limit);
            open_log(&config.log, &notices).map_or_else(|code| code, |()| member(&config))
        }
    }
}

/// Sets up logging, and logs the notices from reading the configuration.
fn open_log(log: &Log, notices: &[Notice]) -> Result<(), ExitCode> {
    if let Err(error) = logs::install(log) {
        eprintln!("failed to open the log: {error:#}");
        return Err(ExitCode::FAILURE);
    }
    for notice in notices {
        // The log's fields have fixed names, so a notice's own go into one of them.
        let fields: Vec<String> = notice.fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let fields = (!fields.is_empty()).then(|| fields.join(" "));
        match notice.warning {
            true => tracing::warn!(fields, "{}", notice.message),
            false => tracing::info!(fields, "{}", notice.message),
        }
    }
    Ok(())
}

fn refused(reasons: &[String]) -> ExitCode {
    for reason in reasons {
        tracing::error!(error = reason, "failed to verify flags");
    }
    ExitCode::FAILURE
}

fn member(config: &Config) -> ExitCode {
    // Refuse to start if a requested failpoint cannot be set: the test would prove nothing.
    #[cfg(feature = "failpoints")]
    if let Err(error) = crate::failpoint::begin() {
        return refused(&[error.to_string()]);
    }
    config::startup::log(config);
    run::run(config)
}
