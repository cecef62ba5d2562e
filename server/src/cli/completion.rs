//! `mechi completion`: prints a shell's completion script.

use crate::config::table::{Effect, FLAGS, Group};
use crate::config::value::Kind;
use clap::{Arg, ArgAction, Command, Parser};
use clap_complete::Shell;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

/// Print the completion script of a shell
#[derive(Debug, Parser)]
#[command(bin_name = "mechi completion", no_binary_name = true)]
#[command(after_help = "Example:\n  source <(mechi completion bash)")]
pub(super) struct Arguments {
    /// The shell
    shell: Shell,
}

/// Prints the script for `program`; `args` are those after `completion`.
pub(super) fn run(args: &[OsString], mut program: Command) -> ExitCode {
    let shell = Arguments::parse_from(args).shell;
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, "mechi", &mut script);
    std::io::stdout().write_all(&script).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// Describes a member's effective flags as a clap command, for completion only. The flags are parsed elsewhere, by Go's
/// rules.
pub(super) fn member_flags() -> Command {
    let flags = FLAGS.iter().filter(|flag| flag.effect == Effect::Acts && flag.group != Group::Hidden);
    let args = flags.map(|flag| {
        let arg = Arg::new(flag.name).long(flag.name).help(flag.help);
        match flag.kind {
            Kind::Bool => arg.action(ArgAction::SetTrue),
            Kind::Choice(values) | Kind::QuotedChoice(values) => arg.value_parser(values.to_vec()),
            _ => arg,
        }
    });
    Command::new("mechi").args(args)
}

/// Like [`member_flags`], with one more flag.
pub(super) fn member_flags_and(name: &'static str, action: ArgAction, help: &'static str) -> Command {
    member_flags().arg(Arg::new(name).long(name).action(action).help(help))
}
