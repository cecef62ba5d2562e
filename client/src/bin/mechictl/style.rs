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

/// The label before an error message on standard error.
pub(crate) fn error_label() -> String {
    label(RED, "Error:")
}

/// The label before a warning on standard error.
pub(crate) fn warning_label() -> String {
    label(BOLD, "Warning:")
}

/// Paints `text` in `style` if standard error allows colours.
pub(crate) fn label(style: &str, text: &str) -> String {
    if !allowed(&std::io::stderr()) {
        return text.to_owned();
    }
    paint(style, text)
}
