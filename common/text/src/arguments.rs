//! Parses a command line with clap, after tidying the values of its list flags.
//!
//! Deployment templates often generate lists with spaces, quotes or a trailing comma. clap would keep the spaces and
//! quotes, and would read an empty last item.

use clap::{Command, Parser};
use std::ffi::OsString;

/// Like [`Parser::parse_from`], but each value of a list flag is read by [`crate::list`].
pub fn parse_from<T: Parser>(arguments: impl IntoIterator<Item = impl Into<OsString>>) -> T {
    let arguments = arguments.into_iter().map(Into::into).collect();
    T::parse_from(tidy(&T::command(), arguments))
}

/// Parses the arguments of this process; see [`parse_from`].
pub fn parse<T: Parser>() -> T {
    parse_from(std::env::args_os())
}

/// Rewrites the value of each list flag before `--`, whether it is given as `--flag value` or as `--flag=value`.
fn tidy(command: &Command, mut arguments: Vec<OsString>) -> Vec<OsString> {
    let mut follows_list_flag = false;
    for argument in arguments.iter_mut().take_while(|argument| *argument != "--") {
        // An argument that is not UTF-8 is treated as empty, which matches neither case below and leaves it unchanged.
        let text = argument.to_str().unwrap_or_default().to_owned();

        if follows_list_flag && !text.is_empty() {
            *argument = tidy_list(&text).into();
        } else if let Some((flag, value)) = text.split_once('=')
            && is_list_flag(command, flag)
        {
            *argument = format!("{flag}={}", tidy_list(value)).into();
        }

        follows_list_flag = is_list_flag(command, &text);
    }
    arguments
}

fn tidy_list(value: &str) -> String {
    crate::list(value).collect::<Vec<_>>().join(",")
}

/// Whether `flag` takes a list in the command, or in any of its subcommands.
fn is_list_flag(command: &Command, flag: &str) -> bool {
    let Some(long) = flag.strip_prefix("--") else { return false };
    let is_own = command.get_arguments().any(|arg| arg.get_long() == Some(long) && arg.get_value_delimiter().is_some());
    is_own || command.get_subcommands().any(|subcommand| is_list_flag(subcommand, flag))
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
