//! The schemas of all kinds, in OpenAPI's form.
//!
//! In reading order: [`Schema`] here, `builtin` (the schemas of Kubernetes' own kinds), `decode` (what decoding and
//! encoding do to an object), `growth` (the bound on defaults).

pub mod builtin;
pub mod decode;
pub mod growth;

use crate::limits::PATH_NAME_BYTES_MAX;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::fmt;
use std::sync::LazyLock;

/// Marks a value whose fields are kept, whatever they are.
pub const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

static ANY: LazyLock<Value> = LazyLock::new(|| json!({PRESERVE: true}));
static TEXT: LazyLock<Value> = LazyLock::new(|| json!({"type": "string"}));

/// The schema of a value.
#[derive(Clone, Copy, Debug)]
pub struct Schema<'a> {
    /// What the field says.
    own: &'a Value,
    /// The built-in type to which the field refers.
    target: &'a Value,
}

impl<'a> Schema<'a> {
    pub fn new(own: &'a Value) -> Self {
        Self { own, target: own["$ref"].as_str().and_then(builtin::message).unwrap_or(&Value::Null) }
    }

    /// The value of a keyword.
    pub fn get(self, keyword: &str) -> &'a Value {
        self.own.get(keyword).unwrap_or_else(|| &self.target[keyword])
    }

    pub fn text(self, keyword: &str) -> &'a str {
        self.get(keyword).as_str().unwrap_or_default()
    }

    /// The schema of an object's field or a map's value; `None` if the field is unknown.
    pub fn field(self, name: &str) -> Option<Self> {
        if self.get("x-kubernetes-embedded-resource") == true {
            match name {
                "metadata" => return Some(builtin::schema("meta.k8s.io/v1.ObjectMeta")),
                "apiVersion" | "kind" => return Some(Self::new(&TEXT)),
                _ => {}
            }
        }
        match (self.get("properties").get(name), self.get("additionalProperties")) {
            (Some(schema), _) | (None, schema @ Value::Object(_)) => Some(Self::new(schema)),
            (None, others) => (others == true || self.get(PRESERVE) == true || self.allows_no_fields()).then(Self::any),
        }
    }

    /// Whether any field is an error, rather than pruned.
    pub fn allows_no_fields(self) -> bool {
        self.get("additionalProperties") == false && self.get("properties").is_null()
    }

    /// Whether no schema describes the value.
    fn is_any(self) -> bool {
        std::ptr::eq(self.own, &*ANY)
    }

    pub fn field_or_any(self, name: &str) -> Self {
        self.field(name).unwrap_or_else(Self::any)
    }

    /// The schema of a list's items.
    pub fn item(self) -> Self {
        Some(self.get("items")).filter(|items| items.is_object()).map_or_else(Self::any, Self::new)
    }

    pub fn any() -> Self {
        Self::new(&ANY)
    }

    /// What identifies an item of this list: its key fields, or in a set the item itself. `None` if the list is only
    /// replaced as a whole.
    pub fn identity(self, item: &Value) -> Option<Value> {
        match self.text("x-kubernetes-list-type") {
            "set" => Some(item.clone()),
            "map" => {
                let keys = self.get("x-kubernetes-list-map-keys").as_array()?.iter().filter_map(Value::as_str);
                let value = |key: &str| item.get(key).unwrap_or(self.item().field_or_any(key).get("default")).clone();
                Some(keys.map(|key| (key, value(key))).filter(|(_, value)| !value.is_null()).collect())
            }
            _ => None,
        }
    }
}

/// The path of a value, for messages. A step copies nothing, however long the names above it are.
#[derive(Clone, Copy)]
pub enum Path<'a> {
    Root(&'a str),
    Field(&'a Path<'a>, &'a str),
    Key(&'a Path<'a>, &'a str),
    Item(&'a Path<'a>, usize),
}

impl Path<'_> {
    /// The path of a field of this value, as text.
    pub fn join(&self, name: &str) -> String {
        Path::Field(self, name).to_string()
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Root(name) | Self::Field(Self::Root(""), name) => f.write_str(&cut(name, PATH_NAME_BYTES_MAX)),
            Self::Field(above, name) => write!(f, "{above}.{}", cut(name, PATH_NAME_BYTES_MAX)),
            Self::Key(above, name) => write!(f, "{above}[{}]", cut(name, PATH_NAME_BYTES_MAX)),
            Self::Item(above, n) => write!(f, "{above}[{n}]"),
        }
    }
}

/// A text for a message, with an ellipsis in place of what exceeds `bytes_max`.
pub fn cut(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return text.into();
    }
    let end = (0..=bytes_max).rev().find(|at| text.is_char_boundary(*at)).unwrap_or_default();
    format!("{}…", &text[..end]).into()
}

/// About the bytes of a value as JSON, and never more.
pub fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 2,
        Value::Array(items) => 1 + items.iter().map(|item| size(item) + 1).sum::<usize>(),
        Value::Object(fields) => 1 + fields.iter().map(|(name, value)| name.len() + size(value) + 4).sum::<usize>(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 1,
    }
}

/// The name of a value's type in OpenAPI.
pub fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.as_f64().is_some_and(|number| number.fract() == 0.0) => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}
