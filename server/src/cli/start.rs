//! Starts a member: sets up logging, and runs it or reports why it cannot start.

use super::action::Action;
use super::local;
use crate::allocator;
use crate::config::notice::Notice;
use crate::config::{self, Config, Log};
use crate::telemetry::logs;
use crate::{fatal, run};
use std::io::Write;
use std::process::ExitCode;

/// etcd's exit code for a malformed flag.
pub(super) const USAGE: u8 = 2;

/// Does what a member's flags ask for; returns the process's exit code.
pub(super) fn perform(action: anyhow::Result<Action>) -> ExitCode {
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
    fatal::install();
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
