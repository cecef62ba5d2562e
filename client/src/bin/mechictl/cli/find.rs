//! Finds the command on a command line. Like cobra, etcdctl's command-line library, it accepts unique abbreviations,
//! and suggests similar commands after a typo.

use super::command::Command;
use super::flags::Flag;
use super::table::HELP_FLAG;
use crate::limits::SUGGESTION_DISTANCE_MAX;
use strsim::levenshtein;

/// A command with its ancestors, the root first.
pub(crate) type Path = Vec<&'static Command>;

/// Finds the command. Returns it with the remaining words.
///
/// # Errors
///
/// The first name is not a command. An unknown name after a command is left as that command's argument.
pub(crate) fn find(root: &'static Command, program: &str, words: &[Vec<u8>]) -> Result<(Path, Vec<Vec<u8>>), String> {
    let mut path = vec![root];
    let mut rest = words.to_vec();

    while let Some(name) = without_flags(&rest, &path).into_iter().next() {
        let parent = *path.last().expect("the root is there");
        let Some(child) = subcommand(parent, &name) else {
            if path.len() == 1 {
                return Err(unknown_command(root, program, &name));
            }
            break;
        };
        path.push(child);

        // Like cobra, this removes the first equal word, even if that is a flag's value.
        let position = rest.iter().position(|word| *word == name).expect("the name is one of the words");
        rest.remove(position);
    }
    Ok((path, rest))
}

/// Returns the subcommand called `name`, or else the only subcommand that `name` abbreviates.
fn subcommand(parent: &'static Command, name: &[u8]) -> Option<&'static Command> {
    if let Some(child) = parent.children.iter().copied().find(|child| child.name.as_bytes() == name) {
        return Some(child);
    }

    let mut matches = parent.children.iter().copied().filter(|child| abbreviates(name, child));
    let first = matches.next()?;
    matches.next().is_none().then_some(first)
}

/// Whether `prefix` may stand for the command. Scripts for etcdctl 3.5, which has no `completion`, abbreviate
/// `compaction`, and would break if their abbreviations became ambiguous.
fn abbreviates(prefix: &[u8], command: &Command) -> bool {
    let means_compaction = command.name == "completion" && b"compaction".starts_with(prefix);
    command.name.as_bytes().starts_with(prefix) && !means_compaction
}

/// All flags of a command, including inherited ones.
pub(crate) fn flags(path: &[&'static Command]) -> Vec<Flag> {
    let (command, ancestors) = path.split_last().expect("the root is there");
    let own = command.flags.iter().chain(command.persistent);
    let inherited = ancestors.iter().flat_map(|ancestor| ancestor.persistent);
    own.chain([&HELP_FLAG]).chain(inherited).copied().collect()
}

/// The words that are neither flags nor values of flags that this command knows.
pub(super) fn without_flags(words: &[Vec<u8>], path: &[&'static Command]) -> Vec<Vec<u8>> {
    let flags = flags(path);
    let is_long_switch = |name: &[u8]| flags.iter().any(|flag| flag.needs_no_value() && flag.name.as_bytes() == name);
    let is_short_switch =
        |letter: u8| flags.iter().any(|flag| flag.needs_no_value() && flag.short == Some(letter.into()));

    let mut found = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let takes_next_word = match word.as_slice() {
            b"--" => break,
            text if text.contains(&b'=') => false,
            [b'-', b'-', name @ ..] => !is_long_switch(name),
            [b'-', letter] => !is_short_switch(*letter),
            _ => false,
        };

        if takes_next_word {
            words.next();
        } else if !word.is_empty() && !word.starts_with(b"-") {
            found.push(word.clone());
        }
    }
    found
}

/// cobra's message for an unknown command, which suggests similar ones.
fn unknown_command(root: &Command, program: &str, name: &[u8]) -> String {
    let typed = String::from_utf8_lossy(name).to_lowercase();
    let mut suggestions = String::new();
    for child in root.children {
        let is_similar = levenshtein(&typed, child.name) <= SUGGESTION_DISTANCE_MAX || child.name.starts_with(&typed);
        if is_similar && !child.is_help() {
            suggestions.push_str(&format!("\t{}\n", child.name));
        }
    }

    let message = format!("unknown command {} for \"{program}\"", mechi_text::quote::quote(name));
    if suggestions.is_empty() { message } else { format!("{message}\n\nDid you mean this?\n{suggestions}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::table::ETCDCTL;

    fn words(line: &str) -> Vec<Vec<u8>> {
        line.split_whitespace().map(|word| word.as_bytes().to_vec()).collect()
    }

    fn found(line: &str) -> (String, String) {
        let (path, rest) = find(&ETCDCTL, "etcdctl", &words(line)).expect("a command");
        let names: Vec<&str> = path[1..].iter().map(|command| command.name).collect();
        let rest: Vec<_> = rest.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect();
        (names.join(" "), rest.join(" "))
    }

    #[test]
    fn commands_are_found_after_flags_and_by_prefix() {
        assert_eq!(found("--endpoints a get k"), ("get".into(), "--endpoints a k".into()));
        assert_eq!(found("-w json --hex me list"), ("member list".into(), "-w json --hex".into()));
        assert_eq!(found("lease nope"), ("lease".into(), "nope".into()));
        assert_eq!(found("--hex"), (String::new(), "--hex".into()));
    }

    #[test]
    fn an_unknown_command_suggests_similar_ones() {
        let why = |line| find(&ETCDCTL, "etcdctl", &words(line)).expect_err("unknown");
        assert_eq!(
            why("l grant 10"),
            "unknown command \"l\" for \"etcdctl\"\n\nDid you mean this?\n\tdel\n\tlease\n\tlock\n"
        );
        assert_eq!(why("bogus"), "unknown command \"bogus\" for \"etcdctl\"");
    }
}
