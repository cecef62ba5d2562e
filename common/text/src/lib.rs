//! Parsers for command lines and configuration files, shared by all programs: Go's values, lists, file encodings and
//! YAML. Also aligns the tables that the programs print.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod arguments;
pub mod duration;
pub mod encoding;
pub mod moment;
pub mod number;
pub mod quote;
pub mod size;
pub mod span;
pub mod table;
pub mod yaml;

/// The items of a comma-separated list, without the whitespace and double quotes around them, and without empty ones.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).map(without_quotes).filter(|item| !item.is_empty())
}

fn without_quotes(item: &str) -> &str {
    item.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(item)
}
