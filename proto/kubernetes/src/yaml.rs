//! Reads YAML bodies as JSON, by the rules of YAML 1.1 that Kubernetes follows: `010` is 8, and `yes` is true.

use super::limits::{BODY_BYTES_MAX, JSON_DEPTH_MAX, YAML_REPARSED_BYTES_MAX};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_text::encoding::{self, Flaw};
use mechi_text::number::{parse_int, parse_uint};
use mechi_text::yaml::{self, Bounds, Entry, Node};
use serde_json::Value;

/// The size of the text and of the copies bounds the number of values.
const BOUNDS: Bounds =
    Bounds { depth: JSON_DEPTH_MAX, values: usize::MAX, copied_bytes: BODY_BYTES_MAX, other_tags: true };

/// Parses JSON, or the first document of YAML, in UTF-8 or UTF-16.
///
/// - Errors: the syntax is wrong; JSON has no such value; it is too deep, or its aliases copy too much.
pub fn to_json(bytes: impl AsRef<[u8]>) -> Result<Value, String> {
    let parsed = encoding::decode(bytes.as_ref()).and_then(|text| match serde_json::from_str(&text) {
        Ok(value) => Ok(value),
        Err(_) => parse(text)?.map_or(Ok(Value::Null), from_node),
    });
    parsed.map_err(|flaw| format!("line {}: {}", flaw.line, flaw.reason))
}

/// The parser follows YAML 1.2, where the further lines of a value in brackets or quotes must be indented. There the
/// indentation has no meaning, so a line that lacks it gets it.
fn parse(mut text: String) -> Result<Option<Node>, Flaw> {
    if let Some(at) = text.find(|at: char| at.is_control() && !matches!(at, '\t' | '\n' | '\r' | '\u{85}')) {
        return Err(Flaw::new(1 + text[..at].matches('\n').count(), "control characters are not allowed"));
    }
    let (mut parsed_bytes, mut last_indented) = (0, 0);
    loop {
        let flaw = match yaml::parse(&text, BOUNDS) {
            Ok(document) => return Ok(document.root),
            Err(flaw) => flaw,
        };
        let line = match &*flaw.reason {
            "invalid indentation" | "invalid indentation in flow construct" => flaw.line,
            // The error has the line on which the quotes open.
            "invalid indentation in quoted scalar" => flaw.line.max(last_indented) + 1,
            _ => return Err(flaw),
        };
        parsed_bytes += text.len();
        if line <= last_indented || parsed_bytes > YAML_REPARSED_BYTES_MAX {
            return Err(flaw);
        }
        let above = || text.split_inclusive('\n').take(line - 1);
        let depth = above().map(|line| line.len() - line.trim_start_matches([' ', '-', '?', ':']).len()).max();
        text.insert_str(above().map(str::len).sum(), &" ".repeat(depth.unwrap_or(0) + 1));
        last_indented = line;
    }
}

fn from_node(node: Node) -> Result<Value, Flaw> {
    match node.value {
        yaml::Value::List(items) => items.into_iter().map(from_node).collect(),
        // The last entry with a key wins, even if it is a merged one.
        yaml::Value::Mapping(entries) => entries.into_iter().map(from_entry).collect(),
        yaml::Value::Scalar { text, binary: true, .. } => {
            match BASE64_STANDARD.decode(text.replace(['\r', '\n'], "")) {
                Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into()),
                Err(_) => Err(Flaw::new(node.line, "!!binary value contains invalid base64 data")),
            }
        }
        yaml::Value::Scalar { text, plain: true, .. } => resolve(text, node.line),
        yaml::Value::Scalar { text, .. } => Ok(text.into()),
    }
}

/// A key that is a number or a boolean becomes the text of its value: `on` becomes `true`.
fn from_entry(entry: Entry) -> Result<(String, Value), Flaw> {
    let key = match if entry.plain { resolve(entry.key, entry.line)? } else { entry.key.into() } {
        Value::String(text) => text,
        Value::Null => return Err(Flaw::new(entry.line, "a key that is null")),
        other => other.to_string(),
    };
    Ok((key, from_node(entry.node)?))
}

/// What an unquoted scalar means.
fn resolve(text: String, line: usize) -> Result<Value, Flaw> {
    Ok(match &*text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => false.into(),
        other
            if matches!(other, ".nan" | ".NaN" | ".NAN")
                || matches!(other.strip_prefix(['+', '-']).unwrap_or(other), ".inf" | ".Inf" | ".INF") =>
        {
            return Err(Flaw::new(line, format!("unsupported value: JSON has no {text}")));
        }
        other => number(other).unwrap_or_else(|| text.into()),
    })
}

fn number(text: &str) -> Option<Value> {
    let digits = match text.bytes().next()? {
        b'0'..=b'9' | b'+' | b'-' => text.replace('_', ""),
        b'.' => text.to_owned(),
        _ => return None,
    };
    if let Ok(whole) = parse_int(&digits, 0).map(Value::from).or_else(|_| parse_uint(&digits, 0).map(Value::from)) {
        return Some(whole);
    }
    let number = digits.parse::<f64>().ok().filter(|number| number.is_finite())?;
    // Go writes 1.0 as 1, so it fits an integer field.
    let is_whole = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    Some(if is_whole { (number as i64).into() } else { number.into() })
}
