//! Messages for the terminal.

use crate::limits::{LINE_CHARS_MAX, LINES_SHOWN_MAX};
use crate::log;

/// Prints a line of this program, marked so that it stands out from the tested command's output.
pub(crate) fn announce(line: &str) {
    log::print(&format!("mechi-control: {line}"));
}

/// Shortens text from a tested program to one line, and replaces control characters to prevent terminal escape
/// sequences.
pub(crate) fn printable(text: &str) -> String {
    let mut line: String = text.chars().take(LINE_CHARS_MAX).collect();
    if line.len() < text.len() {
        line.push('…');
    }
    line.replace(char::is_control, " ")
}

/// Joins the first few names, and counts the others.
pub(crate) fn short_list(names: &[String]) -> String {
    let mut shown: Vec<String> = names.iter().take(LINES_SHOWN_MAX).map(|name| printable(name)).collect();
    if names.len() > LINES_SHOWN_MAX {
        shown.push(format!("and {} more", names.len() - LINES_SHOWN_MAX));
    }
    shown.join(", ")
}
