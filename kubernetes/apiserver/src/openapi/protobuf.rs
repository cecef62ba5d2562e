//! Encodes an OpenAPI v2 document as the protobuf message `openapi.v2.Document`, which client-go requests.
//!
//! Every integer literal in this file is a field number from `OpenAPIv2.proto` in Google's gnostic library.

use mechi_model::json::Json;
use prost::encoding;
use serde_json::Value;

/// The field numbers of a schema's string keywords. The next three tables cover the other scalar types.
const TEXTS: [(u32, &str); 5] = [(1, "$ref"), (2, "format"), (3, "title"), (4, "description"), (13, "pattern")];
const DOUBLES: [(u32, &str); 3] = [(6, "multipleOf"), (7, "maximum"), (9, "minimum")];
const FLAGS: [(u32, &str); 3] = [(8, "exclusiveMaximum"), (10, "exclusiveMinimum"), (16, "uniqueItems")];
const COUNTS: [(u32, &str); 6] = [
    (11, "maxLength"),
    (12, "minLength"),
    (14, "maxItems"),
    (15, "minItems"),
    (17, "maxProperties"),
    (18, "minProperties"),
];

/// A message that is being encoded. Each method appends a field with the given number.
#[derive(Default)]
struct Message {
    bytes: Vec<u8>,
}

impl Message {
    fn text(&mut self, number: u32, text: &str) {
        encoding::string::encode(number, &text.to_owned(), &mut self.bytes);
    }

    /// Encodes the listed string fields of `object`, skipping any that are absent.
    fn texts(&mut self, object: &Value, fields: &[(u32, &str)]) {
        for &(number, name) in fields {
            if object.has(name) {
                self.text(number, object.text(name));
            }
        }
    }

    fn flag(&mut self, number: u32, flag: bool) {
        encoding::bool::encode(number, &flag, &mut self.bytes);
    }

    fn nested(&mut self, number: u32, fill: impl FnOnce(&mut Self)) {
        let mut inner = Self::default();
        fill(&mut inner);
        encoding::bytes::encode(number, &inner.bytes, &mut self.bytes);
    }

    /// Encodes a map as repeated messages, each with a name and a value.
    fn map<'a>(
        &mut self,
        number: u32,
        entries: impl Iterator<Item = (&'a String, &'a Value)>,
        fill: fn(&mut Self, &Value),
    ) {
        for (name, value) in entries {
            self.nested(number, |pair| {
                pair.text(1, name);
                pair.nested(2, |inner| fill(inner, value));
            });
        }
    }

    fn extensions(&mut self, number: u32, object: &Value) {
        // With an empty path, `entries` reads the value itself instead of one of its fields.
        self.map(number, object.entries("").filter(|(name, _)| name.starts_with("x-")), any);
    }
}

pub(super) fn document(document: &Value) -> Vec<u8> {
    let mut out = Message::default();
    out.text(1, document.text("swagger"));
    out.nested(2, |info| info.texts(&document["info"], &[(1, "title"), (2, "version")]));
    out.nested(8, |paths| paths.map(2, document.entries("paths"), path));
    out.nested(9, |definitions| definitions.map(1, document.entries("definitions"), schema));
    out.bytes
}

/// Encodes an arbitrary value. gnostic stores it as YAML text, and JSON is valid YAML.
fn any(out: &mut Message, value: &Value) {
    out.text(2, &value.to_string());
}

fn path(out: &mut Message, path: &Value) {
    for (number, method) in [(4, "post"), (8, "patch")] {
        if path.has(method) {
            out.nested(number, |out| operation(out, &path[method]));
        }
    }
    parameters(out, 9, path);
}

fn operation(out: &mut Message, operation: &Value) {
    for media_type in operation.texts("consumes") {
        out.text(7, media_type);
    }
    parameters(out, 8, operation);
    out.nested(9, |responses| responses.map(1, operation.entries("responses"), response));
    out.extensions(13, operation);
}

fn response(out: &mut Message, response: &Value) {
    out.nested(1, |out| out.text(1, response.text("description")));
}

/// Encodes the parameters of a path or of an operation.
fn parameters(out: &mut Message, number: u32, owner: &Value) {
    for parameter in owner.items("parameters") {
        // Two `oneof` wrappers surround each parameter. The outer selects an inline parameter (1) rather than a
        // reference, and the inner selects a non-body parameter (2).
        out.nested(number, |item| {
            item.nested(1, |wrapper| wrapper.nested(2, |out| parameter_without_body(out, parameter)));
        });
    }
}

fn parameter_without_body(out: &mut Message, parameter: &Value) {
    let is_in_query = parameter["in"] == "query";
    let location_number = if is_in_query { 3 } else { 4 };
    let type_number = if is_in_query { 6 } else { 5 };

    out.nested(location_number, |out| {
        out.flag(1, parameter.is("required"));
        out.texts(parameter, &[(2, "in"), (4, "name"), (type_number, "type")]);
    });
}

fn schema(out: &mut Message, keywords: &Value) {
    plain_keywords(out, keywords);

    for name in keywords.texts("required") {
        out.text(19, name);
    }
    for value in keywords.items("enum") {
        out.nested(20, |out| any(out, value));
    }

    match &keywords["additionalProperties"] {
        Value::Null => {}
        Value::Bool(are_allowed) => out.nested(21, |out| out.flag(2, *are_allowed)),
        values => out.nested(21, |out| out.nested(1, |out| schema(out, values))),
    }
    if keywords.has("type") {
        out.nested(22, |out| out.text(1, keywords.text("type")));
    }
    if keywords.has("items") {
        out.nested(23, |out| out.nested(1, |out| schema(out, &keywords["items"])));
    }
    if keywords.has("properties") {
        out.nested(25, |out| out.map(1, keywords.entries("properties"), schema));
    }

    out.extensions(31, keywords);
}

/// Encodes the keywords of a schema whose values are scalars.
fn plain_keywords(out: &mut Message, keywords: &Value) {
    out.texts(keywords, &TEXTS);

    for (number, name) in DOUBLES {
        if let Some(value) = keywords[name].as_f64() {
            encoding::double::encode(number, &value, &mut out.bytes);
        }
    }
    for (number, name) in COUNTS {
        if let Some(value) = keywords[name].as_i64() {
            encoding::int64::encode(number, &value, &mut out.bytes);
        }
    }
    for (number, name) in FLAGS {
        if keywords.is(name) {
            out.flag(number, true);
        }
    }
}
