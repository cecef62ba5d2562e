//! Reads YAML bodies as JSON.

use super::limits::JSON_DEPTH_MAX;
use mechi_text::yaml::{self, Bounds};
use saphyr::Scalar;
use serde_json::Value;

/// Parses JSON, or the first document of YAML.
///
/// - Errors: the syntax is wrong; there is an alias, since aliases can expand without bound; it is too deep.
pub fn to_json(text: &str) -> Result<Value, String> {
    let text = text.trim_start_matches('\u{feff}');
    if let Ok(value) = serde_json::from_str(text) {
        return Ok(value);
    }
    // The size of the text bounds the number of values.
    let document = yaml::parse(text, Bounds { depth: JSON_DEPTH_MAX, values: usize::MAX, aliases: false });
    Ok(document.map_err(|flaw| format!("line {}: {}", flaw.line, flaw.reason))?.root.map_or(Value::Null, from_node))
}

fn from_node(node: yaml::Node) -> Value {
    match node.value {
        yaml::Value::List(items) => items.into_iter().map(from_node).collect(),
        yaml::Value::Mapping(mut entries) => {
            // A mapping's own keys replace merged ones.
            entries.sort_by_key(|entry| !entry.merged);
            entries.into_iter().map(|entry| (entry.key, from_node(entry.node))).collect()
        }
        yaml::Value::Scalar { text, plain: false } => text.into(),
        yaml::Value::Scalar { text, plain: true } => match Scalar::parse_from_cow(text.into()) {
            Scalar::Boolean(value) => value.into(),
            Scalar::Integer(value) => value.into(),
            Scalar::FloatingPoint(value) => value.0.into(),
            Scalar::String(value) => value.into(),
            Scalar::Null => Value::Null,
        },
    }
}
