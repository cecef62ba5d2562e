//! Reads YAML bodies as JSON, by the rules of YAML 1.1 that Kubernetes follows: `010` is 8, and `yes` is true.
//!
//! The rules are ours, because `serde-saphyr` differs from kube-apiserver for `08`, `yEs` and a key `on`.

use super::limits::{BODY_BYTES_MAX, JSON_DEPTH_MAX};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_text::encoding::{self, Flaw};
use mechi_text::number::{parse_int, parse_uint};
use mechi_text::yaml::{self, Bounds, Entry, Node};
use serde_json::Value;

/// The number of values needs no limit of its own: the body size and `copied_bytes` already bound it.
const BOUNDS: Bounds =
    Bounds { depth: JSON_DEPTH_MAX, values: usize::MAX, copied_bytes: BODY_BYTES_MAX, other_tags: true };

/// Parses JSON, or the first document of YAML, in UTF-8 or UTF-16.
///
/// # Errors
///
/// Fails on a syntax error, a value that JSON cannot represent, excessive nesting, or excessive alias expansion. The
/// error includes the line number.
pub fn to_json(bytes: impl AsRef<[u8]>) -> Result<Value, String> {
    parse_json_or_yaml(bytes.as_ref()).map_err(|flaw| format!("line {}: {}", flaw.line, flaw.reason))
}

fn parse_json_or_yaml(bytes: &[u8]) -> Result<Value, Flaw> {
    let text = encoding::decode(bytes)?;
    if let Ok(value) = serde_json::from_str(&text) {
        return Ok(value);
    }

    refuse_control_characters(&text)?;
    match yaml::parse(&text, BOUNDS)?.root {
        Some(root) => from_node(root),
        None => Ok(Value::Null),
    }
}

fn refuse_control_characters(text: &str) -> Result<(), Flaw> {
    let is_forbidden = |c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r' | '\u{85}');
    let Some(offset) = text.find(is_forbidden) else { return Ok(()) };
    let line = 1 + text[..offset].matches('\n').count();
    Err(Flaw::new(line, "control characters are not allowed"))
}

fn from_node(node: Node) -> Result<Value, Flaw> {
    match node.value {
        yaml::Value::List(items) => items.into_iter().map(from_node).collect(),
        // If a key occurs more than once, the last entry wins, even if it came from a `<<` merge.
        yaml::Value::Mapping(entries) => entries.into_iter().map(from_entry).collect(),
        yaml::Value::Scalar { text, binary: true, .. } => {
            match BASE64_STANDARD.decode(text.replace(['\r', '\n'], "")) {
                Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into()),
                Err(_) => Err(Flaw::new(node.line, "!!binary value contains invalid base64 data")),
            }
        }
        yaml::Value::Scalar { text, plain: true, .. } => from_plain_scalar(text, node.line),
        yaml::Value::Scalar { text, .. } => Ok(text.into()),
    }
}

/// Converts an entry of a mapping. An unquoted key that is a number or a boolean becomes the text of its value, so `on`
/// becomes `true`.
fn from_entry(entry: Entry) -> Result<(String, Value), Flaw> {
    let key = if entry.plain { from_plain_scalar(entry.key, entry.line)? } else { entry.key.into() };
    let key = match key {
        Value::String(text) => text,
        Value::Null => return Err(Flaw::new(entry.line, "a key that is null")),
        other => other.to_string(),
    };
    Ok((key, from_node(entry.node)?))
}

/// Converts a scalar without quotes, whose type depends on its text.
fn from_plain_scalar(text: String, line: usize) -> Result<Value, Flaw> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let is_infinite = matches!(unsigned, ".inf" | ".Inf" | ".INF");
    if is_infinite || matches!(text.as_str(), ".nan" | ".NaN" | ".NAN") {
        return Err(Flaw::new(line, format!("unsupported value: JSON has no {text}")));
    }

    Ok(match text.as_str() {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => false.into(),
        other => parse_number(other).unwrap_or_else(|| text.into()),
    })
}

/// Reads a number as Go's YAML parser does: with underscores, and in the base that its prefix names.
fn parse_number(text: &str) -> Option<Value> {
    let digits = match text.bytes().next()? {
        b'0'..=b'9' | b'+' | b'-' => text.replace('_', ""),
        b'.' => text.to_owned(),
        _ => return None,
    };

    if let Ok(signed) = parse_int(&digits, 0) {
        return Some(signed.into());
    }
    if let Ok(unsigned) = parse_uint(&digits, 0) {
        return Some(unsigned.into());
    }

    // Go encodes 1.0 as 1 in JSON, so Kubernetes accepts it for an integer field. Convert whole numbers likewise.
    let number = digits.parse::<f64>().ok().filter(|number| number.is_finite())?;
    let is_whole = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    Some(if is_whole { (number as i64).into() } else { number.into() })
}
