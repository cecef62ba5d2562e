//! Formats JSON like Go's `encoding/json`: fields in order, with `omitempty`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use std::fmt::{Display, Write};

/// An object under construction.
pub(crate) struct Object {
    text: String,
}

impl Object {
    /// An object without fields.
    pub(crate) fn new() -> Self {
        Self { text: "{".into() }
    }

    /// Adds a field with formatted JSON.
    pub(crate) fn raw(mut self, name: &str, json: impl Display) -> Self {
        if self.text.len() > 1 {
            self.text.push(',');
        }
        write!(self.text, "\"{name}\":{json}").expect("a string takes all writes");
        self
    }

    /// Adds a number, unless it is zero.
    pub(crate) fn number<T: Display + Default + PartialEq>(self, name: &str, value: T) -> Self {
        if value == T::default() { self } else { self.raw(name, value) }
    }

    /// Adds a boolean, unless it is false.
    pub(crate) fn flag(self, name: &str, value: bool) -> Self {
        if value { self.raw(name, true) } else { self }
    }

    /// Adds a string, unless it is empty.
    pub(crate) fn text(self, name: &str, value: &str) -> Self {
        if value.is_empty() { self } else { self.raw(name, string(value)) }
    }

    /// Adds bytes in base64, unless they are empty.
    pub(crate) fn bytes(self, name: &str, value: &[u8]) -> Self {
        if value.is_empty() { self } else { self.raw(name, base64(value)) }
    }

    /// Adds a value, unless it is `None`.
    pub(crate) fn some<T>(self, name: &str, value: Option<&T>, json: impl Fn(&T) -> String) -> Self {
        match value {
            Some(value) => self.raw(name, json(value)),
            None => self,
        }
    }

    /// Adds an array, unless it is empty.
    pub(crate) fn list<T>(self, name: &str, values: &[T], json: impl Fn(&T) -> String) -> Self {
        if values.is_empty() { self } else { self.raw(name, list(values, json)) }
    }

    /// The object's text.
    pub(crate) fn end(mut self) -> String {
        self.text.push('}');
        self.text
    }
}

/// An array.
pub(crate) fn list<T>(values: &[T], json: impl Fn(&T) -> String) -> String {
    format!("[{}]", values.iter().map(json).collect::<Vec<_>>().join(","))
}

/// An array, or `null` if it is empty.
pub(crate) fn list_or_null<T>(values: &[T], json: impl Fn(&T) -> String) -> String {
    if values.is_empty() { "null".into() } else { list(values, json) }
}

/// A string. Go also escapes HTML's special characters and two line separators of JavaScript.
pub(crate) fn string(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => {
                out.push('\\');
                out.push(c);
            }
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..' ' => {
                write!(out, "\\u{:04x}", u32::from(c)).expect("a string takes all writes");
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Bytes as a string of standard base64 with padding.
pub(crate) fn base64(bytes: &[u8]) -> String {
    format!("\"{}\"", BASE64_STANDARD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_fields_are_omitted_and_the_order_is_kept() {
        let object = Object::new().number("a", 0u64).number("b", -1i64).flag("c", false).text("d", "<x>\n");
        assert_eq!(object.bytes("e", b"").end(), "{\"b\":-1,\"d\":\"\\u003cx\\u003e\\n\"}");
    }
}
