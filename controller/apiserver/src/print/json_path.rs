//! The part of kubectl's JSONPath that columns use: fields, indexes, `[*]`, and filters with `==` or `!=`.
//!
//! Libraries follow RFC 9535, which has neither dashes nor escaped dots in names.

use mechi_model::json::{Json, shown};
use serde_json::Value;

/// The first value that a path selects.
pub(super) fn first<'a>(value: &'a Value, path: &str) -> Option<&'a Value> {
    if let Some(rest) = path.strip_prefix('.') {
        let is_end = |&(at, letter): &(usize, char)| matches!(letter, '.' | '[') && !rest[..at].ends_with('\\');
        let (name, rest) = rest.split_at(rest.char_indices().find(is_end).map_or(rest.len(), |(at, _)| at));
        return first(value.get(name.replace('\\', ""))?, rest);
    }
    let Some((inner, rest)) = path.strip_prefix('[').and_then(|rest| rest.split_once(']')) else {
        return Some(value).filter(|value| path.is_empty() && !value.is_null());
    };
    let (items, quotes) = (value.items(""), ['"', '\'', ' ']);
    if let Some((left, wanted)) = inner.strip_prefix("?(@").and_then(|test| test.strip_suffix(')')?.split_once('=')) {
        let (field, wanted) = (left.trim_end_matches(['!', ' ']), wanted.trim_start_matches('=').trim_matches(quotes));
        let holds =
            |item: &&Value| first(item, field).is_some_and(|found| (shown(found) == wanted) != left.ends_with('!'));
        return items.iter().filter(holds).find_map(|item| first(item, rest));
    }
    match inner.trim_end_matches(':').parse::<isize>() {
        Ok(index @ 0..) => first(items.get(index.unsigned_abs())?, rest),
        Ok(index) => first(items.get(items.len().checked_add_signed(index)?)?, rest),
        Err(_) if inner == "*" => items.iter().find_map(|item| first(item, rest)),
        Err(_) => first(value.get(inner.trim_matches(quotes).replace('\\', ""))?, rest),
    }
}
