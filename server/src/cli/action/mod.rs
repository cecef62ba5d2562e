//! Decides what the flags and variables of a member ask for.

use super::commands::usage;
use crate::config::findings::Findings;
use crate::config::notice::Notice;
use crate::config::reading::{self, Defaults, Invocation};
use crate::config::{Config, help};
use crate::tls;
use anyhow::bail;

/// What the command line asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start a member; the notices are to be logged first.
    Run(Box<Config>, Vec<Notice>),
    /// Print this to stdout and exit with 0.
    Print(String),
    /// Print this to stderr and exit with 2.
    Usage(String),
    /// Log these notices and errors, and fail.
    Refuse(Findings),
}

impl Action {
    /// The configuration and its notices, for a subcommand that takes a member's flags.
    ///
    /// # Errors
    ///
    /// The flags would not start a member. For a usage or help text, the error contains only the first line.
    pub(super) fn into_config(self) -> anyhow::Result<(Config, Vec<Notice>)> {
        match self {
            Self::Run(config, notices) => Ok((*config, notices)),
            Self::Refuse(findings) => bail!("{}", findings.refused.join("; ")),
            Self::Print(text) | Self::Usage(text) => bail!("{}", text.lines().next().unwrap_or_default()),
        }
    }
}

/// Whether any of the arguments is `--help` or `-h`.
pub(super) fn asks_for_help(args: &[String]) -> bool {
    args.iter().any(|arg| arg == "--help" || arg == "-h")
}

/// Reads the flags and the environment, and checks the TLS files that they name.
pub(super) fn read(args: &[String], env: &[(String, String)], defaults: &Defaults) -> Invocation {
    reading::read(args, env, defaults, tls::check)
}

/// Decides what the flags and the environment ask for. An invalid configuration is an [`Action`] too, with etcd's
/// messages and exit code.
pub fn action(args: &[String], env: &[(String, String)]) -> Action {
    action_with(args, env, &Defaults::new())
}

/// Like [`action`], with `defaults` for flags that are not set.
pub fn action_with(args: &[String], env: &[(String, String)], defaults: &Defaults) -> Action {
    let reading = match read(args, env, defaults) {
        Invocation::Help => return Action::Print(usage() + &help::flags()),
        Invocation::Version => return Action::Print(help::version()),
        Invocation::Member(reading) => *reading,
    };

    let findings = reading.findings;
    match reading.config {
        Some(config) => Action::Run(Box::new(config), findings.notices),
        None if findings.malformed.is_empty() => Action::Refuse(findings),
        None => {
            let errors: Vec<_> = findings.errors().collect();
            Action::Usage(format!("{}\n{}", errors.join("\n"), usage()))
        }
    }
}

#[cfg(test)]
mod tests;
