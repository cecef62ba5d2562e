//! Reads clap command lines with lists as templates write them.

use clap::{Command, Parser};
use std::ffi::OsString;

/// Like [`Parser::parse_from`], but each value of a list flag is read by [`crate::list`].
pub fn parse_from<T: Parser>(arguments: impl IntoIterator<Item = impl Into<OsString>>) -> T {
    T::parse_from(tidy(&T::command(), arguments.into_iter().map(Into::into).collect()))
}

/// Parses the arguments of this process; see [`parse_from`].
pub fn parse<T: Parser>() -> T {
    parse_from(std::env::args_os())
}

fn tidy(command: &Command, mut arguments: Vec<OsString>) -> Vec<OsString> {
    let joined = |value: &str| crate::list(value).collect::<Vec<_>>().join(",");
    let mut is_list_value = false;
    for argument in arguments.iter_mut().take_while(|argument| *argument != "--") {
        let text = argument.to_str().unwrap_or_default().to_owned();
        if std::mem::replace(&mut is_list_value, is_list(command, &text)) && !text.is_empty() {
            *argument = joined(&text).into();
        } else if let Some((flag, value)) = text.split_once('=').filter(|(flag, _)| is_list(command, flag)) {
            *argument = format!("{flag}={}", joined(value)).into();
        }
    }
    arguments
}

fn is_list(command: &Command, flag: &str) -> bool {
    let Some(long) = flag.strip_prefix("--") else { return false };
    command.get_arguments().any(|arg| arg.get_long() == Some(long) && arg.get_value_delimiter().is_some())
        || command.get_subcommands().any(|command| is_list(command, flag))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Arg;

    #[test]
    fn only_the_values_of_list_flags_before_two_dashes_are_changed() {
        let run = Command::new("run").arg(Arg::new("roles").long("roles").value_delimiter(','));
        let command = Command::new("program").arg(Arg::new("name").long("name")).subcommand(run);
        let given = ["--name", "a, b,", "run", "--roles", "a, b,", "--roles=\"c\",\r", "--", "--roles=d,"];
        let wanted = ["--name", "a, b,", "run", "--roles", "a,b", "--roles=c", "--", "--roles=d,"];
        assert_eq!(tidy(&command, given.map(OsString::from).into()), wanted);
    }
}
