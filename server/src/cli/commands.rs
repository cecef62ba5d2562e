//! The table of subcommands, and the usage that is made from it.

use super::action::Action;
use super::completion::{member_flags, member_flags_and};
use super::{backup, certs, completion, config, downgrade, dump, export, import, join, local, prepare, recover, start};
use anyhow::Context;
use clap::{Arg, ArgAction, CommandFactory};
use std::ffi::OsString;
use std::process::ExitCode;

/// A subcommand of `mechi`.
pub(super) struct Command {
    pub(super) name: &'static str,
    arguments: &'static str,
    summary: &'static str,
    /// Its flags and subcommands, for shell completion.
    syntax: fn() -> clap::Command,
    /// Runs it with the arguments after its name.
    pub(super) run: fn(&[OsString]) -> ExitCode,
}

/// All subcommands, in the order of the usage.
pub(super) const COMMANDS: [Command; 14] = [
    Command {
        name: "local",
        arguments: "[--members N] [--dir DIR]",
        summary: "Run a cluster on this machine.",
        syntax: local::arguments::Arguments::command,
        run: local::run,
    },
    Command {
        name: "dump",
        arguments: "[--data-dir DIR]",
        summary: "Print the WAL, snapshots and database of a stopped member.",
        syntax: dump::Arguments::command,
        run: dump::run,
    },
    Command {
        name: "export",
        arguments: "FILE [--data-dir DIR]",
        summary: "Write a snapshot from the data directory of a stopped member.",
        syntax: export::Arguments::command,
        run: export::run,
    },
    Command {
        name: "import",
        arguments: "SOURCE [--data-dir DIR]",
        summary: "Create a data directory from a snapshot or from etcd's data directory.",
        syntax: import::Arguments::command,
        run: import::run,
    },
    Command {
        name: "backup",
        arguments: "list|verify|restore SOURCE",
        summary: "List, verify and restore continuous backups.",
        syntax: backup::Command::command,
        run: backup::run,
    },
    Command {
        name: "join",
        arguments: "URL --token TOKEN [flags]",
        summary: "Add this machine to a running cluster, and start its member.",
        syntax: || {
            member_flags_and("token", ArgAction::Set, "The token of `mechictl member token`").arg(Arg::new("URL"))
        },
        run: |args| start::perform(join::run(&texts(args), &environment()).context("mechi join")),
    },
    Command {
        name: "recover",
        arguments: "[flags] [--new-cluster]",
        summary: "Recover from the loss of a majority with one member.",
        syntax: || member_flags_and("new-cluster", ArgAction::SetTrue, "Start a new cluster with this member's data"),
        run: |args| recover::run(&texts(args), &environment()),
    },
    Command {
        name: "downgrade",
        arguments: "[flags]",
        summary: "Take the data directory of a stopped member back to 0.4.0.",
        syntax: member_flags,
        run: |args| downgrade::run(&texts(args), &environment()),
    },
    Command {
        name: "prepare",
        arguments: "SNAPSHOT [flags]",
        summary: "Rehearse the takeover of an etcd member, and convert its data ahead.",
        syntax: || member_flags().arg(Arg::new("SNAPSHOT")),
        run: |args| prepare::run(&texts(args), &environment()),
    },
    Command {
        name: "certs",
        arguments: "COMMAND",
        summary: "Create, renew and rotate the TLS certificates of members and clients.",
        syntax: certs::Arguments::command,
        run: certs::run,
    },
    Command {
        name: "config",
        arguments: "[flags]",
        summary: "Print the effective configuration, or all of its errors.",
        syntax: || member_flags_and("write-out", ArgAction::Set, "Output format: simple or json"),
        run: |args| config::run(&texts(args), &environment()),
    },
    Command {
        name: "completion",
        arguments: "SHELL",
        summary: "Print the completion script of a shell.",
        syntax: completion::Arguments::command,
        run: |args| completion::run(args, syntax()),
    },
    Command {
        name: "version",
        arguments: "[--help]",
        summary: "Print the same as --version.",
        syntax: clap::Command::default,
        run: version,
    },
    Command {
        name: "help",
        arguments: "[COMMAND]",
        summary: "Print the help of a command.",
        syntax: clap::Command::default,
        run: help,
    },
];

/// Runs the subcommand that `args` begin with, or else a member with these flags.
pub fn run(args: &[OsString]) -> ExitCode {
    match args.first().and_then(find) {
        Some(command) => (command.run)(&args[1..]),
        None => start::perform(join::member_action(&texts(args), &environment()).context("mechi")),
    }
}

/// The flags and subcommands of the whole program.
fn syntax() -> clap::Command {
    let mut program = member_flags().disable_help_subcommand(true);
    for command in &COMMANDS {
        // A completion generator derives the names of nested commands from their parents. So the flags and the nested
        // commands are copied into a command that has the name from the table.
        let own = (command.syntax)();
        let named = clap::Command::new(command.name).about(command.summary);
        program = program.subcommand(named.args(own.get_arguments()).subcommands(own.get_subcommands().cloned()));
    }
    program
}

fn find(name: &OsString) -> Option<&'static Command> {
    COMMANDS.iter().find(|command| name == command.name)
}

fn version(args: &[OsString]) -> ExitCode {
    const HELP: &str = "Print the etcd version that clients see, and Mechi's own\n\nUsage: mechi version\n";
    let action = match args {
        [] => Action::Print(crate::config::help::version()),
        [flag] if flag == "--help" || flag == "-h" => Action::Print(HELP.to_owned()),
        [other, ..] => Action::Usage(format!("mechi version: unexpected argument {other:?}\n")),
    };
    start::perform(Ok(action))
}

/// Runs `mechi help COMMAND` as `mechi COMMAND --help`.
fn help(args: &[OsString]) -> ExitCode {
    if let Some(name) = args.first()
        && find(name).is_none()
        && !name.as_encoded_bytes().starts_with(b"-")
    {
        eprint!("mechi help: unknown command {name:?}\n{}", usage());
        return ExitCode::from(start::USAGE_EXIT_CODE);
    }
    run(&[args, &["--help".into()]].concat())
}

/// Converts the arguments to strings. Invalid UTF-8 becomes U+FFFD, which the flag parser then rejects.
fn texts(args: &[OsString]) -> Vec<String> {
    args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect()
}

fn environment() -> Vec<(String, String)> {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect()
}

/// How the program is called.
pub(super) fn usage() -> String {
    let mut commands = String::new();
    for Command { name, arguments, summary, .. } in &COMMANDS {
        commands += &format!("  mechi {name} {arguments}\n    {summary}\n\n");
    }

    format!(
        "Usage:

  mechi [flags]
    Start a member of a Mechi cluster, which speaks etcd's API.

{commands}  mechi --version
    Print the etcd version that clients see, and Mechi's own.

  mechi -h | --help
    Print all flags.

  mechi --config-file PATH
    Read the configuration from a YAML or JSON file; all other flags and ETCD_* variables are then ignored.
"
    )
}
