//! The help texts.

use super::command::Command;
use super::find::Path;
use super::flags::{Flag, Kind};
use super::table::HELP_FLAG;
use crate::go::tabwriter;
use crate::program::Program;
use mechi_text::duration;
use mechi_text::quote::quote;

/// mechictl's commands, grouped by task for the general help. Commands not named here are listed under [`OTHER_TASKS`].
const TASKS: [(&str, &[&str]); 7] = [
    ("Find out what is wrong", &["doctor", "ui", "top", "du", "endpoint", "alarm", "security", "check"]),
    ("Read and write keys", &["get", "put", "del", "ls", "txn", "watch", "lease", "lock", "elect"]),
    ("Get data back", &["undo", "history", "backup", "snapshot"]),
    ("Manage space", &["quota", "compaction", "defrag"]),
    ("Manage members", &["member", "move-leader", "downgrade"]),
    ("Manage users", &["auth", "user", "role"]),
    ("Move to another cluster", &["migrate", "make-mirror"]),
];
const OTHER_TASKS: &str = "Others";

/// The help of the path's last command.
pub(crate) fn usage(program: &Program, path: &Path) -> String {
    text(program, path, &[HELP_FLAG])
}

/// The general help after an unknown topic, in which etcdctl omits the flag `--help`.
pub(crate) fn usage_without_help_flag(program: &Program) -> String {
    text(program, &vec![program.root], &[])
}

/// The help of the path's last command, section by section. `extra_flags` are listed among the command's own flags.
fn text(program: &Program, path: &Path, extra_flags: &[Flag]) -> String {
    let (command, ancestors) = path.split_last().expect("the root is there");
    let is_root = ancestors.is_empty();

    let name = if is_root { command.name.to_owned() } else { names(&path[1..]) };
    let mut text = format!("NAME:\n\t{name} - {}\n\n", command.short);

    let mut usage_words: Vec<&str> = ancestors.iter().map(|ancestor| ancestor.name).collect();
    usage_words.push(command.usage);
    text.push_str(&format!("USAGE:\n\t{} [flags]\n", usage_words.join(" ")));
    if is_root {
        text.push_str(&format!("\nVERSION:\n\t{}\n", program.version));
    }

    if !command.children.is_empty() {
        text.push_str(&format!("\nAPI VERSION:\n\t{}\n\n\nCOMMANDS:\n", program.api_version));
        if is_root && !program.imitates_etcdctl() {
            list_by_task(command, &mut text);
        } else {
            list_by_name(command, "", &mut text);
        }
    }

    if !command.long.is_empty() {
        text.push_str(&format!("\nDESCRIPTION:\n{}", description(program, command)));
    }

    let own: Vec<Flag> = command.flags.iter().chain(command.persistent).chain(extra_flags).copied().collect();
    text.push_str(&format!("\nOPTIONS:\n{}", flag_lines(own, command.name)));

    let inherited: Vec<Flag> = ancestors.iter().flat_map(|ancestor| ancestor.persistent).copied().collect();
    if !inherited.is_empty() {
        text.push_str(&format!("\nGLOBAL OPTIONS:\n{}", flag_lines(inherited, "")));
    }

    text.push('\n');
    tabwriter::align(&text)
}

/// A command's long text, with each line indented.
fn description(program: &Program, command: &Command) -> String {
    let long = if command.is_help() { command.long.replace("etcdctl", program.name) } else { command.long.to_owned() };

    let mut text = String::new();
    for line in long.trim_matches(['\n', '\t', ' ']).split('\n') {
        text.push_str(&format!("\t{line}\n"));
    }
    text
}

/// The flags that every command knows.
pub(crate) fn options(root: &Command) -> String {
    tabwriter::align(&format!("GLOBAL OPTIONS:\n{}", flag_lines(root.persistent.to_vec(), "")))
}

fn names(path: &[&Command]) -> String {
    path.iter().map(|command| command.name).collect::<Vec<_>>().join(" ")
}

/// Lists the top-level commands under their tasks. A group has one line, with the names of its subcommands.
fn list_by_task(root: &Command, text: &mut String) {
    let line = |command: &Command| {
        let subcommands = Vec::from_iter(command.children.iter().map(|child| child.name)).join(", ");
        let about = if subcommands.is_empty() { command.short } else { &subcommands };
        format!("    {:13}{about}\n", command.name)
    };

    let mut others = root.children.to_vec();
    for (task, names) in TASKS {
        text.push_str(&format!("  {task}\n"));
        for name in names {
            let position = others.iter().position(|command| command.name == *name);
            text.push_str(&line(others.remove(position.expect("a task names each command once"))));
        }
        text.push('\n');
    }

    text.push_str(&format!("  {OTHER_TASKS}\n"));
    for command in others {
        text.push_str(&line(command));
    }
}

/// Lists all subcommands recursively, sorted by name. A group gets no line of its own.
fn list_by_name(command: &Command, prefix: &str, text: &mut String) {
    let mut children = command.children.to_vec();
    children.sort_by_key(|child| child.name);

    for child in children {
        let name = format!("{prefix}{}", child.name);
        if child.action.is_some() {
            text.push_str(&format!("\t{name}\t{}\n", child.short));
        }
        list_by_name(child, &format!("{name} "), text);
    }
}

/// A line for each visible flag of `command`, with its default and its help.
fn flag_lines(mut flags: Vec<Flag>, command: &str) -> String {
    flags.retain(|flag| !flag.is_hidden);
    flags.sort_by_key(|flag| flag.name);

    let mut text = String::new();
    for flag in flags {
        let name = match flag.short {
            Some(short) => format!("  -{short}, --{}", flag.name),
            None => format!("      --{}", flag.name),
        };
        let default = match flag.kind {
            Kind::Bool(is_on) => format!("[={is_on}]"),
            Kind::Text(text) | Kind::Bytes(text) => format!("={}", quote(text.as_bytes())),
            Kind::Attached => "[=PREFIX]".to_owned(),
            Kind::Number(number) => format!("={number}"),
            Kind::Duration(nanos) => format!("={}", duration::text(nanos)),
            Kind::List(word) => format!("=[{word}]"),
        };
        let help = if flag.name == HELP_FLAG.name { format!("help for {command}") } else { flag.help.to_owned() };

        text.push_str(&format!("{name}{default}\t{help}\n"));
    }
    text
}
