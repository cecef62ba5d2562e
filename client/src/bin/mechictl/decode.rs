//! Prints stored values as YAML, for `get --decode`.

use crate::quoting::{self, escaped};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_text::quote::quote;
use saphyr::{Scalar, Yaml, YamlEmitter};
use serde_json::Value;

/// The body of a YAML document for a stored value. Text that is neither a Kubernetes object nor JSON becomes a string.
pub(crate) fn yaml(stored: &[u8]) -> String {
    let value = match mechi_kubernetes::stored::unwrap(stored) {
        Ok(value) => value,
        Err(why) => return as_binary(stored, &why),
    };
    let value = &value[..];

    if let Some(object) = value.strip_prefix(mechi_kubernetes::MAGIC) {
        return match mechi_kubernetes::decode(object) {
            Ok(json) => emit(json),
            Err(why) => as_binary(stored, &why),
        };
    }
    if let Some(json) = structure(value) {
        // JSON is YAML too.
        return if has_exact_numbers(value) {
            emit(json)
        } else {
            quoting::json(String::from_utf8_lossy(value).replace(['\r', '\t'], " ").trim())
        };
    }
    match str::from_utf8(value) {
        Ok(text) => emit(text.into()),
        Err(_) => as_binary(stored, "not text"),
    }
}

/// A value for people to read: a JSON object as YAML if that changes no number, other text as it is, and the rest as
/// [`yaml`] has it.
pub(crate) fn text(value: &[u8]) -> String {
    let is_object = || structure(value).is_some_and(|json| json.is_object()) && has_exact_numbers(value);
    match str::from_utf8(value) {
        Ok(plain) if !mechi_kubernetes::stored::is_encoded(value) && !is_object() => plain.to_owned(),
        _ => yaml(value),
    }
}

/// The value as a JSON object or array, if it is one.
fn structure(value: &[u8]) -> Option<Value> {
    serde_json::from_slice(value).ok().filter(|json: &Value| json.is_object() || json.is_array())
}

/// Whether each number in valid JSON is printed as it is written. A parsed number has only 64 bits.
fn has_exact_numbers(json: &[u8]) -> bool {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let is_separator = |byte: &u8| {
        let was_escaped = std::mem::replace(&mut is_escaped, false);
        is_escaped = *byte == b'\\' && !was_escaped;
        is_in_string ^= *byte == b'"' && !was_escaped;
        is_in_string || !(byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
    };

    let is_exact =
        |word: &[u8]| serde_json::from_slice::<Value>(word).is_ok_and(|it| it.to_string().as_bytes() == word);
    json.split(is_separator).filter(|word| !word.is_empty()).all(is_exact)
}

/// A value in base64, after a comment that says why it was not decoded.
fn as_binary(value: &[u8], why: &str) -> String {
    format!("# {why}\n!!binary {}", BASE64_STANDARD.encode(value))
}

/// Writes JSON as YAML, without the leading `---` line.
fn emit(json: Value) -> String {
    let mut text = String::new();
    let mut emitter = YamlEmitter::new(&mut text);
    emitter.multiline(!json.is_string());
    emitter.dump(&node(json)).expect("a string takes all writes");

    text.split_off("---\n".len())
}

/// Converts JSON to a tree of YAML.
fn node(json: Value) -> Yaml<'static> {
    match json {
        // Unprintable characters are quoted as in Go. YAML has all of Go's escapes.
        Value::String(text) if escaped(&text) != text => verbatim(quote(text.as_bytes())),
        Value::String(text) if !is_ambiguous(&text) => Yaml::Value(Scalar::String(text.into())),
        Value::Array(items) => Yaml::Sequence(items.into_iter().map(node).collect()),
        Value::Object(fields) => {
            Yaml::Mapping(fields.into_iter().map(|(name, value)| (node(name.into()), node(value))).collect())
        }
        // Any scalar of JSON is valid YAML.
        scalar => verbatim(scalar.to_string()),
    }
}

/// A scalar that the emitter writes unchanged.
fn verbatim(text: String) -> Yaml<'static> {
    Yaml::Representation(text.into(), saphyr::ScalarStyle::Plain, None)
}

/// Whether a string needs quotes that the YAML library would omit. kubectl reads YAML 1.1, which takes more unquoted
/// strings for booleans, numbers or dates than YAML 1.2 does.
fn is_ambiguous(text: &str) -> bool {
    matches!(text, "y" | "Y" | "n" | "N") || text.starts_with(|first: char| first.is_ascii_digit() || first == '+')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_yaml_would_change_is_shown_as_it_is_stored() {
        for stored in
            [r#"{"a":123456789012345678901}"#, r#"{"a":[0.10000000000000000001]}"#, "{{ a }}\n\"b\"", "{\"a\":"]
        {
            assert_eq!(text(stored.as_bytes()), stored);
        }
        assert_eq!(yaml(br#"{"a":123456789012345678901}"#), r#"{"a":123456789012345678901}"#);
        assert_eq!(text(br#"{"a\" 1.50":[true,-1.5],"b\\":2}"#).lines().count(), 4);
    }
}
