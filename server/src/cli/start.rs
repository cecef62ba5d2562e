//! Starts a member: sets up logging, and runs it or reports why it cannot start.

use super::action::Action;
use super::{local, output, preflight};
use crate::allocator;
use crate::config::notice::Notice;
use crate::config::{self, Config, Log};
use crate::member::bootstrap::notes::Note;
use crate::telemetry::logs;
use crate::{fatal, run};
use std::io::Write;
use std::process::ExitCode;

/// etcd's exit code for a malformed flag.
pub(super) const USAGE_EXIT_CODE: u8 = 2;

/// The exit code that tells a service manager that a restart would fail again: `EX_CONFIG` of sysexits.h.
const NO_RESTART_EXIT_CODE: u8 = 78;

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
        Action::Print(text) => {
            output::print(&text);
            ExitCode::SUCCESS
        }
        Action::Usage(text) => {
            let _ = std::io::stderr().write_all(text.as_bytes());
            ExitCode::from(USAGE_EXIT_CODE)
        }
        Action::Refuse(findings) => {
            if let Err(code) = open_log(&Log::default(), &findings.notices) {
                return code;
            }

            log_refusals(&findings.refused);
            if findings.has_unusable_file { ExitCode::FAILURE } else { final_refusal() }
        }
        Action::Run(config, notices) => {
            // This must happen before there is a second thread.
            allocator::configure(config.memory_limit);
            match open_log(&config.log, &notices) {
                Ok(()) => run_member(&config),
                Err(code) => code,
            }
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
        // The log's fields have fixed names, so all fields of a notice go into one of them.
        let pairs: Vec<String> = notice.fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let fields = if pairs.is_empty() { None } else { Some(pairs.join(" ")) };
        if notice.warning {
            tracing::warn!(fields, "{}", notice.message);
        } else {
            tracing::info!(fields, "{}", notice.message);
        }
    }
    Ok(())
}

/// Logs why the flags are refused.
fn log_refusals(reasons: &[String]) {
    for reason in reasons {
        tracing::error!(error = reason, "failed to verify flags");
    }
}

/// The exit code for a permanent refusal. It tells a service manager not to restart the member; without a service
/// manager, it is 1 like any other failure.
fn final_refusal() -> ExitCode {
    if run::notify::is_service() { ExitCode::from(NO_RESTART_EXIT_CODE) } else { ExitCode::FAILURE }
}

fn run_member(config: &Config) -> ExitCode {
    // Refuse to start if a requested failpoint cannot be set: the test would prove nothing.
    #[cfg(feature = "failpoints")]
    if let Err(error) = crate::failpoint::begin() {
        log_refusals(&[error.to_string()]);
        return final_refusal();
    }
    config::startup::log(config);

    let refusals = preflight::refusals(config);
    for refusal in &refusals {
        tracing::error!(error = refusal, "the member stops");
    }
    if !refusals.is_empty() {
        return ExitCode::FAILURE;
    }

    let code = run::run(config);
    // A removal is permanent, so a restart would be useless. The exception is `--auto-join`, which joins again.
    let is_removed = !config.auto_join && Note::Removed.is_in(&config.data_dir).unwrap_or(false);
    if code == ExitCode::FAILURE && is_removed { final_refusal() } else { code }
}
