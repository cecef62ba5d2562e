//! The part of kubectl's JSONPath that columns use: fields, indexes, `[*]`, and filters with `==` or `!=`.
//!
//! We cannot use a library: JSONPath crates follow RFC 9535, which allows neither dashes nor escaped dots in names.

use mechi_model::json::{Json, shown};
use serde_json::Value;

/// The characters to trim from a name or a value in brackets.
const QUOTES: [char; 3] = ['"', '\'', ' '];

/// Returns the first value that a path selects. A null counts as no value.
pub(super) fn first<'a>(value: &'a Value, path: &str) -> Option<&'a Value> {
    if path.is_empty() {
        return if value.is_null() { None } else { Some(value) };
    }

    if let Some(after_dot) = path.strip_prefix('.') {
        let (name, rest) = split_name(after_dot);
        return first(field(value, name)?, rest);
    }

    let (subscript, rest) = path.strip_prefix('[')?.split_once(']')?;
    // With an empty path, `items` reads the value itself instead of one of its fields.
    let items = value.items("");
    if subscript == "*" {
        return items.iter().find_map(|item| first(item, rest));
    }
    if let Some(filter) = Filter::parse(subscript) {
        return items.iter().filter(|item| filter.matches(item)).find_map(|item| first(item, rest));
    }

    // Only the first result is needed, so a slice such as `[-1:]` is treated as the index at which it starts.
    let selected = match subscript.trim_end_matches(':').parse::<isize>() {
        Ok(index @ 0..) => items.get(index.unsigned_abs())?,
        Ok(from_end) => items.get(items.len().checked_add_signed(from_end)?)?,
        Err(_) => field(value, subscript.trim_matches(QUOTES))?,
    };
    first(selected, rest)
}

/// Splits a path before its first `.` or `[` that is not escaped.
fn split_name(path: &str) -> (&str, &str) {
    for (position, character) in path.char_indices() {
        if matches!(character, '.' | '[') && !path[..position].ends_with('\\') {
            return path.split_at(position);
        }
    }
    (path, "")
}

fn field<'a>(object: &'a Value, escaped_name: &str) -> Option<&'a Value> {
    object.get(escaped_name.replace('\\', ""))
}

/// A subscript such as `?(@.type == "Ready")`.
struct Filter<'a> {
    path: &'a str,
    value: &'a str,
    is_negated: bool,
}

impl<'a> Filter<'a> {
    fn parse(subscript: &'a str) -> Option<Self> {
        let comparison = subscript.strip_prefix("?(@")?.strip_suffix(')')?;
        let (left, right) = comparison.split_once('=')?;

        Some(Self {
            path: left.trim_end_matches(['!', ' ']),
            value: right.trim_start_matches('=').trim_matches(QUOTES),
            is_negated: left.ends_with('!'),
        })
    }

    /// An item without the field matches neither `==` nor `!=`.
    fn matches(&self, item: &Value) -> bool {
        let Some(found) = first(item, self.path) else { return false };
        let is_equal = shown(found) == self.value;
        is_equal != self.is_negated
    }
}
