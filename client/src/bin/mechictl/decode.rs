//! Prints stored values as YAML, for `get --decode`.

use crate::quoting::escaped;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_text::quote::quote;
use saphyr::{Scalar, Yaml, YamlEmitter};
use serde_json::Value;

/// The body of a YAML document for a value. What is neither a Kubernetes object nor JSON becomes a string.
pub(crate) fn yaml(value: &[u8]) -> String {
    let binary = |why: &str| format!("# {why}\n!!binary {}", BASE64_STANDARD.encode(value));
    let value = &match mechi_kubernetes::stored::unwrap(value) {
        Ok(plain) => plain,
        Err(why) => return binary(&why),
    }[..];
    if let Some(object) = value.strip_prefix(mechi_kubernetes::MAGIC) {
        return mechi_kubernetes::decode(object).map_or_else(|why| binary(&why), emit);
    }
    match (serde_json::from_slice(value), str::from_utf8(value)) {
        (Ok(json @ (Value::Object(_) | Value::Array(_))), _) => emit(json),
        (_, Ok(text)) => emit(text.into()),
        (_, Err(_)) => binary("not text"),
    }
}

/// A value for reading: text as it is, and anything else, JSON too, as YAML.
pub(crate) fn text(value: &[u8]) -> String {
    let is_coded = mechi_kubernetes::stored::is_encoded(value) || value.trim_ascii_start().starts_with(b"{");
    match str::from_utf8(value) {
        Ok(plain) if !is_coded => plain.to_owned(),
        _ => yaml(value),
    }
}

fn emit(json: Value) -> String {
    let mut text = String::new();
    let mut emitter = YamlEmitter::new(&mut text);
    emitter.multiline(!json.is_string());
    emitter.dump(&node(json)).expect("a string takes all writes");
    text.split_off("---\n".len())
}

fn node(json: Value) -> Yaml<'static> {
    match json {
        // YAML has all of Go's escapes.
        Value::String(text) if escaped(&text) != text => {
            Yaml::Representation(quote(text.as_bytes()).into(), saphyr::ScalarStyle::Plain, None)
        }
        Value::String(text) if !is_ambiguous(&text) => Yaml::Value(Scalar::String(text.into())),
        Value::Array(items) => Yaml::Sequence(items.into_iter().map(node).collect()),
        Value::Object(fields) => {
            Yaml::Mapping(fields.into_iter().map(|(name, value)| (node(name.into()), node(value))).collect())
        }
        // A scalar of JSON is one of YAML, too.
        scalar => Yaml::Representation(scalar.to_string().into(), saphyr::ScalarStyle::Plain, None),
    }
}

/// Whether a string needs quotes that the library omits: YAML 1.1, which kubectl reads, has more booleans, numbers and
/// dates.
fn is_ambiguous(text: &str) -> bool {
    matches!(text, "y" | "Y" | "n" | "N") || text.starts_with(|first: char| first.is_ascii_digit() || first == '+')
}
