//! Parses the arguments of `watch` exactly like etcdctl, including its quirks.

use crate::cli::flags::{Flags, Malformed};
use crate::cli::table::{HELP_FLAG, WATCH};

const NUMBER: &str = "bad number of arguments";
const CONFLICT: &str = "bad number of arguments (found conflicting environment key)";
const SEPARATOR: &str = "bad number of arguments (found separator --, but no commands)";

/// `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`; empty if they are not set.
#[derive(Clone, Debug, Default)]
pub(super) struct FromEnvironment {
    pub(super) key: Vec<u8>,
    pub(super) end: Vec<u8>,
}

/// The arguments for the keys and for the program.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Words {
    pub(super) keys: Vec<Vec<u8>>,
    pub(super) command: Vec<Vec<u8>>,
}

/// Parses the command line: `all` has all words, `args` those that are not flags.
pub(super) fn of_command_line(all: &[Vec<u8>], args: &[Vec<u8>], env: &FromEnvironment) -> Result<Words, String> {
    let words = match all.iter().position(|word| word == b"watch") {
        Some(position) => &all[position + 1..],
        None => all,
    };
    let command = command_after_separator(words)?;

    if env.key.is_empty() && words.is_empty() {
        return Err(NUMBER.into());
    }
    // The arguments end with the command's words, so any more of them are keys.
    let has_key_argument = args.len() > command.len();
    if !env.key.is_empty() && has_key_argument {
        return Err(CONFLICT.into());
    }

    Ok(split(args, command, env))
}

/// Parses a line of an interactive watch with its flags.
pub(super) fn of_line(line: &[Vec<u8>], env: &FromEnvironment) -> Result<(Words, Flags), String> {
    let words = line.get(1..).unwrap_or_default();
    let command = command_after_separator(words)?;

    let mut flags = Flags::new(WATCH.flags.iter().copied().chain([HELP_FLAG]));
    flags.parse(words).map_err(|Malformed(why)| why)?;

    if command.is_empty() {
        if env.key.is_empty() && flags.args.is_empty() {
            return Err(NUMBER.into());
        }
        if !env.key.is_empty() && !flags.args.is_empty() {
            return Err(CONFLICT.into());
        }
    }

    Ok((split(&flags.args, command, env), flags))
}

/// The words after `--`: a program and its arguments. They are empty only if there is no `--`.
fn command_after_separator(words: &[Vec<u8>]) -> Result<&[Vec<u8>], String> {
    let Some(separator) = words.iter().position(|word| word == b"--") else { return Ok(&[]) };

    let command = &words[separator + 1..];
    if command.is_empty() {
        return Err(SEPARATOR.into());
    }
    Ok(command)
}

/// Takes the keys from the environment, and from the arguments before the last mention of the program.
fn split(args: &[Vec<u8>], command: &[Vec<u8>], env: &FromEnvironment) -> Words {
    let mut keys: Vec<Vec<u8>> = [&env.key, &env.end].into_iter().filter(|word| !word.is_empty()).cloned().collect();
    keys.extend_from_slice(args);

    if let Some(program) = command.first()
        && let Some(position) = keys.iter().rposition(|word| word == program)
    {
        keys.truncate(position);
    }
    Words { keys, command: command.to_vec() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(line: &str) -> Vec<Vec<u8>> {
        line.split_whitespace().map(|word| word.as_bytes().to_vec()).collect()
    }

    fn given(line: &str, env: &str) -> Result<(String, String), String> {
        let all = list(line);
        let mut flags = Flags::new(WATCH.flags.iter().copied());
        flags.parse(&all[2..]).expect("well formed");
        let env = FromEnvironment { key: env.into(), end: Vec::new() };
        let text = |words: Vec<Vec<u8>>| String::from_utf8(words.join(&b' ')).expect("text");
        of_command_line(&all, &flags.args, &env).map(|words| (text(words.keys), text(words.command)))
    }

    #[test]
    fn a_command_is_parsed_after_the_separator() {
        let ok = |keys: &str, command: &str| Ok((keys.to_owned(), command.to_owned()));
        assert_eq!(given("x watch foo", ""), ok("foo", ""));
        assert_eq!(given("x watch foo bar --rev 1 -- echo hello", ""), ok("foo bar", "echo hello"));
        assert_eq!(given("x watch --rev 1 -- echo hi", "foo"), ok("foo", "echo hi"));
        assert_eq!(given("x watch -- echo hi", ""), ok("", "echo hi"));
        assert_eq!(given("x watch foo -- echo foo", ""), ok("foo", "echo foo"));
    }

    #[test]
    fn invalid_watch_arguments_are_refused() {
        assert_eq!(given("x watch", ""), Err(NUMBER.into()));
        assert_eq!(given("x watch foo --", ""), Err(SEPARATOR.into()));
        assert_eq!(given("x watch foo", "foo"), Err(CONFLICT.into()));
        assert_eq!(given("x watch foo -- echo hi", "foo"), Err(CONFLICT.into()));
    }
}
