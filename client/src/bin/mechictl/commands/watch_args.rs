//! Parses the arguments of `watch` exactly like etcdctl, including its quirks.

use crate::cli::flags::{Flags, Malformed};
use crate::cli::table::{HELP_FLAG, WATCH};

const BAD_ARGUMENT_COUNT: &str = "bad number of arguments";
const CONFLICTING_KEY: &str = "bad number of arguments (found conflicting environment key)";
const MISSING_COMMAND: &str = "bad number of arguments (found separator --, but no commands)";

/// `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`; empty if they are not set.
#[derive(Clone, Debug, Default)]
pub(super) struct FromEnvironment {
    pub(super) key: Vec<u8>,
    pub(super) end: Vec<u8>,
}

/// The arguments of a watch, split into the keys to watch and the command to run for each event.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Words {
    pub(super) keys: Vec<Vec<u8>>,
    pub(super) command: Vec<Vec<u8>>,
}

/// Parses the command line. `all` contains every word of it, and `args` only the words that are not flags.
pub(super) fn of_command_line(all: &[Vec<u8>], args: &[Vec<u8>], env: &FromEnvironment) -> Result<Words, String> {
    let words = match all.iter().position(|word| word == b"watch") {
        Some(position) => &all[position + 1..],
        None => all,
    };
    let command = command_after_separator(words)?;

    if env.key.is_empty() && words.is_empty() {
        return Err(BAD_ARGUMENT_COUNT.into());
    }
    // `args` ends with the words of the command to run, so any words before these are keys.
    let has_key_argument = args.len() > command.len();
    if !env.key.is_empty() && has_key_argument {
        return Err(CONFLICTING_KEY.into());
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
            return Err(BAD_ARGUMENT_COUNT.into());
        }
        if !env.key.is_empty() && !flags.args.is_empty() {
            return Err(CONFLICTING_KEY.into());
        }
    }

    Ok((split(&flags.args, command, env), flags))
}

/// The words after `--`: a program and its arguments. They are empty only if there is no `--`.
fn command_after_separator(words: &[Vec<u8>]) -> Result<&[Vec<u8>], String> {
    let Some(separator) = words.iter().position(|word| word == b"--") else { return Ok(&[]) };

    let command = &words[separator + 1..];
    if command.is_empty() {
        return Err(MISSING_COMMAND.into());
    }
    Ok(command)
}

/// Collects the keys from the environment and from `args`. Like etcdctl, it assumes that the command starts at the last
/// word that equals the program's name, and drops everything from there on.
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
        assert_eq!(given("x watch", ""), Err(BAD_ARGUMENT_COUNT.into()));
        assert_eq!(given("x watch foo --", ""), Err(MISSING_COMMAND.into()));
        assert_eq!(given("x watch foo", "foo"), Err(CONFLICTING_KEY.into()));
        assert_eq!(given("x watch foo -- echo hi", "foo"), Err(CONFLICTING_KEY.into()));
    }
}
