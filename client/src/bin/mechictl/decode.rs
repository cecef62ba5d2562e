//! Prints stored values as YAML, for `get --decode`.

use crate::quoting::escaped;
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
    if let Ok(json @ (Value::Object(_) | Value::Array(_))) = serde_json::from_slice::<Value>(value) {
        return emit(json);
    }
    match str::from_utf8(value) {
        Ok(text) => emit(text.into()),
        Err(_) => as_binary(stored, "not text"),
    }
}

/// A value for people to read: plain text as it is, and anything else, including JSON, as YAML.
pub(crate) fn text(value: &[u8]) -> String {
    let is_structured = mechi_kubernetes::stored::is_encoded(value) || value.trim_ascii_start().starts_with(b"{");
    match str::from_utf8(value) {
        Ok(plain) if !is_structured => plain.to_owned(),
        _ => yaml(value),
    }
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
