//! Colours for terminals.

use std::io::IsTerminal;

pub(crate) const BOLD: &str = "\x1b[1m";
pub(crate) const DIM: &str = "\x1b[2m";
pub(crate) const RED: &str = "\x1b[31m";
pub(crate) const GREEN: &str = "\x1b[32m";
pub(crate) const END: &str = "\x1b[0m";

/// Adds a style to a text.
pub(crate) fn paint(style: &str, text: &str) -> String {
    format!("{style}{text}{END}")
}

/// Whether a stream is a terminal with colours, and `NO_COLOR` is not set.
pub(crate) fn allowed(stream: &impl IsTerminal) -> bool {
    let is_refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
    stream.is_terminal() && !is_refused && !is_dumb
}

/// A label before a message on standard error: red for errors, bold for others.
pub(crate) fn label(text: &str, is_error: bool) -> String {
    if !allowed(&std::io::stderr()) {
        return text.to_owned();
    }
    paint(if is_error { RED } else { BOLD }, text)
}
